package main

import (
	"strconv"
	"sync/atomic"

	"github.com/twmb/franz-go/pkg/kerr"
	"github.com/twmb/franz-go/pkg/kgo"
	"github.com/twmb/franz-go/pkg/kmsg"
)

// How long a broker may take to create or delete topics.
const adminTimeoutMillis = 30_000

// The resource type of a group's settings in Kafka's protocol.
const groupResource = 32

func connectKafka(options ...kgo.Opt) *kgo.Client {
	return must(kgo.NewClient(append(options, kgo.SeedBrokers(servers...))...))
}

func createKafkaTopics(client *kgo.Client, names ...string) {
	request := kmsg.CreateTopicsRequest{TimeoutMillis: adminTimeoutMillis}
	for _, each := range names {
		topic := kmsg.CreateTopicsRequestTopic{Topic: each, NumPartitions: 1, ReplicationFactor: 3}
		request.Topics = append(request.Topics, topic)
	}
	// A new cluster refuses them until all its brokers have registered.
	eventually(func() error {
		response, err := request.RequestWith(ctx, client)
		if err != nil {
			return err
		}
		return kerr.ErrorForCode(response.Topics[0].ErrorCode)
	})
}

// A kafkaTopic is consumed by a share group.
type kafkaTopic struct {
	producer, member *kgo.Client
	lastOffset       atomic.Int64
}

func newKafkaTopic() *kafkaTopic {
	// By default, the client would hold each record of the load "publish" for 10 ms.
	t := &kafkaTopic{producer: connectKafka(kgo.DefaultProduceTopic(name), kgo.ProducerLinger(0))}
	createKafkaTopics(t.producer, name)
	return t
}

// acknowledged gets a partition's records in their order.
func (t *kafkaTopic) acknowledged(record *kgo.Record, err error) {
	t.lastOffset.Store(must(record, err).Offset)
}

func (t *kafkaTopic) publish(number int) {
	done := make(chan struct{})
	t.producer.Produce(ctx, kgo.SliceRecord(payload(number)), func(record *kgo.Record, err error) {
		t.acknowledged(record, err)
		close(done)
	})
	<-done
}

func (t *kafkaTopic) send() {
	for number := 1; number < count; number++ {
		t.producer.Produce(ctx, kgo.SliceRecord(payload(number)), t.acknowledged)
	}
	check(t.producer.Flush(ctx))
}

func (t *kafkaTopic) fill()       { t.publish(0); t.send() }
func (t *kafkaTopic) stored() int { return int(t.lastOffset.Load()) + 1 }

func poll(client *kgo.Client, all *tally) {
	for all.Err() == nil {
		fetches := client.PollFetches(ctx)
		check(fetches.Err())
		fetches.EachRecord(func(record *kgo.Record) { all.take(record.Value) })
	}
}

func (t *kafkaTopic) read(all *tally) { poll(connectKafka(kgo.ConsumeTopics(name)), all) }

func (t *kafkaTopic) subscribe() {
	request := kmsg.IncrementalAlterConfigsRequest{Resources: []kmsg.IncrementalAlterConfigsRequestResource{{
		ResourceType: groupResource,
		ResourceName: name,
		Configs: []kmsg.IncrementalAlterConfigsRequestResourceConfig{
			{Name: "share.auto.offset.reset", Value: new("earliest")},
		},
	}}}
	check(kerr.ErrorForCode(must(request.RequestWith(ctx, t.producer)).Resources[0].ErrorCode))
	t.member = connectKafka(kgo.ShareGroup(name), kgo.ConsumeTopics(name))
}

// consume relies on each poll's accepting the records of the one before.
func (t *kafkaTopic) consume(all *tally) { poll(t.member, all) }

// shareGroup doesn't measure joining the group, which takes Kafka seconds: the member has had message 0 before.
func shareGroup() {
	t := newKafkaTopic()
	t.subscribe()
	t.publish(0)
	for t.member.PollFetches(ctx).NumRecords() == 0 {
	}
	t.send()
	drain(func(all *tally) { all.take(payload(0)); t.consume(all) })
}

// deleteTopics deletes count topics with one request.
func deleteTopics() {
	client, request := connectKafka(), kmsg.DeleteTopicsRequest{TimeoutMillis: adminTimeoutMillis}
	for number := range count {
		each := name + "-" + strconv.Itoa(number)
		request.TopicNames = append(request.TopicNames, each)
		request.Topics = append(request.Topics, kmsg.DeleteTopicsRequestTopic{Topic: &each})
	}
	createKafkaTopics(client, request.TopicNames...)
	measure(func() int {
		deleted := must(request.RequestWith(ctx, client)).Topics
		for _, topic := range deleted {
			check(kerr.ErrorForCode(topic.ErrorCode))
		}
		expect("deleted topics", len(deleted), count)
		return count
	})
}
