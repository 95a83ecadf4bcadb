package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func double(_ context.Context, n int) (int, error) { return 2 * n, nil }

func TestAnyProcessGetsTheResultOfATask(t *testing.T) {
	ids := make(chan string, 10)
	f := setUp(t, beforeCalls(func(request any) {
		if publish, ok := request.(*pb.PublishRequest); ok {
			ids <- publish.Messages[0].GetDeduplicationId()
		}
	}))
	worker, sender := f.openBus("worker"), f.openBus("sender")
	f.ok(bus.NewTask[int, int](worker, "double").Handle(double))
	f.ok(worker.Start(f.ctx))

	task, once := bus.NewTask[int, int](sender, "double"), bus.WithDeduplicationID("17")
	first, again := must(task.Submit(f.ctx, 21, once)), must(task.Submit(f.ctx, 22, once))
	f.equal([]any{first.Duplicate, again.Duplicate, again.ID}, []any{false, true, first.ID})
	f.equal(next(f, ids), "8943c6098fffc4114ca4921d1117b6382ccc6f5c2a5c128c6c0466c26af81a08")
	f.equal(must(bus.NewTask[int, int](sender, "other").Submit(f.ctx, 21, once)).Duplicate, false)
	f.equal([]int{must(first.Result(f.ctx)), must(task.Result(f.ctx, first.ID))}, []int{42, 42})
	f.fails(errorOf(bus.NewTask[int, string](sender, "double").Result(f.ctx, first.ID)), quorate.ErrInvalidJSON)
}

func TestATaskWithoutAResultStoresNothing(t *testing.T) {
	f := setUp(t)
	b := f.openBus("worker")
	task := bus.NewTask[string, bus.NoResult](b, "mail")
	f.ok(task.Handle(func(context.Context, string) (bus.NoResult, error) { return bus.NoResult{}, nil }))
	f.ok(b.Start(f.ctx))
	submitted := must(task.Submit(f.ctx, "ann"))
	must(submitted.Result(f.ctx))
	f.fails(errorOf(bus.NewTask[string, int](b, "mail").Result(f.ctx, submitted.ID)), quorate.ErrResultNotFound)
	f.fails(errorOf(f.client.Topic(f.ctx, f.name+".results")), quorate.ErrTopicNotFound)
}

func TestAskingForTheResultOfAFailedTaskGivesTheCause(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option())
	b := f.openBus("worker", bus.WithBackoff(time.Hour, time.Hour))
	task := bus.NewTask[string, any](b, "charge")
	f.ok(task.Handle(func(ctx context.Context, how string) (any, error) {
		switch how {
		case "large":
			return strings.Repeat("x", 2<<20), nil
		case "no JSON":
			return func() {}, nil
		}
		return nil, quorate.RetryAfter(0, fmt.Errorf("%d left", bus.DeliveryOf(ctx).AttemptsLeft))
	}, bus.Attempts(2)))
	f.ok(b.Start(f.ctx))
	failureOf := func(submitted bus.Submission[any]) *bus.TaskError {
		err := errorOf(submitted.Result(f.ctx))
		f.fails(err, quorate.ErrTaskFailed)
		failure, _ := errors.AsType[*bus.TaskError](err)
		return failure
	}

	failing := must(task.Submit(f.ctx, "fail"))
	f.equal(*failureOf(failing), bus.TaskError{ID: failing.ID, State: quorate.StateDead, Cause: "0 left"})
	about := fmt.Sprintf("handler=charge subscription=%s.task.charge message_id=%s", f.name, failing.ID)
	log.await(f, `WARN msg="quorate: an attempt failed" `+about+` attempt=1 error="1 left"`)
	log.await(f, `ERROR msg="quorate: an attempt failed for good" `+about+` attempt=2 error="0 left"`)
	for how, want := range map[string]string{"large": "too large", "no JSON": "can't be encoded"} {
		f.equal(strings.Contains(failureOf(must(task.Submit(f.ctx, how))).Cause, want), true)
	}

	delayed := must(task.Submit(f.ctx, "later", bus.WithDelay(time.Hour)))
	must(b.CancelTask(f.ctx, delayed.ID))
	f.equal(failureOf(delayed).State, quorate.StateCancelled)
}

