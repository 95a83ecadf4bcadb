package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/proto"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func (f *fixture) status() *pb.SubscriptionPartitionStatus {
	return must(f.client.Subscription(f.ctx, f.name)).PartitionStatus[0]
}

func TestAPausedSubscriptionListsItsConsumerAndDeliversOnceResumed(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.Paused())
	f.publish(text("a"))
	f.consume(func(context.Context, *quorate.Delivery) error { return nil })
	f.eventually("the consumer is listed", func() bool { return len(f.status().Consumers) == 1 })
	f.equal(f.status().BacklogMessages, uint64(1))
	f.ok(f.client.ResumeSubscription(f.ctx, f.name))
	f.awaitBacklog(0)
	f.ok(f.client.PauseSubscription(f.ctx, f.name))
	f.equal(must(f.client.Subscription(f.ctx, f.name)).Paused, true)
}

func TestRejectedMessagesAreRedrivenByFilterByIDOrAll(t *testing.T) {
	f := setUp(t)
	failed := f.name + "failed"
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, failed, quorate.WithReplicas(1)))
	f.subscribe(quorate.WithDeadLetters(failed, 1000), quorate.WithPauses(time.Hour))
	f.publish(text("a"), text("b"), text("c"))
	var isMended atomic.Bool
	handled := make(chan string, 3)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if !isMended.Load() {
			return fmt.Errorf("bad %w", quorate.DeadLetter(errors.New(string(d.Data))))
		}
		handled <- fmt.Sprint(string(d.Data), d.Attempt)
		return nil
	})
	f.eventually("all are dead letters", func() bool { return len(f.read(failed)) == 3 })
	f.awaitBacklog(0)
	isMended.Store(true)
	ids := map[string]string{}
	for _, letter := range f.read(failed) {
		ids[string(letter.Data)] = letter.ID
	}
	byFilter := quorate.DeadLetters{Filter: `attributes["quorate.last_error"] == "bad a"`}
	for i, which := range []quorate.DeadLetters{byFilter, {MessageID: ids["b"]}, {}} {
		f.equal(must(f.client.Redrive(f.ctx, f.name, which)), quorate.Redriven{Redriven: 1})
		f.equal(next(f, handled), "abc"[i:i+1]+"1")
	}
}

func TestAFailingPushEndpointOpensTheBreaker(t *testing.T) {
	f, posted := setUp(t), make(chan string, 2)
	endpoint := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		posted <- string(must(io.ReadAll(r.Body)))
		w.WriteHeader(http.StatusInternalServerError)
	}))
	defer endpoint.Close()
	f.topic()
	f.subscribe(quorate.WithPauses(time.Hour), quorate.WithCircuitBreaker(&pb.CircuitBreaker{Window: proto.Uint32(2)}),
		quorate.WithPush(&pb.PushConfig{Url: endpoint.URL, Format: pb.PushFormat_PUSH_FORMAT_RAW}))
	f.publish(text("a"), text("a"))
	f.equal(next(f, posted), "a")
	f.eventually("the breaker is open", func() bool {
		return f.status().BreakerState == pb.BreakerState_BREAKER_STATE_OPEN
	})
	changed := must(f.client.UpdateSubscription(f.ctx, f.name, quorate.WithCircuitBreaker(nil), quorate.WithPush(nil)))
	f.equal(changed.CircuitBreaker == nil && changed.Push == nil, true)
}

func TestLabelsRoutesAndTheDeduplicationWindow(t *testing.T) {
	f := setUp(t)
	labels, copies := map[string]string{"team": "shop"}, f.name+"copies"
	f.topic()
	topic := must(f.client.UpdateTopic(f.ctx, f.name,
		quorate.WithDeduplicationWindow(time.Hour), quorate.WithTopicLabels(labels)))
	f.equal([]any{topic.DeduplicationWindow.AsDuration(), topic.Labels}, []any{time.Hour, labels})
	f.ok(f.client.EnsureTopic(f.ctx, copies, quorate.WithReplicas(1)))
	f.subscribe(quorate.WithRoute(&pb.Route{To: []*pb.RouteDestination{{Topic: copies}}}),
		quorate.WithSubscriptionLabels(labels))
	f.equal(must(f.client.Subscription(f.ctx, f.name)).Labels, labels)
	f.publish(text("a"))
	f.eventually("the message is routed", func() bool { return dataOf(f.read(copies)) == "a" })
}

