package main

import (
	"context"
	"fmt"
	"time"

	"github.com/segmentio/kafka-go"
	"github.com/segmentio/kafka-go/sasl/plain"
)

func withKafkaGo(to target) {
	ctx, transport, dialer := context.Background(), &kafka.Transport{TLS: to.tls}, &kafka.Dialer{TLS: to.tls}
	if to.tls != nil {
		mechanism := plain.Mechanism{Username: "smoke", Password: to.password}
		transport.SASL, dialer.SASLMechanism = mechanism, mechanism
	}
	var batch []kafka.Message
	for number := range records {
		batch = append(batch, kafka.Message{Key: value(number), Value: value(number)})
	}
	writer := kafka.Writer{
		Addr:         kafka.TCP(to.server),
		Topic:        to.topic,
		Transport:    transport,
		Compression:  kafka.Gzip,
		RequiredAcks: kafka.RequireAll,
	}
	check(writer.WriteMessages(ctx, batch...))
	check(writer.Close())

	reader := kafka.NewReader(kafka.ReaderConfig{
		Brokers: []string{to.server},
		Topic:   to.topic,
		GroupID: to.topic,
		Dialer:  dialer,
		MaxWait: time.Second,
	})
	for range records {
		// In a group, this also commits.
		fmt.Println(string(must(reader.ReadMessage(ctx)).Value))
	}
	check(reader.Close())
}
