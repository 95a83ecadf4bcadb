package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// publishOne returns the message's id.
func (f *fixture) publishOne(message quorate.Message) string {
	p := f.publisher()
	defer func() { f.ok(p.Close(f.ctx)) }()
	return must(p.Publish(f.ctx, message)).ID
}

func (f *fixture) statusOf(id string) quorate.MessageStatus {
	return must(f.client.MessageStatus(f.ctx, f.name, id))
}

func (f *fixture) cancel(id string) quorate.Cancellation {
	return must(f.client.CancelMessage(f.ctx, f.name, id))
}

// take fetches the subscription's next message, which must have this id.
func (f *fixture) take(id string) *quorate.Batch {
	f.Helper()
	batch := must(f.client.Fetch(f.ctx, f.name, 1, timeout))
	f.equal(batch.Deliveries[0].ID, id)
	return batch
}

func (f *fixture) list(subscription string, query quorate.MessageQuery) (string, error) {
	var all []string
	for message, err := range f.client.ListMessages(f.ctx, subscription, query) {
		if err != nil {
			return "", err
		}
		state := strings.TrimPrefix(message.Status.State.String(), "MESSAGE_STATE_")
		all = append(all, fmt.Sprintf("%s:%s", message.Data, state))
	}
	return strings.Join(all, " "), nil
}

// waitsSeen reports each request that waits for the end of a message.
func waitsSeen() (quorate.Option, <-chan struct{}) {
	seen := make(chan struct{}, 100)
	return beforeCalls(func(request any) {
		if get, ok := request.(*pb.GetMessageStatusRequest); ok && get.Wait.AsDuration() > 0 {
			seen <- struct{}{}
		}
	}), seen
}

func in(state quorate.MessageState) quorate.MessageStatus { return quorate.MessageStatus{State: state} }

func TestABusyConsumerGivesUpItsPrefetchedMessagesAndOnRequestItsRunningOne(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(1))
	f.subscribe()
	runningID := f.publishOne(text("running"))
	prefetchedID := f.publishOne(text("prefetched"))
	f.publishOne(text("last"))
	wait, open := f.gate()
	defer open()
	started := make(chan *quorate.Delivery, 3)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		started <- d
		wait()
		return nil
	}, quorate.WithConcurrency(1))
	running := next(f, started)
	f.awaitInFlight(3)

	f.equal(f.statusOf(prefetchedID), in(quorate.StateWaiting))
	f.equal(f.cancel(prefetchedID).Cancelled, true)
	f.equal(f.cancel(runningID).Status.State, quorate.StateRunning)
	f.equal(running.LeaseLost(), false)

	f.equal(must(f.client.CancelMessageEvenIfRunning(f.ctx, f.name, runningID)).Cancelled, true)
	f.eventually("the handler sees its lost lease", running.LeaseLost)
	open()
	f.equal(string(next(f, started).Data), "last")
}

func TestAMessageWaitsRunsAndIsDone(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	id := f.publishOne(text("a"))
	f.equal(f.statusOf(id), in(quorate.StateWaiting))

	batch := f.take(id)
	running := quorate.MessageStatus{State: quorate.StateRunning, Attempts: 1}
	f.equal([]any{f.statusOf(id), running.HasEnded()}, []any{running, false})
	f.equal(f.cancel(id), quorate.Cancellation{Status: running})

	f.ok(batch.AckRest(f.ctx))
	f.equal([]any{f.statusOf(id), f.statusOf(id).HasEnded()}, []any{in(quorate.StateDone), true})
	f.equal(f.cancel(id), quorate.Cancellation{Status: in(quorate.StateDone)})
	f.equal(f.status().CancelledTotal, uint64(0))
}

