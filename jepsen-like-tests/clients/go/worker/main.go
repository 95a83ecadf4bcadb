// The worker of test_failover.py with Google's Go client.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"os"

	"cloud.google.com/go/pubsub/v2"
)

func main() {
	ctx := context.Background()
	client, err := pubsub.NewClient(ctx, "default")
	if err != nil {
		log.Fatal(err)
	}
	go func() {
		log.Fatal("the subscriber stopped: ", client.Subscriber(os.Args[2]).Receive(ctx, receive))
	}()
	publisher := client.Publisher(os.Args[1])
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		result := publisher.Publish(ctx, &pubsub.Message{Data: []byte(lines.Text())})
		go func() {
			if id, err := result.Get(ctx); err == nil {
				fmt.Println("published", id)
			}
		}()
	}
}

func receive(ctx context.Context, message *pubsub.Message) {
	fmt.Println("received", message.ID)
	if status, err := message.AckWithResult().Get(ctx); err == nil && status == pubsub.AcknowledgeStatusSuccess {
		fmt.Println("acked", message.ID)
	}
}
