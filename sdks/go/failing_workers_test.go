package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

// startWorker starts a program with a client of its own. It runs work for the action "charge" and the request "price".
func (f *fixture) startWorker(name string, work func() error) {
	var quiet logRecorder
	client := cluster.Connect(f.T, quorate.WithConsumerName(name), quiet.option())
	b := must(bus.Open(f.ctx, client, f.name, "worker"))
	charge := func(context.Context, any, bus.SagaCall) (string, error) { return name, work() }
	f.ok(bus.RegisterActionHandler(b, "charge", charge))
	f.ok(bus.RegisterRequestHandler(b, "price", func(context.Context, any) (string, error) { return name, work() }))
	f.ok(b.Start(f.ctx))
	// Each Close waits for a poll, so all begin together.
	closing := make(chan error, 1)
	context.AfterFunc(f.Context(), func() { closing <- b.Close() })
	f.Cleanup(func() { f.ok(<-closing) })
}

// countFailures makes this many calls, eight at a time.
func countFailures(calls int, call func(number int) error) int {
	var started, failures atomic.Int64
	var callers sync.WaitGroup
	for range 8 {
		callers.Go(func() {
			for number := int(started.Add(1)); number <= calls; number = int(started.Add(1)) {
				if call(number) != nil {
					failures.Add(1)
				}
			}
		})
	}
	callers.Wait()
	return int(failures.Load())
}

func TestABrokenAndASlowWorkerOfFourDoLittleHarm(t *testing.T) {
	const sagas, requests = 100, 400
	f := setUp(t)
	b := f.openBus("sender")
	var brokenCalls atomic.Int64
	f.startWorker("broken", func() error {
		brokenCalls.Add(1)
		return errors.New("no database")
	})
	for name, takes := range map[string]time.Duration{"slow": 200, "good-1": 5, "good-2": 5} {
		f.startWorker(name, func() error {
			time.Sleep(takes * time.Millisecond)
			return nil
		})
	}

	saga := must(b.CreateSaga("order", bus.Step{Action: "charge"}))
	start := func(number int) error { return b.StartSaga(f.ctx, saga, fmt.Sprint(number), nil) }
	f.equal(countFailures(sagas, start), 0)
	for number := 1; number <= sagas; number++ {
		f.equal(must(b.ExecuteSaga(f.ctx, saga, fmt.Sprint(number), nil)).Status, bus.Completed)
	}
	f.equal(brokenCalls.Load() > 0, true)
	consumers := must(f.client.Subscription(f.ctx, f.name+".do.charge")).PartitionStatus[0].Consumers
	f.equal(strings.Contains(fmt.Sprint(consumers), `"broken"`), true)

	failures := countFailures(requests, func(int) error { return b.SendRequest(f.ctx, "price", nil, nil) })
	if failures == 0 || failures >= requests/20 {
		t.Fatalf("%d of %d requests failed; want some, and under 5 %%", failures, requests)
	}
}

func TestARequestIsRetriedElsewhereOnlyIfItAsks(t *testing.T) {
	f := setUp(t)
	b := f.openBus("sender")
	var calls atomic.Int64
	for _, name := range []string{"first", "second"} {
		f.startWorker(name, func() error {
			if calls.Add(1) == 1 {
				return errors.New(name)
			}
			return nil
		})
	}
	failure := f.fails(b.SendRequest(f.ctx, "price", nil, nil), quorate.ErrRequestFailed)
	f.equal(calls.Swap(0), int64(1))
	f.equal(failure.Metadata["replier"] != "" && strings.Contains(failure.Message, failure.Metadata["replier"]), true)

	f.ok(b.SendRequestWithRetry(f.ctx, "price", nil, nil))
	f.equal(calls.Swap(0), int64(2))
	must(f.client.RequestWithRetry(f.ctx, f.name+".price", quorate.Payload{Data: []byte("null")}))
	f.equal(calls.Load(), int64(2))
}

func TestARetryPolicySetsThePausesOfAStep(t *testing.T) {
	const pause = 700 * time.Millisecond
	f := setUp(t)
	down, times := errors.New("bank down"), make(chan time.Time, 10)
	charge := func(context.Context, any, bus.SagaCall) (any, error) {
		times <- time.Now()
		return nil, down
	}
	refund := func(_ context.Context, _ any, call bus.SagaCall) error {
		if times <- time.Now(); call.Attempt == 1 {
			return down
		}
		return nil
	}
	// A policy that a subscription has from its creation has no effect until an update.
	sender := f.openBus("sender")
	inert := must(f.client.CreateSubscription(f.ctx, f.name+".do.charge", f.name+".sagas",
		quorate.WithFilter(`attributes.next == "do:charge"`), quorate.WithPauses(pause, time.Millisecond)))
	f.equal(inert.RetriesSteps, false)
	b := f.openBus("orders")
	f.ok(bus.RegisterActionHandlerWith(b, "charge", charge, bus.Pauses(pause, time.Millisecond)))
	f.ok(bus.RegisterCompensateHandlerWith(b, "refund", refund, bus.Backoff(2*pause, 2*pause)))
	f.ok(b.Start(f.ctx))
	for _, step := range []string{".do.charge", ".undo.refund"} {
		f.equal(must(f.client.Subscription(f.ctx, f.name+step)).RetriesSteps, true)
	}

	saga := must(sender.CreateSaga("order", bus.Step{Action: "charge", Undo: "refund"}))
	f.equal(must(sender.ExecuteSaga(f.ctx, saga, "o", nil)).Status, bus.Compensated)
	f.equal(len(times), 5)
	// The default pause after a first failure is 0.1 s.
	first, second, _, firstUndo, secondUndo := <-times, <-times, <-times, <-times, <-times
	if second.Sub(first) < pause-10*time.Millisecond || secondUndo.Sub(firstUndo) < pause {
		t.Fatalf("the pauses were %s and %s", second.Sub(first), secondUndo.Sub(firstUndo))
	}
}

func TestARetryPolicyOfAHandlerIsChecked(t *testing.T) {
	f := setUp(t)
	b := f.openBus("orders")
	refund := func(context.Context, any, bus.SagaCall) error { return nil }
	for _, invalid := range []bus.HandlerOption{
		bus.Pauses(), bus.Pauses(-1), bus.Pauses(make([]time.Duration, 33)...), bus.Backoff(2, 1), bus.Attempts(2),
	} {
		f.fails(bus.RegisterCompensateHandlerWith(b, "refund", refund, invalid), quorate.ErrInvalidSetting)
	}
	f.ok(bus.RegisterCompensateHandlerWith(b, "refund", refund, bus.Pauses(make([]time.Duration, 32)...)))
	price := func(context.Context, any) (any, error) { return nil, nil }
	f.fails(bus.RegisterRequestHandlerWith(b, "price", price, bus.Pauses(time.Second)), quorate.ErrInvalidSetting)
}