func TestAFailedMessageDiesAndIsRedriven(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead", quorate.WithReplicas(1)))
	f.subscribe(quorate.WithDeadLetters(f.name+"dead", 2))
	id := f.publishOne(text("a"))
	batch := f.take(id)
	f.ok(batch.Nack(f.ctx, errors.New("first"), batch.Deliveries...))
	batch = f.take(id)
	f.equal(f.statusOf(id), quorate.MessageStatus{State: quorate.StateRunning, Attempts: 2, LastError: "first"})
	f.ok(batch.Nack(f.ctx, errors.New("second"), batch.Deliveries...))

	dead := quorate.MessageStatus{State: quorate.StateDead, Attempts: 2, LastError: "second"}
	f.equal(must(f.client.WaitForMessage(f.ctx, f.name, id)), dead)
	f.equal(f.cancel(id), quorate.Cancellation{Status: dead})
	f.eventually("the dead letter is stored", func() bool { return len(f.read(f.name+"dead")) == 1 })
	f.equal(must(f.client.Redrive(f.ctx, f.name, quorate.DeadLetters{})).Redriven, 1)
	f.equal(f.statusOf(id), in(quorate.StateWaiting))
	f.ok(f.take(id).AckRest(f.ctx))
	f.equal(f.statusOf(id), in(quorate.StateDone))
}

func TestACancelledMessageIsKeptButNotDelivered(t *testing.T) {
	losing, lost := losingFirstAnswers("CancelMessageRequest")
	f := setUp(t, losing)
	f.topic()
	f.subscribe(quorate.WithPauses(time.Hour))
	f.ok(f.client.EnsureSubscription(f.ctx, f.name+"other", f.name))

	retrying := f.publishOne(text("retrying"))
	batch := f.take(retrying)
	f.ok(batch.Nack(f.ctx, errors.New("no way"), batch.Deliveries...))
	f.eventually("the failure is recorded", func() bool { return f.statusOf(retrying).State == quorate.StateRetrying })
	failed := f.statusOf(retrying)
	f.equal([]any{failed.Attempts, failed.LastError, time.Until(failed.NextTime) > 30*time.Minute},
		[]any{1, "no way", true})

	due := time.Now().Add(time.Hour).Truncate(time.Second).UTC()
	scheduled := f.publishOne(quorate.Message{Data: []byte("scheduled"), DeliverAt: due})
	f.equal(f.statusOf(scheduled), quorate.MessageStatus{State: quorate.StateScheduled, NextTime: due})
	waiting, last := f.publishOne(text("waiting")), f.publishOne(text("last"))

	for _, id := range []string{retrying, scheduled, waiting, waiting} {
		f.equal(f.cancel(id), quorate.Cancellation{Cancelled: true, Status: in(quorate.StateCancelled)})
		f.equal(f.statusOf(id), in(quorate.StateCancelled))
	}
	_, wasLost := lost.Load("*quoratev1.CancelMessageRequest")
	f.equal([]any{wasLost, f.status().CancelledTotal}, []any{true, uint64(3)})
	f.ok(f.take(last).AckRest(f.ctx))
	f.awaitBacklog(0)
	f.equal(dataOf(f.read(f.name)), "retrying scheduled waiting last")
	f.equal(must(f.client.MessageStatus(f.ctx, f.name+"other", waiting)), in(quorate.StateWaiting))

	f.ok(f.client.SeekSubscription(f.ctx, f.name, quorate.Earliest()))
	f.ok(f.take(last).AckRest(f.ctx))
	f.equal(f.statusOf(waiting), in(quorate.StateCancelled))
}

func TestAMessageExpiresOrIsUnknown(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithFilter(`!("other" in attributes)`))
	expiring := f.publishOne(quorate.Message{ExpireAt: time.Now().Add(2 * time.Second)})
	filtered := f.publishOne(quorate.Message{Attributes: map[string]string{"other": "yes"}})
	deleted := f.publishOne(text("deleted"))
	deletion := &pb.DeleteMessagesRequest{MessageIds: []string{deleted}}
	must(pb.NewMessageServiceClient(f.client.Conn()).DeleteMessages(f.ctx, deletion))

	ends := map[string]quorate.MessageState{
		expiring: quorate.StateExpired, filtered: quorate.StateUnknown, deleted: quorate.StateUnknown,
	}
	for id, end := range ends {
		f.equal(must(f.client.WaitForMessage(f.ctx, f.name, id)), in(end))
		f.equal(f.cancel(id), quorate.Cancellation{Status: in(end)})
	}
}

