package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"log"
	"log/slog"
	"os"
	"reflect"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
)

// timeout limits every wait. Only a failing test takes this long.
const timeout = 3 * time.Minute

// cluster has three nodes, and is shared by the tests. They run one at a time, because some kill nodes.
var cluster *quoratetest.Cluster

func TestMain(m *testing.M) {
	if len(os.Args) > 1 && os.Args[1] == "crashing-worker" {
		crashingWorker(os.Args[2:])
	}
	if len(os.Args) > 1 && os.Args[1] == "freezing-worker" {
		freezingWorker(os.Args[2])
	}
	var err error
	if cluster, err = quoratetest.NewCluster(quoratetest.WithNodes(3)); err != nil {
		log.Fatal(err)
	}
	m.Run()
	if err := cluster.Stop(); err != nil {
		log.Fatal(err)
	}
}

// fixture is a test's client, and a name for its topic and subscription.
type fixture struct {
	*testing.T
	ctx    context.Context
	client *quorate.Client
	name   string
}

var fixtures atomic.Int64

func setUp(t *testing.T, options ...quorate.Option) *fixture { return setUpOn(t, cluster, options...) }

func setUpOn(t *testing.T, on *quoratetest.Cluster, options ...quorate.Option) *fixture {
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	t.Cleanup(cancel)
	options = append([]quorate.Option{quorate.WithLogger(slog.New(slog.DiscardHandler))}, options...)
	f := &fixture{t, ctx, on.Connect(t, options...), fmt.Sprintf("t%d-", fixtures.Add(1))}
	// Idle partitions would slow down later tests.
	admin := on.Connect(t)
	t.Cleanup(func() {
		if t.Failed() {
			return
		}
		for _, subscription := range must(admin.Subscriptions(ctx, "")) {
			if strings.HasPrefix(subscription.Name, f.name) {
				f.ok(admin.DeleteSubscription(ctx, subscription.Name, quorate.Force()))
			}
		}
		for _, topic := range must(admin.Topics(ctx)) {
			if strings.HasPrefix(topic.Name, f.name) {
				admin.DeleteTopic(ctx, topic.Name) // May be refused while it forwards committed messages.
			}
		}
	})
	return f
}