func TestAResultReplacesOnlyOneThatIsOlderThanItsTask(t *testing.T) {
	for name, age := range map[string]time.Duration{"an earlier attempt": 0, "an earlier task": time.Hour} {
		t.Run(name, func(t *testing.T) {
			f := setUp(t, afterCalls(func(_ context.Context, response any) {
				if got, ok := response.(*pb.GetValueResponse); ok && got.Entry != nil {
					got.Entry.UpdateTime.Seconds -= int64(age.Seconds())
				}
			}))
			b := f.openBus("worker")
			task := bus.NewTask[int, int](b, "double")
			f.ok(task.Handle(func(ctx context.Context, n int) (int, error) {
				return 2 * n, errorOf(f.client.Store(f.name+".results").Put(ctx, bus.DeliveryOf(ctx).ID, []byte("7")))
			}))
			f.ok(b.Start(f.ctx))
			f.equal(must(must(task.Submit(f.ctx, 21)).Result(f.ctx)), map[bool]int{true: 7, false: 42}[age == 0])
		})
	}
}

func TestMiddlewareWrapsEveryHandlerAndSeesTheSendersAttributes(t *testing.T) {
	type trail struct{}
	f := setUp(t)
	b, calls := f.openBus("worker"), make(chan string, 10)
	b.Use(func(ctx context.Context, _ bus.Call, proceed func(context.Context) error) error {
		return proceed(context.WithValue(ctx, trail{}, "outer"))
	})
	b.Use(func(ctx context.Context, call bus.Call, proceed func(context.Context) error) error {
		calls <- fmt.Sprintf("%s %s %s %v", ctx.Value(trail{}), call.Kind, call.Name, call.Attributes)
		return proceed(ctx)
	})
	task := bus.NewTask[int, int](b, "double")
	f.ok(task.Handle(double))
	f.ok(bus.RegisterRequestHandler(b, "price", double))
	f.ok(bus.RegisterEventHandler(b, "paid", into(make(chan string, 10))))
	f.ok(bus.RegisterActionHandler(b, "ship", func(context.Context, any, bus.SagaCall) (any, error) {
		return nil, bus.Permanent(errors.New("no stock"))
	}))
	f.ok(bus.RegisterCompensateHandler(b, "unship", func(context.Context, any, bus.SagaCall) error { return nil }))
	f.ok(b.Start(f.ctx))

	tenant := map[string]string{"tenant": "eu"}
	f.equal(must(must(task.Submit(f.ctx, 1, bus.WithAttributes(tenant))).Result(f.ctx)), 2)
	f.equal(next(f, calls), "outer task double map[tenant:eu]")
	f.ok(b.PublishEventWith(f.ctx, "paid", "a", bus.EventOptions{Attributes: tenant}))
	f.equal(next(f, calls), "outer event paid map[tenant:eu]")
	f.ok(b.SendRequest(f.ctx, "price", 1, nil))
	f.equal(next(f, calls), "outer request price map[]")
	f.ok(b.StartSaga(f.ctx, must(b.CreateSaga("order", bus.Step{Action: "ship", Undo: "unship"})), "o", nil))
	f.equal(next(f, calls)+", "+next(f, calls), "outer action ship map[], outer compensation unship map[]")
	for _, key := range []string{"task", "event", "quorate.planned_time"} {
		f.fails(errorOf(task.Submit(f.ctx, 1, bus.WithAttributes(map[string]string{key: "a"}))),
			quorate.ErrInvalidAttribute)
	}
}

func TestTheSpansOfATaskAreNamedAfterIt(t *testing.T) {
	spans := make(chan quorate.Span, 10)
	f := setUp(t, quorate.WithSpans(func(ctx context.Context, span quorate.Span) (context.Context, func(error)) {
		spans <- span
		return ctx, func(error) {}
	}))
	b := f.openBus("worker")
	f.ok(bus.RegisterTaskHandler(b, "mail", into(make(chan string, 10))))
	f.ok(b.Start(f.ctx))
	id := must(b.Submit(f.ctx, "mail", "ann"))
	send, process := next(f, spans), next(f, spans)
	f.equal([]string{send.Name(), process.Name()}, []string{"send mail", "process mail"})
	f.equal(send.Attributes()["messaging.message.id"], id)
	f.equal(process.Attributes(), map[string]any{
		"messaging.system": "quorate", "messaging.operation.type": "process", "messaging.operation.name": "process",
		"messaging.destination.name": f.name + ".tasks", "messaging.message.id": id,
		"messaging.destination.subscription.name": f.name + ".task.mail", "messaging.quorate.delivery_attempt": 1,
	})
}
