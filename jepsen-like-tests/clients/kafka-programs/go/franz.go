package main

import (
	"context"
	"fmt"

	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/sasl/plain"
)

func withFranz(to target) {
	options := []kgo.Opt{
		kgo.SeedBrokers(to.server),
		kgo.ProducerBatchCompression(kgo.GzipCompression()),
		kgo.ConsumerGroup(to.topic),
		kgo.ConsumeTopics(to.topic),
	}
	if to.tls != nil {
		options = append(options, kgo.DialTLSConfig(to.tls), kgo.SASL(plain.Auth{User: "smoke", Pass: to.password}.AsMechanism()))
	}
	ctx, client := context.Background(), must(kgo.NewClient(options...))
	defer client.Close()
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
