package main

import (
	"context"
	"fmt"
	"sync/atomic"

	"github.com/IBM/sarama"
)

// withSarama uses the requests of the given broker version.
func withSarama(to target, version sarama.KafkaVersion) {
	config := sarama.NewConfig()
	config.Version = version
	config.Producer.Return.Successes = true
	config.Producer.Compression = sarama.CompressionGZIP
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	if to.tls != nil {
		config.Net.TLS.Enable, config.Net.TLS.Config = true, to.tls
		config.Net.SASL.Enable, config.Net.SASL.User, config.Net.SASL.Password = true, "smoke", to.password
	}
	var batch []*sarama.ProducerMessage
	for number := range records {
		bytes := sarama.ByteEncoder(value(number))
		batch = append(batch, &sarama.ProducerMessage{Topic: to.topic, Key: bytes, Value: bytes})
	}
	producer := must(sarama.NewSyncProducer([]string{to.server}, config))
	check(producer.SendMessages(batch))
	check(producer.Close())

	group := must(sarama.NewConsumerGroup([]string{to.server}, to.topic, config))
	ctx, stop := context.WithCancel(context.Background())
	check(group.Consume(ctx, []string{to.topic}, &printer{stop: stop}))
	check(group.Close())
}

// printer prints and marks messages, and stops the session after the last one.
type printer struct {
	received atomic.Int32
	stop     func()
}

func (*printer) Setup(sarama.ConsumerGroupSession) error { return nil }

func (*printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p *printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(string(message.Value))
		session.MarkMessage(message, "")
		if p.received.Add(1) == records {
			p.stop()
		}
	}
	return nil
}
