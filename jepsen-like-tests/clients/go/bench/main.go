// Measures Google's Go client against Quorate, Google's emulator and Google's in-memory fake, and HTTP `:send`, in turns.
package main

import (
	"bytes"
	"context"
	"crypto/rand"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"os/exec"
	"runtime"
	"slices"
	"sync/atomic"
	"syscall"
	"time"

	"cloud.google.com/go/pubsub/v2"
	pb "cloud.google.com/go/pubsub/v2/apiv1/pubsubpb"
	"cloud.google.com/go/pubsub/v2/pstest"
	"golang.org/x/sync/errgroup"
)

const (
	size     = 1024
	inFlight = 10_000
	senders  = 64
)

var (
	binary   = flag.String("quorate", "quorate", "the binary to measure")
	emulator = flag.String("emulator", "/usr/lib/google-cloud-sdk/platform/pubsub-emulator/bin/cloud-pubsub-emulator", "Google's emulator; left out if it isn't there")
	nodes    = flag.String("nodes", "3", "nodes of the cluster")
	messages = flag.Int("messages", 100_000, "messages of 1 KiB per round")
	rounds   = flag.Int("rounds", 3, "rounds, of which the median is printed")
	ctx      = context.Background()
)

func main() {
	flag.Parse()
	home := must(os.MkdirTemp("", "quorate-bench"))
	defer os.RemoveAll(home)
	var cluster struct{ Servers []string }
	check(json.Unmarshal(quorate(home, "dev", "--nodes", *nodes, "--ephemeral", "--detach"), &cluster))
	defer quorate(home, "dev", "stop")

	payloads := make([]byte, *messages*size)
	must(rand.Read(payloads))
	names := []string{"publish, Google's fake in memory", "publish, Quorate", "streaming pull", "Quorate's own subscriber", "HTTP :send", "publish, limit of the client if servers cost nothing"}
	emulated, stop := startEmulator()
	defer stop()
	if emulated != "" {
		names = append(names, "publish, Google's emulator")
		emulate(emulated, "warm-up", payloads)
	}
	rates := make([][]float64, len(names))
	for round := range *rounds {
		fake, name := pstest.NewServer(), fmt.Sprint("round-", round)
		faked := publish(connect(fake.Addr, name), name, payloads)
		check(fake.Close())
		client := connect(cluster.Servers[0], name)
		before := processorSeconds()
		published := publish(client, name, payloads)
		limit := float64(*messages*runtime.NumCPU()) / (processorSeconds() - before)
		all := []float64{faked, published, pull(client, name), subscribe(home, name), send(cluster.Servers[0], name, payloads), limit}
		if emulated != "" {
			all = append(all, emulate(emulated, name, payloads))
		}
		for index, rate := range all {
			rates[index] = append(rates[index], rate)
		}
	}
	fmt.Println("| messages/s | median | lowest | highest |\n|---|---|---|---|")
	middle := *rounds / 2
	for index, rate := range rates {
		slices.Sort(rate)
		fmt.Printf("| %s | %.0f | %.0f | %.0f |\n", names[index], rate[middle], rate[0], rate[len(rate)-1])
	}
	fmt.Printf("\npublish / fake: %.2f\nstreaming pull / own subscriber: %.2f\n", rates[1][middle]/rates[0][middle], rates[2][middle]/rates[3][middle])
	if emulated != "" {
		fmt.Printf("publish / emulator: %.2f\n", rates[1][middle]/rates[6][middle])
	}
}

// processorSeconds returns the processor time that this process has used.
func processorSeconds() float64 {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano()).Seconds()
}

// startEmulator returns no address if the emulator isn't installed. The client retries until it listens.
func startEmulator() (address string, stop func()) {
	if _, err := os.Stat(*emulator); err != nil {
		fmt.Println("Google's emulator is left out:", err)
		return "", func() {}
	}
	free := must(net.Listen("tcp", "127.0.0.1:0"))
	check(free.Close())
	command := exec.Command(*emulator, "--host=127.0.0.1", fmt.Sprint("--port=", free.Addr().(*net.TCPAddr).Port))
	check(command.Start())
	return free.Addr().String(), func() { check(command.Process.Kill()) }
}