func TestAWaitOutlastsTheTimeoutsOfARequest(t *testing.T) {
	watching, seen := waitsSeen()
	f := setUp(t)
	f.topic()
	f.subscribe()
	id, ended := f.publishOne(text("a")), make(chan []any, 1)
	impatient, start := cluster.Connect(t, watching, quorate.WithRequestTimeout(4*time.Second)), time.Now()
	go func() {
		status, err := impatient.WaitForMessage(t.Context(), f.name, id)
		ended <- []any{status, err}
	}()
	next(f, seen)
	next(f, seen)
	f.equal(time.Since(start) > 9*time.Second, true)
	f.ok(f.take(id).AckRest(f.ctx))
	f.equal(next(f, ended), []any{in(quorate.StateDone), nil})
}

func TestAWaitEndsWithItsContextOrClient(t *testing.T) {
	watching, seen := waitsSeen()
	f := setUp(t, watching)
	f.topic()
	f.subscribe()
	id := f.publishOne(text("a"))

	stop := f.background(func(ctx context.Context) error { return errorOf(f.client.WaitForMessage(ctx, f.name, id)) })
	next(f, seen)
	f.equal(errors.Is(f.fails(stop(), quorate.ErrCanceled), context.Canceled), true)

	closing, ended := cluster.Connect(t, watching), make(chan error, 1)
	go func() { ended <- errorOf(closing.WaitForMessage(f.ctx, f.name, id)) }()
	next(f, seen)
	f.ok(closing.Close())
	f.fails(next(f, ended), quorate.ErrClientClosed)

	short, cancel := context.WithTimeout(f.ctx, 4*time.Second)
	defer cancel()
	last, err := f.client.WaitForMessage(short, f.name, id)
	f.equal([]any{last, errors.Is(err, context.DeadlineExceeded)}, []any{in(quorate.StateWaiting), true})
	f.equal(f.statusOf(id), in(quorate.StateWaiting))
}

func TestAWaitAndACancellationSurviveAFailover(t *testing.T) {
	watching, seen := waitsSeen()
	f := setUp(t, watching)
	f.topic(quorate.WithReplicas(3))
	f.subscribe()
	early, late, ended := f.publishOne(text("early")), f.publishOne(text("late")), make(chan []any, 1)
	f.equal(f.cancel(early).Cancelled, true)
	go func() {
		status, err := f.client.WaitForMessage(f.ctx, f.name, late)
		ended <- []any{status, err}
	}()
	next(f, seen)
	f.disrupt(f.leader(), "kill", "restart")

	f.equal(f.cancel(late).Cancelled, true)
	f.equal(next(f, ended), []any{in(quorate.StateCancelled), nil})
	f.equal(f.statusOf(early), in(quorate.StateCancelled))
}

func TestManyWaitsLeaveRoomForOtherCalls(t *testing.T) {
	const waits = 1200 // A connection allows only 1,024 calls.
	f := setUp(t)
	f.topic()
	f.subscribe()
	ids := []string{f.publishOne(text("due")), f.publishOne(quorate.Message{DeliverAt: time.Now().Add(time.Hour)})}
	ended := make(chan []any, waits)
	for i := range waits {
		go func() {
			status, err := f.client.WaitForMessage(f.ctx, f.name, ids[i%2])
			ended <- []any{status, err}
		}()
	}

	short, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	f.equal(errors.Is(errorOf(f.client.WaitForMessage(short, f.name, ids[0])), context.DeadlineExceeded), true)
	f.fails(errorOf(f.client.WaitForMessage(f.ctx, f.name+"missing", ids[0])), quorate.ErrSubscriptionNotFound)
	for _, id := range ids {
		f.equal(f.cancel(id).Cancelled, true)
	}
	for range waits {
		f.equal(next(f, ended), []any{in(quorate.StateCancelled), nil})
	}
}

