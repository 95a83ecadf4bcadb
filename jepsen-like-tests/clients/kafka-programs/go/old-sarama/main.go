// The program of test_kafka_old_clients.py with Sarama 1.38, which doesn't negotiate the versions of its requests.
// It takes an action, a server and a topic.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/Shopify/sarama"
)

// pause is longer than the time that an HTTP client has for its first request.
const pause = 7 * time.Second

func main() {
	actions := map[string]func([]string, string){"administer": administer, "consume": consume}
	actions[os.Args[1]](os.Args[2:3], os.Args[3])
}

// administer creates the topic after a pause, prints what ListTopics says about it, and deletes it.
func administer(servers []string, topic string) {
	// This connects to the controller, and sends it nothing.
	admin, retention := must(sarama.NewClusterAdmin(servers, sarama.NewConfig())), "7200000"
	time.Sleep(pause)
	settings := map[string]*string{"retention.ms": &retention}
	check(admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: 2, ReplicationFactor: 1, ConfigEntries: settings}, false))
	listed := must(admin.ListTopics())[topic]
	fmt.Printf("partitions=%d\n", listed.NumPartitions)
	for name, value := range listed.ConfigEntries {
		fmt.Printf("%s=%s\n", name, *value)
	}
	check(admin.DeleteTopic(topic))
}

// consume produces the value "last". Then it prints the values up to that one, in the group with the topic's name.
func consume(servers []string, topic string) {
	_, last, err := must(sarama.NewSyncProducer(servers, nil)).
		SendMessage(&sarama.ProducerMessage{Topic: topic, Value: sarama.StringEncoder("last")})
	check(err)
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	group := must(sarama.NewConsumerGroup(servers, topic, config))
	check(group.Consume(context.Background(), []string{topic}, printer{last}))
	check(group.Close())
}

// printer prints and marks messages, and ends the session after the offset last.
type printer struct{ last int64 }

func (printer) Setup(sarama.ConsumerGroupSession) error { return nil }

func (printer) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (p printer) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		fmt.Println(string(message.Value))
		session.MarkMessage(message, "")
		if message.Offset == p.last {
			break
		}
	}
	return nil
}

func check(err error) {
	if err != nil {
		log.Panic(err)
	}
}

func must[T any](result T, err error) T {
	check(err)
	return result
}
