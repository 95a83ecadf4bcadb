// The worker of test_kafka_share.py with franz-go.
package main

import (
	"bytes"
	"context"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

func main() {
	for {
		client, err := kgo.NewClient(
			kgo.SeedBrokers(strings.Split(os.Args[1], ",")...),
			kgo.ShareGroup(os.Args[2]),
			kgo.ConsumeTopics(os.Args[3]),
			// A record whose acknowledgement fails is delivered again.
			kgo.ShareAckCallback(func(_ *kgo.Client, results kgo.ShareAckResults) {
				if !results.Ok() {
					log.Print(results.Error())
				}
			}),
		)
		if err != nil {
			log.Panic(err)
		}
		workUntilPoisoned(client)
		client.Close()
	}
}

func workUntilPoisoned(client *kgo.Client) {
	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(_ string, _ int32, err error) { log.Print(err) })
		records := fetches.Records()
		for _, record := range records {
			if bytes.HasPrefix(record.Value, []byte("poison")) {
				fmt.Println(record.DeliveryCount(), string(record.Value))
				return
			}
		}
		for _, record := range records {
			fmt.Println(record.DeliveryCount(), string(record.Value))
			record.Ack(handle(record))
		}
	}
}

func handle(record *kgo.Record) kgo.AckStatus {
	kind, name, _ := strings.Cut(string(record.Value), " ")
	for kind == "hold" && !exists(name) {
		time.Sleep(20 * time.Millisecond)
	}
	switch {
	case kind == "reject":
		return kgo.AckReject
	case kind == "release" && record.DeliveryCount() == 1:
		return kgo.AckRelease
	default:
		return kgo.AckAccept
	}
}

func exists(path string) bool {
	_, err := os.Stat(path)
	return err == nil
}