func TestWaitsMoveToANewStreamWithoutCallsOfTheirOwn(t *testing.T) {
	const waits = 200
	var polls atomic.Int64
	node := quoratetest.Start(t)
	f := setUpOn(t, node, beforeCalls(func(request any) {
		if get, ok := request.(*pb.GetMessageStatusRequest); ok && get.Wait.AsDuration() == 0 {
			polls.Add(1)
		}
	}))
	f.topic()
	f.subscribe()
	id, ended := f.publishOne(text("a")), make(chan []any, waits)
	for range waits {
		go func() {
			status, err := f.client.WaitForMessage(f.ctx, f.name, id)
			ended <- []any{status, err}
		}()
	}
	must(node.Run("dev", "restart", "all"))
	f.equal(f.cancel(id).Cancelled, true)
	for range waits {
		f.equal(next(f, ended), []any{in(quorate.StateCancelled), nil})
	}
	f.equal(polls.Load(), int64(0))
}

func TestMessagesAreListedByState(t *testing.T) {
	var pages atomic.Int64
	f := setUp(t, beforeCalls(func(request any) {
		if list, ok := request.(*pb.ListMessagesRequest); ok {
			list.PageSize = 2
			pages.Add(1)
		}
	}))
	f.topic()
	f.subscribe(quorate.WithFilter(`!("other" in attributes)`))
	f.ok(f.take(f.publishOne(text("a"))).AckRest(f.ctx))
	f.cancel(f.publishOne(text("b")))
	f.publish(quorate.Message{Attributes: map[string]string{"other": "yes"}},
		quorate.Message{Data: []byte("c"), OrderingKey: "k", Attributes: map[string]string{"size": "big"}},
		quorate.Message{Data: []byte("d"), DeliverAt: time.Now().Add(time.Hour)}, text("e"))

	pending := []quorate.MessageState{quorate.StateWaiting, quorate.StateScheduled}
	for want, query := range map[string]quorate.MessageQuery{
		"a:DONE b:CANCELLED c:WAITING d:SCHEDULED e:WAITING": {},
		"e:WAITING d:SCHEDULED c:WAITING":                    {States: pending, NewestFirst: true},
		"c:WAITING d:SCHEDULED e:WAITING":                    {States: pending},
		"d:SCHEDULED e:WAITING":                              {Start: quorate.AtOffset(4), Partitions: []uint32{0}},
		"c:WAITING":                                          {OrderingKey: "k"},
		":WAITING":                                           {Filter: `attributes.size == "big"`, WithoutData: true},
		"":                                                   {Before: time.Now().Add(-time.Hour)},
	} {
		f.equal(must(f.list(f.name, query)), want)
	}
	pages.Store(0)
	for message, err := range f.client.ListMessages(f.ctx, f.name, quorate.MessageQuery{}) {
		f.equal([]any{message.Topic, err}, []any{f.name, nil})
		break
	}
	f.equal(pages.Load(), int64(1))
}

func TestAWrongQuestionAboutAMessageNamesItsField(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	other := f.name + "other"
	f.ok(f.client.EnsureTopic(f.ctx, other, quorate.WithReplicas(1)))
	f.ok(f.client.EnsureSubscription(f.ctx, other, other))
	id := f.publishOne(text("a"))
	for _, ask := range []func(subscription, id string) error{
		func(subscription, id string) error { return errorOf(f.client.MessageStatus(f.ctx, subscription, id)) },
		func(subscription, id string) error { return errorOf(f.client.WaitForMessage(f.ctx, subscription, id)) },
		func(subscription, id string) error { return errorOf(f.client.CancelMessage(f.ctx, subscription, id)) },
	} {
		f.failsAt(ask(f.name, "17"), quorate.ErrInvalidArgument, "message_id")
		f.failsAt(ask(other, id), quorate.ErrInvalidArgument, "subscription")
		f.failsAt(ask("", id), quorate.ErrInvalidArgument, "subscription")
		f.fails(ask(f.name+"missing", id), quorate.ErrSubscriptionNotFound)
	}
	noState := quorate.MessageQuery{States: []quorate.MessageState{0}}
	f.failsAt(errorOf(f.list(f.name, noState)), quorate.ErrInvalidArgument, "states")
	f.failsAt(errorOf(f.list("", quorate.MessageQuery{})), quorate.ErrInvalidName, "subscription")
	f.fails(errorOf(f.list(f.name+"missing", quorate.MessageQuery{})), quorate.ErrSubscriptionNotFound)
	f.fails(errorOf(f.list(f.name, quorate.MessageQuery{Filter: "("})), quorate.ErrInvalidFilter)
}
