package quorate_test

import (
	"context"
	"errors"
	"sync/atomic"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func (f *fixture) openBus(service string, options ...bus.Option) *bus.Bus {
	f.ok(f.client.EnsureTopic(f.ctx, f.name+".events", quorate.WithReplicas(1)))
	if _, err := f.client.Topic(f.ctx, f.name+".tasks"); err != nil {
		f.ok(f.client.EnsureTopic(f.ctx, f.name+".tasks", quorate.WithReplicas(1), quorate.WithQueue(true)))
	}
	f.ok(f.client.EnsureTopic(f.ctx, f.name+".sagas", quorate.WithReplicas(1), quorate.Keyed()))
	b := must(bus.Open(f.ctx, f.client, f.name, service, options...))
	f.Cleanup(func() { f.ok(b.Close()) })
	return b
}

func into(items chan<- string) func(context.Context, string) error {
	return func(_ context.Context, item string) error {
		items <- item
		return nil
	}
}

func TestBusRequestsAndEvents(t *testing.T) {
	f := setUp(t)
	billing, mail := f.openBus("billing"), f.openBus("mail")
	billed, mailed := make(chan string, 10), make(chan string, 10)
	double := func(_ context.Context, n int) (int, error) { return 2 * n, nil }
	f.ok(bus.RegisterRequestHandler(billing, "double", double))
	f.ok(bus.RegisterEventHandler(billing, "placed", into(billed)))
	f.ok(bus.RegisterEventHandler(mail, "placed", into(mailed)))
	f.fails(bus.RegisterEventHandler(mail, "placed", into(mailed)), quorate.ErrInvalidSetting)
	f.fails(bus.RegisterEventHandler(mail, `"`, into(mailed)), quorate.ErrInvalidName)
	f.ok(billing.Start(f.ctx))
	f.ok(mail.Start(f.ctx))

	var doubled int
	f.ok(mail.SendRequest(f.ctx, "double", 21, &doubled))
	f.equal(doubled, 42)
	f.fails(mail.SendRequest(f.ctx, "double", "text", nil), quorate.ErrRequestFailed)
	f.fails(mail.SendRequest(f.ctx, "double", 1, new(string)), quorate.ErrInvalidJSON)
	f.fails(mail.PublishEvent(f.ctx, "placed", func() {}), quorate.ErrInvalidJSON)

	f.ok(mail.PublishEvent(f.ctx, "other", "ignored"))
	f.ok(mail.PublishEvent(f.ctx, "placed", "order-1"))
	f.equal([]string{next(f, billed), next(f, mailed)}, []string{"order-1", "order-1"})
	f.equal(must(f.client.Subscription(f.ctx, f.name+".mail.on.placed")).Filter, `attributes.event == "placed"`)

	f.ok(billing.Close())
	f.fails(billing.PublishEvent(f.ctx, "placed", "late"), quorate.ErrClientClosed)
}

func TestAnEventIsStoredOnceForItsNameIDAndKey(t *testing.T) {
	f := setUp(t)
	b := f.openBus("till")
	f.ok(b.PublishEventWith(f.ctx, "placed", "first", bus.EventOptions{Key: "ann", DeduplicationID: "1"}))
	again := must(b.Publish(f.ctx, "placed", "again", bus.EventOptions{Key: "ann", DeduplicationID: "1"}))
	f.equal(again.Duplicate, true)
	f.ok(b.PublishEventWith(f.ctx, "paid", "other name", bus.EventOptions{Key: "ann", DeduplicationID: "1"}))
	f.ok(b.PublishEventWith(f.ctx, "placed", "other key", bus.EventOptions{Key: "bob", DeduplicationID: "1"}))
	f.ok(b.PublishEvent(f.ctx, "placed", "plain"))

	var stored []string
	for _, event := range f.read(f.name + ".events") {
		stored = append(stored, event.OrderingKey+":"+string(event.Data))
	}
	f.equal(stored, []string{`ann:"first"`, `ann:"other name"`, `bob:"other key"`, `:"plain"`})
}

func TestBusTasks(t *testing.T) {
	f := setUp(t)
	b := f.openBus("worker", bus.WithConcurrency(1), bus.WithAttempts(2),
		bus.WithBackoff(time.Millisecond, time.Second))
	f.ok(b.SubmitTask(f.ctx, "mail", "tomorrow", bus.WithDelay(24*time.Hour), bus.WithPriority(9)))
	f.ok(b.SubmitTask(f.ctx, "mail", "normal"))
	f.ok(b.SubmitTask(f.ctx, "mail", "urgent", bus.WithPriority(5)))
	f.ok(b.SubmitTask(f.ctx, "doomed", "a"))
	done := make(chan string, 10)
	f.ok(bus.RegisterTaskHandler(b, "mail", into(done)))
	f.ok(bus.RegisterTaskHandler(b, "doomed", func(context.Context, string) error { return errors.New("no way") }))
	f.ok(b.Start(f.ctx))
	f.equal([]string{next(f, done), next(f, done)}, []string{"urgent", "normal"})

	// Another program follows the documented protocol.
	must(cluster.Run("pub", f.name+".tasks", `"from the CLI"`, "-H", "task=mail"))
	for next(f, done) != "from the CLI" {
	}
	f.eventually("the task has failed", func() bool { return len(f.read(f.name+".failed")) == 1 })
	f.equal(f.read(f.name + ".failed")[0].Attributes["quorate.last_error"], "no way")
}

func TestBusRecreatesADeletedTopic(t *testing.T) {
	f := setUp(t)
	b, done := f.openBus("worker"), make(chan string, 10)
	f.ok(bus.RegisterTaskHandler(b, "mail", into(done)))
	f.ok(b.Start(f.ctx))
	f.ok(b.SubmitTask(f.ctx, "mail", "before"))
	f.equal(next(f, done), "before")
	f.ok(f.client.DeleteTopic(f.ctx, f.name+".tasks"))
	f.eventually("a task is accepted", func() bool { return b.SubmitTask(f.ctx, "mail", "after") == nil })
	for next(f, done) != "after" {
	}
}

func TestATaskIsDeliveredAfterItsSubscriptionWasDeletedOutsideAQueue(t *testing.T) {
	f := setUp(t)
	f.ok(f.client.EnsureTopic(f.ctx, f.name+".tasks", quorate.WithReplicas(1)))
	sender, done := f.openBus("sender"), make(chan string, 10)
	work := func() *bus.Bus {
		worker := f.openBus("worker", bus.WithConcurrency(1))
		f.ok(bus.RegisterTaskHandler(worker, "mail", into(done)))
		f.ok(worker.Start(f.ctx))
		return worker
	}
	f.ok(sender.SubmitTask(f.ctx, "mail", "finished"))
	worker := work()
	f.equal(next(f, done), "finished")
	f.ok(worker.Close())
	f.ok(f.client.DeleteSubscription(f.ctx, f.name+".task.mail"))
	f.ok(sender.SubmitTask(f.ctx, "mail", "accepted"))
	work()
	f.ok(sender.SubmitTask(f.ctx, "mail", "last"))
	f.equal(next(f, done), "accepted")
}

func TestATaskHasAnIDAKeyAndAnExpiry(t *testing.T) {
	f := setUp(t)
	b, handled := f.openBus("worker"), make(chan *quorate.Delivery, 10)
	options := []bus.TaskOption{bus.WithDeduplicationID("once"), bus.WithKey("ann"), bus.WithExpiry(time.Hour)}
	id := must(b.Submit(f.ctx, "mail", "a", options...))
	f.equal(must(b.Submit(f.ctx, "mail", "a", options...)), id)
	f.ok(bus.RegisterTaskHandler(b, "mail", func(ctx context.Context, _ string) error {
		handled <- bus.DeliveryOf(ctx)
		return quorate.DeadLetter(errors.New("no such user"))
	}))
	f.ok(b.Start(f.ctx))
	d := next(f, handled)
	f.equal([]any{d.ID, d.Attempt, d.OrderingKey, d.ExpireAt.After(time.Now())}, []any{id, 1, "ann", true})
	f.eventually("the task has failed", func() bool { return len(f.read(f.name+".failed")) == 1 })
	f.equal(len(handled), 0)
	f.equal(must(f.client.Subscription(f.ctx, f.name+".task.mail")).Ordered, true)
}

func TestAHandlersOwnSettingsReplaceThoseOfTheSender(t *testing.T) {
	f := setUp(t)
	b := f.openBus("worker", bus.WithBackoff(time.Hour, time.Hour))
	for range 2 {
		f.ok(b.SubmitTask(f.ctx, "mail", "a"))
	}
	var running, calls atomic.Int64
	slow := func(ctx context.Context, _ string) error {
		defer running.Add(-1)
		if calls.Add(1); running.Add(1) > 1 {
			t.Error("two calls run at once")
		}
		<-ctx.Done()
		return ctx.Err()
	}
	for _, invalid := range []bus.HandlerOption{
		bus.Concurrency(0), bus.Concurrency(10_001), bus.Timeout(0), bus.Attempts(1001), bus.Backoff(2, 1),
	} {
		f.fails(bus.RegisterTaskHandlerWith(b, "mail", slow, invalid), quorate.ErrInvalidSetting)
	}
	limit := bus.Timeout(50 * time.Millisecond)
	f.ok(bus.RegisterTaskHandlerWith(b, "mail", slow, limit, bus.Concurrency(1), bus.Attempts(2),
		bus.Backoff(time.Millisecond, time.Millisecond), bus.ConsumeWith(quorate.WithIsolationTimeout(0))))
	answer := func(ctx context.Context, in string) (any, error) { return nil, slow(ctx, in) }
	f.fails(bus.RegisterRequestHandlerWith(b, "price", answer, bus.Attempts(2)), quorate.ErrInvalidSetting)
	f.ok(bus.RegisterRequestHandlerWith(b, "price", answer, limit))
	ship := func(ctx context.Context, in string, _ bus.SagaCall) (any, error) { return answer(ctx, in) }
	f.ok(bus.RegisterActionHandlerWith(b, "ship", ship, limit))
	f.ok(b.Start(f.ctx))
	f.eventually("the tasks have failed", func() bool { return len(f.read(f.name+".failed")) == 2 })
	f.equal(calls.Load(), int64(4))
	f.fails(b.SendRequest(f.ctx, "price", "tea", nil), quorate.ErrRequestFailed)
	saga := must(b.CreateSaga("order", bus.Step{Action: "ship", Attempts: 1, Timeout: time.Hour}))
	f.equal(must(b.ExecuteSaga(f.ctx, saga, "o", "tea")).Failure.Error, "context deadline exceeded")
}

func TestConcurrentSubmissionsJoinOnce(t *testing.T) {
	var joins atomic.Int64
	f := setUp(t, beforeCalls(func(request any) {
		if _, ok := request.(*pb.JoinBusRequest); ok {
			joins.Add(1)
		}
	}))
	b := f.openBus("sender")
	f.equal(joins.Load(), int64(0))
	f.equal(countFailures(200, func(int) error { return b.SubmitTask(f.ctx, "mail", "a") }), 0)
	f.equal(joins.Load(), int64(1))
}