// must panics after an error. Its stack shows the failed call.
func must[T any](value T, err error) T {
	if err != nil {
		panic(err)
	}
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func (f *fixture) ok(err error) {
	f.Helper()
	if err != nil {
		f.Fatal(err)
	}
}

func (f *fixture) equal(got, want any) {
	f.Helper()
	if !reflect.DeepEqual(got, want) {
		f.Fatalf("got %v, want %v", got, want)
	}
}

func (f *fixture) fails(err error, reason quorate.Reason) *quorate.Error {
	f.Helper()
	var failure *quorate.Error
	if !errors.As(err, &failure) || !errors.Is(err, reason) {
		f.Fatalf("got the error %v, want %s", err, reason)
	}
	return failure
}

func (f *fixture) eventually(what string, condition func() bool) {
	f.Helper()
	for !condition() {
		select {
		case <-time.After(20 * time.Millisecond):
		case <-f.ctx.Done():
			f.Fatalf("timed out waiting until %s", what)
		}
	}
}

func next[T any](f *fixture, items <-chan T) T {
	f.Helper()
	select {
	case item := <-items:
		return item
	case <-f.ctx.Done():
		f.Fatal("timed out waiting for a channel")
		panic("unreachable")
	}
}

// topic creates the test's topic. By default it has one replica, so that no election on a slow machine causes a
// redelivery.
func (f *fixture) topic(options ...quorate.TopicOption) {
	f.Helper()
	options = append([]quorate.TopicOption{quorate.WithReplicas(1)}, options...)
	f.ok(f.client.EnsureTopic(f.ctx, f.name, options...))
}

// subscribe creates the test's subscription, which starts at the first message and retries quickly.
func (f *fixture) subscribe(options ...quorate.SubscriptionOption) {
	f.Helper()
	defaults := []quorate.SubscriptionOption{
		quorate.StartingAt(quorate.Earliest()), quorate.WithBackoff(10*time.Millisecond, 10*time.Millisecond),
	}
	f.ok(f.client.EnsureSubscription(f.ctx, f.name, f.name, append(defaults, options...)...))
}

func (f *fixture) publisher(options ...quorate.PublisherOption) *quorate.Publisher {
	options = append([]quorate.PublisherOption{quorate.WithDeliveryTimeout(timeout)}, options...)
	return must(f.client.NewPublisher(f.ctx, f.name, options...))
}

func (f *fixture) publish(messages ...quorate.Message) {
	f.Helper()
	p := f.publisher()
	for _, message := range messages {
		must(p.Send(f.ctx, message))
	}
	f.ok(p.Close(f.ctx))
}

func text(data string) quorate.Message { return quorate.Message{Data: []byte(data)} }

// numbered returns messages with the data "0", "1" and so on, whose ordering keys take turns.
func numbered(count, keys int) (messages []quorate.Message) {
	for i := range count {
		messages = append(messages, quorate.Message{Data: fmt.Append(nil, i), OrderingKey: fmt.Sprint("k", i%keys)})
	}
	return messages
}

func (f *fixture) read(topic string, options ...quorate.ReaderOption) (all []quorate.ReceivedMessage) {
	f.Helper()
	reader := must(f.client.NewReader(f.ctx, topic, append(options, quorate.StopAtEnd())...))
	for message, err := range reader.Messages(f.ctx) {
		f.ok(err)
		all = append(all, message)
	}
	return all
}

func dataOf(messages []quorate.ReceivedMessage) string {
	var data []string
	for _, message := range messages {
		data = append(data, string(message.Data))
	}
	return strings.Join(data, " ")
}

// background runs a function until stop is called, which returns the function's error.
func (f *fixture) background(run func(context.Context) error) (stop func() error) {
	ctx, cancel := context.WithCancel(f.ctx)
	ended := make(chan error, 1)
	go func() { ended <- run(ctx) }()
	stop = sync.OnceValue(func() error {
		cancel()
		return <-ended
	})
	f.Cleanup(func() {
		if err := stop(); err != nil && f.Failed() {
			f.Log("in the background:", err)
		}
	})
	return stop
}

func (f *fixture) consume(handler quorate.Handler, options ...quorate.HandlerOption) (stop func() error) {
	options = append([]quorate.HandlerOption{quorate.WithShutdownTimeout(timeout)}, options...)
	return f.background(func(ctx context.Context) error { return f.client.Consume(ctx, f.name, handler, options...) })
}

// counts returns the subscription's unsettled and in-flight messages, or -1 if a leader didn't answer.
func (f *fixture) counts() (backlog, inFlight int) {
	for _, status := range must(f.client.Subscription(f.ctx, f.name)).PartitionStatus {
		if status.Unavailable {
			return -1, -1
		}
		backlog, inFlight = backlog+int(status.BacklogMessages), inFlight+int(status.InFlightMessages)
	}
	return backlog, inFlight
}

func (f *fixture) awaitBacklog(want int) {
	f.Helper()
	f.eventually(fmt.Sprint("the backlog is ", want), func() bool { backlog, _ := f.counts(); return backlog == want })
}

func (f *fixture) awaitInFlight(want int) {
	f.Helper()
	f.eventually(fmt.Sprint(want, " are in flight"), func() bool { _, inFlight := f.counts(); return inFlight == want })
}

// gate blocks handlers until open is called, or the test times out.
func (f *fixture) gate() (wait, open func()) {
	ctx, cancel := context.WithCancel(f.ctx)
	return func() { <-ctx.Done() }, cancel
}

// logRecorder collects a client's log.
type logRecorder struct {
	mu   sync.Mutex
	text strings.Builder
}

func (l *logRecorder) option() quorate.Option {
	return quorate.WithLogger(slog.New(slog.NewTextHandler(l, nil)))
}

func (l *logRecorder) Write(line []byte) (int, error) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.Write(line)
}

func (l *logRecorder) String() string {
	l.mu.Lock()
	defer l.mu.Unlock()
	return l.text.String()
}

func (l *logRecorder) await(f *fixture, part string) {
	f.Helper()
	f.eventually("the log has: "+part, func() bool { return strings.Contains(l.String(), part) })
}
