// This program runs one round with the Go SDK or with nats.go. Its arguments are BROKER SERVERS NAME COUNT LOAD. See
// ../compare.py.
package main

import (
	"context"
	"crypto/rand"
	"encoding/json"
	"log"
	"os"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"syscall"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"

	quorate "example.com/quorate/sdks/go"
)

const (
	messageBytes = 1024
	inFlight     = 1000
	tasks        = 256
	startTimeout = time.Minute
)

var (
	ctx     = context.Background()
	random  = make([]byte, inFlight*messageBytes)
	results = map[string]map[string]float64{}
)

func main() {
	rand.Read(random)
	run := map[string]func(string, string, int, string){"quorate": withQuorate, "nats": withNATS}[os.Args[1]]
	run(os.Args[2], os.Args[3], must(strconv.Atoi(os.Args[4])), os.Args[5])
	check(json.NewEncoder(os.Stdout).Encode(results))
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

func payload(number int) []byte { return random[number%inFlight*messageBytes:][:messageBytes] }

func processorTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func measure(step string, work func()) {
	began, cpu := time.Now(), processorTime()
	work()
	results[step] = map[string]float64{
		"seconds": time.Since(began).Seconds(), "cpu_seconds": (processorTime() - cpu).Seconds(),
	}
}

func measureTasks(count int, publish func(data []byte)) {
	publish(nil)
	measure("256 tasks", func() {
		var started atomic.Int64
		var running sync.WaitGroup
		for range tasks {
			running.Go(func() {
				for number := int(started.Add(1)); number <= count; number = int(started.Add(1)) {
					publish(payload(number))
				}
			})
		}
		running.Wait()
	})
}

func withQuorate(servers, name string, count int, load string) {
	client := must(quorate.Connect(ctx, servers))
	defer client.Close()
	must(client.CreateTopic(ctx, name, quorate.WithReplicas(3)))
	if load == "tasks" {
		publisher := must(client.NewPublisher(ctx, name))
		measureTasks(count, func(data []byte) { must(publisher.Publish(ctx, quorate.Message{Data: data})) })
		check(client.DeleteTopic(ctx, name))
		return
	}
	// The buffer counts 128 bytes more for each message.
	publisher := must(client.NewPublisher(ctx, name, quorate.WithBufferBytes(inFlight*(messageBytes+128))))
	must(publisher.Publish(ctx, quorate.Message{}))
	must(client.CreateSubscription(ctx, name, name))
	measure("publish", func() {
		for number := range count {
			must(publisher.Send(ctx, quorate.Message{Data: payload(number)}))
		}
		check(publisher.Flush(ctx))
	})

	running, stop := context.WithCancel(ctx)
	defer stop()
	var handled atomic.Int64
	measure("consume", func() {
		check(client.Consume(running, name, func(context.Context, *quorate.Delivery) error {
			if handled.Add(1) == int64(count) {
				stop()
			}
			return nil
		}, quorate.WithPrefetch(inFlight, 64<<20)))
	})
	check(client.DeleteTopic(ctx, name))
}

// createStream returns the address of the new stream's leader.
func createStream(addresses []string, name string) string {
	connection := must(nats.Connect(addresses[0], nats.RetryOnFailedConnect(true)))
	defer connection.Close()
	config := jetstream.StreamConfig{Name: name, Subjects: []string{name}, Replicas: 3}
	for deadline := time.Now().Add(startTimeout); ; time.Sleep(200 * time.Millisecond) {
		// A new cluster refuses streams until it has a leader.
		if stream, err := must(jetstream.New(connection)).CreateStream(ctx, config); err == nil {
			return addresses[must(strconv.Atoi(strings.TrimPrefix(stream.CachedInfo().Cluster.Leader, "n")))]
		} else if time.Now().After(deadline) {
			log.Fatal(err)
		}
	}
}

func withNATS(servers, name string, count int, load string) {
	// Connects to the stream's leader, as Quorate's SDK does.
	connection := must(nats.Connect(createStream(strings.Split(servers, ","), name)))
	defer connection.Close()
	failed := func(_ jetstream.JetStream, _ *nats.Msg, err error) { log.Fatal(err) }
	js := must(jetstream.New(connection,
		jetstream.WithPublishAsyncMaxPending(inFlight), jetstream.WithPublishAsyncErrHandler(failed)))
	if load == "tasks" {
		measureTasks(count, func(data []byte) { must(js.Publish(ctx, name, data)) })
		check(js.DeleteStream(ctx, name))
		return
	}
	consumer := must(js.CreateConsumer(ctx, name, jetstream.ConsumerConfig{Durable: name, MaxAckPending: inFlight}))
	measure("publish", func() {
		for number := range count {
			must(js.PublishAsync(name, payload(number), jetstream.WithStallWait(startTimeout)))
		}
		<-js.PublishAsyncComplete()
	})

	measure("consume", func() {
		left, done := count, make(chan struct{})
		consuming := must(consumer.Consume(func(message jetstream.Msg) {
			// Only the last ack is confirmed.
			if left--; left != 0 {
				check(message.Ack())
				return
			}
			check(message.DoubleAck(ctx))
			close(done)
		}, jetstream.PullMaxMessages(inFlight)))
		<-done
		consuming.Stop()
	})
	check(js.DeleteStream(ctx, name))
}
