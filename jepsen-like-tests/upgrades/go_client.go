// Uses a queue, a topic and a store with the Go SDK, as sdk_clients.py describes. No call may fail.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	quorate "example.com/quorate/sdks/go"
)

const (
	batch = 10
	pause = 200 * time.Millisecond
)

// A worker remembers the jobs that it has handled. A job that is delivered again counts once.
type worker struct {
	jobs  sync.Map
	count atomic.Int64
}

func (w *worker) handle(_ context.Context, job *quorate.Delivery) error {
	if _, isRepeated := w.jobs.LoadOrStore(string(job.Data), true); !isRepeated {
		w.count.Add(1)
	}
	return nil
}

func main() {
	ctx, name := context.Background(), os.Args[1]
	client := must(quorate.ConnectFromEnv(ctx))
	defer client.Close()
	check(client.EnsureTopic(ctx, name+".jobs", quorate.WithQueue(true), quorate.WithPartitions(3)))
	check(client.EnsureTopic(ctx, name+".events"))
	check(client.EnsureStore(ctx, name+".store"))
	check(client.EnsureSubscription(ctx, name+".workers", name+".jobs"))

	var handled worker
	var consuming sync.WaitGroup
	working, stop := context.WithCancel(ctx)
	consuming.Go(func() { check(client.Consume(working, name+".workers", handled.handle)) })
	sent := send(ctx, client, name, &handled)
	// The caller ends this wait if a job is lost.
	for handled.count.Load() < int64(len(sent)) {
		time.Sleep(pause)
	}
	stop()
	consuming.Wait()

	for _, job := range sent {
		if _, found := handled.jobs.Load(job); !found {
			log.Fatalf("job %s is lost", job)
		}
	}
	var events []string
	for message, err := range must(client.NewReader(ctx, name+".events", quorate.StopAtEnd())).Messages(ctx) {
		check(err)
		events = append(events, string(message.Data))
	}
	if !slices.Equal(events, sent) {
		log.Fatalf("the topic's %d messages differ from the %d that were sent", len(events), len(sent))
	}
	fmt.Println(handled.count.Load())
}

// send publishes each message to the queue and the topic until the input ends, and returns the messages.
func send(ctx context.Context, client *quorate.Client, name string, handled *worker) []string {
	var hasEnded atomic.Bool
	go func() {
		must(io.ReadAll(os.Stdin))
		hasEnded.Store(true)
	}()

	var sent []string
	store := client.Store(name + ".store")
	jobs, events := must(client.NewPublisher(ctx, name+".jobs")), must(client.NewPublisher(ctx, name+".events"))
	for ; !hasEnded.Load(); time.Sleep(pause) {
		for range batch {
			number := strconv.Itoa(len(sent))
			must(jobs.Send(ctx, quorate.Message{Data: []byte(number)}))
			must(events.Send(ctx, quorate.Message{Data: []byte(number)}))
			sent = append(sent, number)
		}
		check(jobs.Flush(ctx))
		check(events.Flush(ctx))

		last := sent[len(sent)-1]
		must(store.Put(ctx, "last", []byte(last)))
		if stored := string(must(store.Get(ctx, "last")).Value); stored != last {
			log.Fatalf("the store has %s instead of %s", stored, last)
		}
		fmt.Println(handled.count.Load())
	}
	check(jobs.Close(ctx))
	check(events.Close(ctx))
	return sent
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