type account struct{ Cents int }

func (*account) Schema() string { return "account/1" }

func (a *account) Apply(event quorate.ReceivedMessage) error {
	cents, err := strconv.Atoi(string(event.Data))
	a.Cents += cents
	return err
}

type revisedAccount struct{ account }

func (*revisedAccount) Schema() string { return "account/2" }

func TestAnAggregateStartsAtASnapshotOfItsSchemaUntilItsStreamIsDeleted(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.Keyed())
	stream := f.client.Stream(f.name, "a")
	loads := func(cents int, version quorate.Version) {
		f.Helper()
		state, loaded, err := quorate.Load[account](f.ctx, stream)
		f.ok(err)
		f.equal([]any{state.Cents, loaded}, []any{cents, version})
	}
	loads(0, quorate.NoVersion)
	f.equal(must(stream.Delete(f.ctx, quorate.AnyVersion)), uint64(0))
	first := must(stream.Append(f.ctx, quorate.NoVersion, text("1"), text("2")))
	f.ok(stream.Snapshot(f.ctx, first, &account{100})) // The wrong sum shows that the snapshot is used.
	version := must(stream.Append(f.ctx, first, text("4")))
	loads(104, version)
	revised, _, err := quorate.Load[revisedAccount](f.ctx, stream)
	f.ok(err)
	f.equal(revised.Cents, 7)

	f.fails(errorOf(stream.Delete(f.ctx, first)), quorate.ErrVersionMismatch)
	f.ok(stream.Snapshot(f.ctx, version, &account{104}))
	f.equal(must(stream.Delete(f.ctx, version)), uint64(3))
	loads(0, version)
}

func TestASnapshotThatWouldLoseStateIsSkippedOrRefused(t *testing.T) {
	type privateAccount struct {
		account
		balance int
	}
	var log logRecorder
	f := setUp(t, log.option())
	f.topic(quorate.Keyed())
	stream := f.client.Stream(f.name, "a")
	version := must(stream.Append(f.ctx, quorate.NoVersion, text("120")))
	for range 2 {
		f.ok(f.client.Stream(f.name, "a").Snapshot(f.ctx, version, &privateAccount{balance: 120}))
	}
	f.equal(strings.Count(log.String(), "privateAccount.balance"), 1)
	state, _, err := quorate.Load[privateAccount](f.ctx, stream)
	f.ok(err)
	f.equal(state.Cents, 120)

	f.fails(stream.SnapshotChecked(f.ctx, version, &privateAccount{balance: 120}), quorate.ErrInvalidJSON)
	f.ok(stream.SnapshotChecked(f.ctx, version, &privateAccount{}))
	f.equal(len(f.read(f.name+".snapshots")), 1)
}

func TestTheMessagesOfARangeAreDeliveredAsTheyAreRead(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	messages := numbered(300, 3)
	messages[7].Attributes = map[string]string{"lang": "en"}
	f.publish(messages...)
	delivered := make(chan quorate.ReceivedMessage, len(messages))
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		delivered <- d.ReceivedMessage
		return nil
	}, quorate.WithConcurrency(1))
	for _, read := range f.read(f.name) {
		f.equal(next(f, delivered), read)
	}
	f.awaitBacklog(0)
}

func TestARequestAboveTheSizeLimitOfGRPCHasAReason(t *testing.T) {
	f := setUp(t)
	huge := quorate.Message{Data: make([]byte, 20<<20)}
	_, err := f.client.Stream(f.name, "a").Append(f.ctx, quorate.AnyVersion, huge)
	f.equal(f.fails(err, quorate.ErrBatchTooLarge).Executed, quorate.NotExecuted)
}