// emulate publishes to the emulator, and frees its memory for the next round.
func emulate(address, name string, payloads []byte) float64 {
	client := connect(address, name)
	rate := publish(client, name, payloads)
	check(client.SubscriptionAdminClient.DeleteSubscription(ctx, &pb.DeleteSubscriptionRequest{Subscription: "projects/default/subscriptions/" + name}))
	return rate
}

// connect creates a topic and a subscription with this name.
func connect(address, name string) *pubsub.Client {
	check(os.Setenv("PUBSUB_EMULATOR_HOST", address))
	client := must(pubsub.NewClient(ctx, "default"))
	topic := must(client.TopicAdminClient.CreateTopic(ctx, &pb.Topic{Name: "projects/default/topics/" + name, Labels: map[string]string{"quorate-partitions": "3"}}))
	must(client.SubscriptionAdminClient.CreateSubscription(ctx, &pb.Subscription{Name: "projects/default/subscriptions/" + name, Topic: topic.Name}))
	return client
}

func publish(client *pubsub.Client, name string, payloads []byte) float64 {
	publisher, results, begun := client.Publisher(name), make(chan *pubsub.PublishResult, inFlight), time.Now()
	defer publisher.Stop()
	go func() {
		for data := range slices.Chunk(payloads, size) {
			results <- publisher.Publish(ctx, &pubsub.Message{Data: data})
		}
		close(results)
	}()
	for result := range results {
		must(result.Get(ctx))
	}
	return float64(*messages) / time.Since(begun).Seconds()
}

// pull includes the time in which the client sends its last acknowledgements.
func pull(client *pubsub.Client, name string) float64 {
	receiving, stop := context.WithCancel(ctx)
	defer stop()
	var count atomic.Int64
	subscriber, begun := client.Subscriber(name), time.Now()
	// The client sends acknowledgements every 100 ms, so its default of 1,000 allows 10,000 messages a second.
	subscriber.ReceiveSettings.MaxOutstandingMessages = inFlight
	check(subscriber.Receive(receiving, func(_ context.Context, message *pubsub.Message) {
		message.Ack()
		if count.Add(1) == int64(*messages) {
			stop()
		}
	}))
	return float64(*messages) / time.Since(begun).Seconds()
}

func subscribe(home, topic string) float64 {
	var row struct {
		Rate float64 `json:"messages_per_second"`
	}
	lines := bytes.Split(bytes.TrimSpace(quorate(home, "bench", "sub", "--topic", topic, "--subscribers", "1")), []byte("\n"))
	check(json.Unmarshal(lines[len(lines)-1], &row))
	return row.Rate
}

// send publishes a tenth of the messages, one per request.
func send(address, topic string, payloads []byte) float64 {
	client, count, begun := http.Client{Transport: &http.Transport{MaxIdleConnsPerHost: senders}}, *messages/10, time.Now()
	var group errgroup.Group
	group.SetLimit(senders)
	for data := range slices.Chunk(payloads[:count*size], size) {
		group.Go(func() error {
			response, err := client.Post("http://"+address+"/v1/topics/"+topic+":send", "", bytes.NewReader(data))
			if err != nil {
				return err
			}
			defer response.Body.Close()
			body, err := io.ReadAll(response.Body)
			if response.StatusCode != http.StatusOK {
				return fmt.Errorf("%s: %s", response.Status, body)
			}
			return err
		})
	}
	check(group.Wait())
	return float64(count) / time.Since(begun).Seconds()
}

func quorate(home string, arguments ...string) []byte {
	command := exec.Command(*binary, append(arguments, "-o", "json")...)
	command.Env, command.Stderr = []string{"HOME=" + home, "TMPDIR=" + home}, os.Stderr
	return must(command.Output())
}

// check panics instead of exiting, so that the cluster is stopped.
func check(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}
