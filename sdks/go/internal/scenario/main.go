// Command scenario is the scenarios' program for the Go SDK. sdks/scenarios/README.md describes its roles.
package main

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"log"
	"os"
	"os/signal"
	"strings"
	"sync"
	"syscall"
	"time"

	quorate "example.com/quorate/sdks/go"
)

var roles = map[string]func(ctx context.Context, client *quorate.Client, arguments []string){
	"publish": publish, "read": read, "work": work, "upload": upload, "download": download, "serve": serve,
}

func main() {
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	if os.Args[1] == "call" {
		call(ctx, must(time.ParseDuration(os.Args[2]+"s")))
		return
	}
	client := must(quorate.ConnectFromEnv(ctx))
	defer client.Close()
	roles[os.Args[1]](ctx, client, os.Args[2:])
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func publish(ctx context.Context, client *quorate.Client, arguments []string) {
	var options []quorate.PublisherOption
	for _, keyring := range arguments[1:] {
		sealer := quorate.Sealer{Keys: must(quorate.OpenKeyring(keyring)), Compress: true}
		options = append(options, quorate.WithSealer(sealer))
	}
	publisher := must(client.NewPublisher(ctx, arguments[0], options...))
	var unconfirmed sync.WaitGroup
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		key, data, _ := strings.Cut(lines.Text(), " ")
		receipt := must(publisher.Send(ctx, quorate.Message{OrderingKey: key, Data: []byte(data)}))
		unconfirmed.Go(func() {
			fmt.Println(data, must(receipt.Wait(ctx)).ID)
		})
	}
	check(publisher.Close(ctx))
	unconfirmed.Wait()
}

func read(ctx context.Context, client *quorate.Client, arguments []string) {
	var options []quorate.ReaderOption
	for _, keyring := range arguments[1:] {
		opener := quorate.Opener{Keys: must(quorate.OpenKeyring(keyring)), Signed: true}
		options = append(options, quorate.OpenedBy(opener))
	}
	for message, err := range must(client.NewReader(ctx, arguments[0], options...)).Messages(ctx) {
		if failure, ok := errors.AsType[*quorate.Error](err); ok {
			fmt.Println(failure.Reason)
		} else {
			fmt.Println(string(message.Data))
		}
	}
}

func upload(ctx context.Context, client *quorate.Client, arguments []string) {
	fmt.Println(must(client.PublishBlob(ctx, arguments[0], quorate.Message{}, must(os.Open(arguments[1])))).ID)
}

func download(ctx context.Context, client *quorate.Client, arguments []string) {
	must(client.ReadBlob(ctx, arguments[0], os.Stdout))
}
