package bus

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"slices"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"
)

const (
	// The first try of a call is short, so that a node that hangs doesn't use up a claim. Later ones allow for a slow
	// node.
	firstTryTimeout = 4 * time.Second
	tryTimeout      = 10 * time.Second
	retryPause      = 200 * time.Millisecond
	// waitingMax calls of ExecuteSaga wait at the broker. Further ones take turns, so that they don't crowd out the
	// workers.
	waitingMax = 100
	endWait    = 2 * time.Second
)

// Step is one step of a saga.
type Step struct {
	Action string // The name of its action handler.
	Undo   string // The name of its compensate handler. Empty: there is nothing to undo.
	// Attempts is how often the action is tried, and after how many failures of the compensation the saga is stuck. The
	// default is 3. Unless the handler has a [Backoff] or [Pauses], the pause doubles from 0.1 s, and an action's last
	// attempt starts at least 4 s after its first failure. In a saga with a deadline, that late attempt is
	// a further one.
	Attempts uint32
	// Timeout limits an attempt, 1 ms to 12 h. If a worker dies during one, the saga waits this long. The default is
	// 30 s.
	Timeout time.Duration
}

// Saga is the definition of a saga, from [Bus.CreateSaga].
type Saga struct {
	name     string
	steps    []*pb.SagaStep
	deadline *durationpb.Duration
}

// CreateSaga defines a saga. If a step fails for good, it and the earlier steps are compensated in reverse order.
func (b *Bus) CreateSaga(name string, steps ...Step) (Saga, error) {
	saga, err := Saga{name: name}, checkName(name)
	if len(steps) < 1 || len(steps) > 100 {
		return Saga{}, failure(quorate.ErrInvalidSetting, "saga %q has %d steps; it needs 1 to 100", name, len(steps))
	}
	for i, step := range steps {
		err = cmp.Or(err, checkName(step.Action), checkName(cmp.Or(step.Undo, step.Action)))
		wire := &pb.SagaStep{Action: step.Action, Compensation: step.Undo, Attempts: step.Attempts}
		if step.Timeout != 0 {
			wire.Timeout = durationpb.New(step.Timeout)
		}
		saga.steps = append(saga.steps, wire)
		if step.Undo == "" && i < len(steps)-1 {
			b.log.Warn("quorate: a step has no compensation, so nothing undoes it", "saga", name, "action", step.Action)
		}
	}
	if err != nil {
		return Saga{}, err
	}
	return saga, nil
}

// WithDeadline returns the saga with a deadline. Once this time has passed since its start, no attempt of an action
// begins, and the saga is compensated.
func (s Saga) WithDeadline(after time.Duration) Saga {
	s.deadline = durationpb.New(after)
	return s
}

// The statuses of a saga. Completed and Compensated are final.
const (
	Running      = pb.SagaStatus_SAGA_STATUS_RUNNING
	Compensating = pb.SagaStatus_SAGA_STATUS_COMPENSATING
	Completed    = pb.SagaStatus_SAGA_STATUS_COMPLETED
	Compensated  = pb.SagaStatus_SAGA_STATUS_COMPENSATED
)

// SagaState is a saga at one moment. It has the fields of [pb.Saga], such as Status, Next, Stuck and Failure.
type SagaState struct{ *pb.Saga }

// IsOver reports whether the saga is completed or compensated.
func (s SagaState) IsOver() bool { return s.GetStatus() == Completed || s.GetStatus() == Compensated }

// Result decodes an action's result into the value that out points to.
func (s SagaState) Result(action string, out any) error { return result(s.GetResults(), action, out) }

func result(results map[string]string, action string, out any) error {
	text, ok := results[action]
	if !ok {
		return failure(quorate.ErrInvalidJSON, "the action %q has no result", action)
	}
	if err := json.Unmarshal([]byte(text), out); err != nil {
		return failure(quorate.ErrInvalidJSON, "the result of %q can't be decoded as %T: %v", action, out, err)
	}
	return nil
}

// StartSaga starts a saga with an input, unless one with this id exists. It continues even if this program stops.
func (b *Bus) StartSaga(ctx context.Context, saga Saga, id string, input any) (err error) {
	ctx, endSpan := b.client.StartSpan(ctx, quorate.Span{Operation: "send", Destination: b.name + ".sagas"})
	defer func() { endSpan(err) }()
	message, err := quorate.JSON(input)
	if err != nil {
		return err
	}
	if _, err := b.joinAsSender(ctx, pb.BusUse_BUS_USE_START_SAGAS, ""); err != nil {
		return err
	}
	trace := b.client.TraceOf(ctx)
	request := &pb.StartSagaRequest{
		Bus: b.name, Id: id, Name: saga.name, Steps: saga.steps, Input: string(message.Data), Deadline: saga.deadline,
		Traceparent: trace["traceparent"], Tracestate: trace["tracestate"],
	}
	start := func(ctx context.Context) error { return errorOf(b.sagas.StartSaga(ctx, request)) }
	if err = b.change(ctx, start); !isDeleted(err) {
		return err
	}
	b.joins.clear()
	if _, err := b.joinAsSender(ctx, pb.BusUse_BUS_USE_START_SAGAS, ""); err != nil {
		return err
	}
	return b.change(ctx, start)
}

