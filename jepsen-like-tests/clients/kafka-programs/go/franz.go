package main

import (
	"context"
	"fmt"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl"
	"github.com/twmb/franz-go/pkg/sasl/plain"
	"github.com/twmb/franz-go/pkg/sasl/scram"
)

func withFranz(to target) {
	options := []kgo.Opt{
		kgo.SeedBrokers(to.server),
		kgo.ProducerBatchCompression(kgo.GzipCompression()),
		kgo.ConsumerGroup(to.topic),
		kgo.ConsumeTopics(to.topic),
	}
	if to.tls != nil {
		options = append(options, kgo.DialTLSConfig(to.tls), kgo.SASL(franzMechanism(to.password)))
	}
	ctx, client := context.Background(), must(kgo.NewClient(options...))
	defer client.Close()
	// Unlike ProduceSync, this doesn't retry a failed authentication.
	check(client.Ping(ctx))
	var batch []*kgo.Record
	for number := range records {
		batch = append(batch, &kgo.Record{Topic: to.topic, Key: value(number), Value: value(number)})
	}
	check(client.ProduceSync(ctx, batch...).FirstErr())
	for received := 0; received < records; {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { fmt.Println(string(record.Value)) })
		received += fetches.NumRecords()
	}
	check(client.CommitUncommittedOffsets(ctx))
}

func franzMechanism(password string) sasl.Mechanism {
	switch os.Getenv("KAFKA_MECHANISM") {
	case "SCRAM-SHA-256":
		return scram.Auth{User: "smoke", Pass: password}.AsSha256Mechanism()
	case "SCRAM-SHA-512":
		return scram.Auth{User: "smoke", Pass: password}.AsSha512Mechanism()
	default:
		return plain.Auth{User: "smoke", Pass: password}.AsMechanism()
	}
}
