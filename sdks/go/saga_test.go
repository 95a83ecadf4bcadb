package quorate_test

import (
	"context"
	"errors"
	"runtime"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

func TestSagaSurvivesEveryKindOfFailedAttempt(t *testing.T) {
	f := setUp(t)
	b := f.openBus("orders")
	fourFailures := func(ctx context.Context, n uint64, call bus.SagaCall) (any, error) {
		switch call.Attempt {
		case 1:
			<-ctx.Done()
			return nil, ctx.Err()
		case 2:
			panic("out of stock")
		case 3:
			runtime.Goexit()
		case 4:
			return strings.Repeat("x", 8<<20), nil
		}
		return n, nil
	}
	f.ok(bus.RegisterActionHandlerWith(b, "reserve", fourFailures, bus.Pauses(10*time.Millisecond)))
	f.ok(bus.RegisterActionHandler(b, "ship", func(_ context.Context, _ any, call bus.SagaCall) (n uint64, err error) {
		err = call.Result("reserve", &n)
		return n, err
	}))
	f.ok(b.Start(f.ctx))
	reserve := bus.Step{Action: "reserve", Undo: "release", Attempts: 5, Timeout: time.Second}
	saga := must(b.CreateSaga("order", reserve, bus.Step{Action: "ship"}))

	ended := must(b.ExecuteSaga(f.ctx, saga, "o/1", uint64(1<<63+1)))
	var shipped uint64
	f.ok(ended.Result("ship", &shipped))
	f.equal([]any{ended.Status, shipped}, []any{bus.Completed, uint64(1<<63 + 1)})
	f.equal(ended.Failures["do:reserve"], uint32(4))
	if states := dataOf(f.read(f.name + ".sagas")); strings.Contains(states, "no outcome") {
		t.Fatalf("an attempt wasn't reported: %s", states)
	}
	f.fails(ended.Result("other", &shipped), quorate.ErrInvalidJSON)
	f.fails(b.StartSaga(f.ctx, saga, "", nil), quorate.ErrInvalidArgument)
	f.fails(errorOf(b.CreateSaga("order")), quorate.ErrInvalidSetting)
	f.fails(errorOf(b.GetSaga(f.ctx, "other")), quorate.ErrSagaNotFound)
}

func TestSagaIsRetriedAndSkippedByAnOperator(t *testing.T) {
	f := setUp(t)
	b, down := f.openBus("orders"), errors.New("bank down")
	charge := func(context.Context, any, bus.SagaCall) (any, error) { return nil, down }
	f.ok(bus.RegisterActionHandler(b, "charge", charge))
	f.ok(bus.RegisterCompensateHandler(b, "refund", func(context.Context, any, bus.SagaCall) error { return down }))
	f.ok(b.Start(f.ctx))
	saga := must(b.CreateSaga("order", bus.Step{Action: "charge", Undo: "refund", Attempts: 1}))
	f.ok(b.StartSaga(f.ctx, saga, "o", nil))
	late := must(b.CreateSaga("order", bus.Step{Action: "nobody"})).WithDeadline(time.Millisecond)
	f.equal(must(b.ExecuteSaga(f.ctx, late, "late", nil)).Failure.Error, "the saga's deadline has passed")

	var stuck []bus.SagaState
	f.eventually("the saga is stuck", func() bool {
		stuck = must(b.ListSagas(f.ctx, bus.SagaQuery{Stuck: true}))
		return len(stuck) == 1
	})
	f.equal(must(b.RetrySaga(f.ctx, stuck[0], "the bank is back")).LastError, "bank down")
	f.equal(must(b.SkipSagaStep(f.ctx, stuck[0], "refunded by hand")).Status, bus.Compensated)
	f.fails(errorOf(b.RetrySaga(f.ctx, stuck[0], "again")), quorate.ErrSagaConflict)
	f.equal(len(must(b.ListSagas(f.ctx, bus.SagaQuery{}))), 2)
}