// ExecuteSaga starts a saga like [Bus.StartSaga], and returns its final state. If ctx ends first, the saga continues.
func (b *Bus) ExecuteSaga(ctx context.Context, saga Saga, id string, input any) (SagaState, error) {
	if err := b.StartSaga(ctx, saga, id, input); err != nil {
		return SagaState{}, err
	}
	request := &pb.GetSagaRequest{Bus: b.name, Id: id, Wait: durationpb.New(endWait)}
	for {
		select {
		case b.waiting <- struct{}{}:
		case <-ctx.Done():
			return b.GetSaga(ctx, id) // It returns the error of the context.
		}
		response, err := b.sagas.GetSaga(ctx, request)
		<-b.waiting
		state := SagaState{response.GetSaga()}
		if state.IsOver() || err != nil && (ctx.Err() != nil || !isTemporary(err)) {
			return state, err
		}
		if err != nil {
			b.log.Warn("quorate: waiting for the cluster", "saga", id, "error", err)
			sleep(ctx, retryPause)
		}
	}
}

// GetSaga returns the current state of a saga. [quorate.ErrSagaNotFound]: it was never started, or it was deleted.
func (b *Bus) GetSaga(ctx context.Context, id string) (SagaState, error) {
	response, err := b.sagas.GetSaga(ctx, &pb.GetSagaRequest{Bus: b.name, Id: id})
	return SagaState{response.GetSaga()}, err
}

// SagaQuery selects sagas for [Bus.ListSagas]. The zero value selects all.
type SagaQuery struct {
	ChangedSince      time.Time
	Unfinished, Stuck bool
}

// ListSagas returns sagas without their inputs and results, sorted by id.
func (b *Bus) ListSagas(ctx context.Context, query SagaQuery) ([]SagaState, error) {
	request := &pb.ListSagasRequest{Bus: b.name, Unfinished: query.Unfinished, Stuck: query.Stuck, PageSize: 1000}
	if !query.ChangedSince.IsZero() {
		request.ChangedSince = timestamppb.New(query.ChangedSince)
	}
	var sagas []SagaState
	for isFirst := true; isFirst || request.PageToken != ""; isFirst = false {
		page, err := b.sagas.ListSagas(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, saga := range page.Sagas {
			sagas = append(sagas, SagaState{saga})
		}
		for _, warning := range page.Warnings {
			b.log.Warn("quorate: listing sagas", "warning", warning)
		}
		request.PageToken = page.NextPageToken
	}
	// A saga that has changed meanwhile is listed again. Its last entry counts.
	slices.Reverse(sagas)
	slices.SortStableFunc(sagas, func(a, b SagaState) int { return cmp.Compare(a.Id, b.Id) })
	return slices.CompactFunc(sagas, func(a, b SagaState) bool { return a.Id == b.Id }), nil
}

// RetrySaga retries the step at which the saga was seen, without the pause that follows a failure.
// [quorate.ErrSagaConflict]: the saga has moved on. [quorate.ErrSagaBusy]: an attempt is running.
func (b *Bus) RetrySaga(ctx context.Context, seen SagaState, reason string) (state SagaState, err error) {
	position := seen.GetPosition()
	request := &pb.RetrySagaRequest{
		Bus: b.name, Id: seen.GetId(), Reason: reason, Step: seen.GetNext(), Position: &position,
	}
	err = b.change(ctx, func(ctx context.Context) error {
		response, err := b.sagas.RetrySaga(ctx, request)
		state = SagaState{response.GetSaga()}
		return err
	})
	return state, err
}

// SkipSagaStep skips the compensation at which the saga was seen. It fails like [Bus.RetrySaga].
func (b *Bus) SkipSagaStep(ctx context.Context, seen SagaState, reason string) (state SagaState, err error) {
	position := seen.GetPosition()
	request := &pb.SkipSagaStepRequest{
		Bus: b.name, Id: seen.GetId(), Reason: reason, Step: seen.GetNext(), Position: &position,
	}
	err = b.change(ctx, func(ctx context.Context) error {
		response, err := b.sagas.SkipSagaStep(ctx, request)
		state = SagaState{response.GetSaga()}
		return err
	})
	return state, err
}

// change is repeat with the client's request timeout, unless the context has a deadline.
func (b *Bus) change(ctx context.Context, call func(context.Context) error) error {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, b.client.RequestTimeout())
		defer cancel()
	}
	return b.repeat(ctx, call)
}

// repeat makes an idempotent call until it is answered or ctx ends.
func (b *Bus) repeat(ctx context.Context, call func(context.Context) error) error {
	executed, quietSince := false, time.Now()
	for timeout := firstTryTimeout; ; timeout = tryTimeout {
		try, cancel := context.WithTimeout(ctx, timeout)
		err := call(try)
		cancel()
		cause, ok := errors.AsType[*quorate.Error](err)
		if !ok {
			return err
		}
		executed = executed || cause.Executed == quorate.MaybeExecuted
		if !isTemporary(err) || !sleep(ctx, retryPause) {
			if executed {
				cause.Executed = quorate.MaybeExecuted
			}
			return err
		}
		if time.Since(quietSince) >= tryTimeout {
			quietSince = time.Now()
			b.log.Warn("quorate: repeating a call for a saga", "error", err)
		}
	}
}

func isTemporary(err error) bool {
	cause, ok := errors.AsType[*quorate.Error](err)
	return ok && (cause.Retryable() || errors.Is(err, context.DeadlineExceeded))
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func errorOf[T any](_ T, err error) error { return err }
