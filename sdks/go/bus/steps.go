package bus

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"runtime/debug"
	"strings"
	"sync"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
	"google.golang.org/protobuf/types/known/durationpb"
)

const (
	// pollWait is short, because Close waits for the poll: a token that is lost delays its saga.
	pollWait      = time.Second
	tokensMax     = 100
	errorBytesMax = 512
	// resultBytesMax is more than a state can hold. A much larger report wouldn't reach the saga at all.
	resultBytesMax = 1 << 20
	// cancelGrace is how long a handler may outlive its context without a warning.
	cancelGrace = time.Second
	// slowClaimPause delays the next poll after a slow claim. Polling at once would add to the load that caused it.
	slowClaimPause = 2 * time.Second
)

// SagaCall describes one attempt of an action or compensation.
type SagaCall struct {
	SagaID  string
	Key     string // An idempotency key: every attempt of this step of this saga has the same one.
	Attempt int    // 1 for the first attempt.
	results map[string]string
}

// Result decodes an earlier action's result into the value that out points to.
func (c SagaCall) Result(action string, out any) error { return result(c.results, action, out) }

// stepHandler takes a saga's input and returns a result, both as JSON.
type stepHandler func(ctx context.Context, input string, call SagaCall) (string, error)

// Permanent wraps a handler's error that a retry can't fix. After an action, the saga compensates at once. A task or an
// event becomes a dead letter, as with [quorate.DeadLetter]. A compensation is retried after any error.
func Permanent(err error) error { return &permanent{quorate.DeadLetter(err)} }

type permanent struct{ error }

func (p *permanent) Unwrap() error { return p.error }

// RegisterActionHandler registers the handler of an action of sagas. It gets the saga's input, and later steps get its
// result. It may be called more than once for a step, with the same [SagaCall.Key]. It must return once its context
// ends, which is at the step's timeout; otherwise it may overlap with the next attempt or the compensation.
// After an error from [Permanent], the saga compensates without further attempts.
func RegisterActionHandler[In, Out any](
	b *Bus, name string, handle func(context.Context, In, SagaCall) (Out, error),
) error {
	return RegisterActionHandlerWith(b, name, handle)
}

// RegisterActionHandlerWith is [RegisterActionHandler] with options.
func RegisterActionHandlerWith[In, Out any](
	b *Bus, name string, handle func(context.Context, In, SagaCall) (Out, error), options ...HandlerOption,
) error {
	step := func(ctx context.Context, input string, call SagaCall) (string, error) {
		in, err := decodeInput[In](input)
		if err != nil {
			return "", err
		}
		var out Out
		err = b.invoke(ctx, Call{string(action), name, nil, call.Attempt}, func(ctx context.Context) (err error) {
			out, err = handle(ctx, in, call)
			return err
		})
		if err != nil {
			return "", err
		}
		message, err := quorate.JSON(out)
		return string(message.Data), err
	}
	return b.register(&handler{kind: action, name: name, step: step}, options)
}

// RegisterCompensateHandler registers the handler that undoes an action, like [RegisterActionHandler]. It is called
// until it succeeds, and also if there is nothing to undo: a failed action may have had no effect.
func RegisterCompensateHandler[In any](b *Bus, name string, handle func(context.Context, In, SagaCall) error) error {
	return RegisterCompensateHandlerWith(b, name, handle)
}

// RegisterCompensateHandlerWith is [RegisterCompensateHandler] with options.
func RegisterCompensateHandlerWith[In any](
	b *Bus, name string, handle func(context.Context, In, SagaCall) error, options ...HandlerOption,
) error {
	step := func(ctx context.Context, input string, call SagaCall) (string, error) {
		in, err := decodeInput[In](input)
		if err != nil {
			return "", err
		}
		undo := func(ctx context.Context) error { return handle(ctx, in, call) }
		return "", b.invoke(ctx, Call{string(compensation), name, nil, call.Attempt}, undo)
	}
	return b.register(&handler{kind: compensation, name: name, step: step}, options)
}

func decodeInput[In any](input string) (in In, err error) {
	if err := json.Unmarshal([]byte(input), &in); err != nil {
		return in, fmt.Errorf("the saga's input can't be decoded as %T: %w", in, err)
	}
	return in, nil
}

// takeSteps runs attempts of a handler until ctx ends, and then waits for the running ones.
func (b *Bus) takeSteps(ctx context.Context, h *handler, ready func()) error {
	if _, err := b.joinAsHandler(ctx, h); errors.Is(err, quorate.ErrCanceled) {
		return nil
	} else if err != nil {
		return err
	}
	ready()
	// Calls and handlers outlive ctx by the shutdown timeout.
	working, abandon := context.WithCancel(context.WithoutCancel(ctx))
	defer abandon()
	defer context.AfterFunc(ctx, func() {
		sleep(working, b.shutdownTimeout)
		abandon()
	})()
	var running sync.WaitGroup
	slots := make(chan struct{}, *h.concurrency)
	for awaitSlot(ctx, slots) {
		if h.hadSlowClaim.Swap(false) && !sleep(ctx, slowClaimPause) {
			break
		}
		tokens, err := b.poll(working, h, min(cap(slots)-len(slots), tokensMax))
		if errors.Is(err, quorate.ErrClientClosed) {
			return err
		} else if err != nil && ctx.Err() == nil {
			b.log.Warn("quorate: a handler gets no steps", string(h.kind), h.name, "error", err)
			if isDeleted(err) {
				if _, err := b.joinAsHandler(ctx, h); err != nil && ctx.Err() == nil {
					b.log.Warn("quorate: a handler can't be set up again", string(h.kind), h.name, "error", err)
				}
			}
			sleep(ctx, time.Second)
		}
		for _, token := range tokens {
			slots <- struct{}{}
			running.Go(func() {
				defer func() { <-slots }()
				b.attempt(working, h, token, ctx.Err() != nil)
			})
		}
	}
	finished := make(chan struct{})
	go func() {
		running.Wait()
		close(finished)
	}()
	select {
	case <-finished:
	case <-working.Done():
	}
	if len(slots) > 0 {
		return failure(quorate.ErrDeadlineExceeded, "attempts of %q were still pending %s after the shutdown", h.name,
			b.shutdownTimeout)
	}
	return nil
}

// stepVerb begins the name of the handler's step.
func (h *handler) stepVerb() string {
	if h.kind == compensation {
		return "undo"
	}
	return "do"
}

// awaitSlot waits until a slot is free, and leaves it free. It returns false if ctx has ended.
func awaitSlot(ctx context.Context, slots chan struct{}) bool {
	select {
	case slots <- struct{}{}:
		<-slots
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

func (b *Bus) poll(ctx context.Context, h *handler, most int) ([]string, error) {
	ctx, cancel := context.WithTimeout(ctx, tryTimeout)
	defer cancel()
	response, err := b.sagas.PollSagaSteps(ctx, &pb.PollSagaStepsRequest{
		Bus: b.name, Step: h.stepVerb() + ":" + h.name, MaxTokens: uint32(most), Wait: durationpb.New(pollWait),
		ConsumerName: b.client.ConsumerName(),
	})
	return response.GetTokens(), err
}

// take claims an attempt, also through an outage: a claim whose response is lost would count as a failed attempt. It
// returns nil if there is nothing to do. sent is a time before the answered request was sent.
func (b *Bus) take(ctx context.Context, token string) (attempt *pb.SagaAttempt, sent time.Time) {
	err := b.repeat(ctx, func(ctx context.Context) error {
		sent = time.Now()
		response, err := b.sagas.TakeSagaStep(ctx, &pb.TakeSagaStepRequest{Bus: b.name, Token: token})
		attempt = response.GetAttempt()
		return err
	})
	if err != nil {
		b.log.Warn("quorate: a saga's step can't be taken", "token", token, "error", err)
	}
	return attempt, sent
}

// attempt takes a step, calls the handler, and reports the outcome. If isStopping, it returns the step untouched.
func (b *Bus) attempt(ctx context.Context, h *handler, token string, isStopping bool) {
	attempt, sent := b.take(ctx, token)
	if attempt == nil {
		return
	}
	report := &pb.ReportSagaStepRequest{Bus: b.name, Token: token}
	timeout := attempt.Timeout.AsDuration()
	limit := min(timeout, attempt.Lease.AsDuration()-time.Since(sent))
	if isStopping || limit < timeout/2 {
		if !isStopping {
			b.log.Warn("quorate: a saga's step is returned, because taking it used up its lease; raise its timeout",
				"key", attempt.Key, "took", time.Since(sent), "timeout", timeout)
			h.hadSlowClaim.Store(true)
		}
		report.Outcome = &pb.ReportSagaStepRequest_Untouched{Untouched: true}
		b.report(ctx, attempt.Key, report)
		return
	}
	if h.timeout != nil {
		limit = min(limit, *h.timeout)
	}
	trace := map[string]string{"traceparent": attempt.Traceparent, "tracestate": attempt.Tracestate}
	span := quorate.Span{Operation: "process", Destination: b.name + "." + h.name, Attempt: int(attempt.Attempt)}
	traced, endSpan := b.client.StartSpan(b.client.WithTrace(ctx, trace), span)
	report.Outcome = failed(errors.New("the handler exited its goroutine"))
	defer func() {
		if cause := recover(); cause != nil {
			b.log.Error("quorate: handler panicked", "name", h.name, "panic", cause, "stack", string(debug.Stack()))
			report.Outcome = failed(fmt.Errorf("the handler panicked: %v", cause))
		}
		var err error
		if outcome, ok := report.Outcome.(*pb.ReportSagaStepRequest_Error); ok {
			err = errors.New(outcome.Error)
			b.log.Warn("quorate: an attempt failed", "handler", h.name, "key", attempt.Key, "attempt", attempt.Attempt,
				"error", err)
		}
		endSpan(err)
		b.report(ctx, attempt.Key, report)
	}()
	defer time.AfterFunc(limit+cancelGrace, func() {
		b.log.Warn("quorate: a handler ignores its canceled context", "key", attempt.Key)
	}).Stop()
	handling, cancel := context.WithTimeout(traced, limit)
	defer cancel()
	call := SagaCall{attempt.SagaId, attempt.Key, int(attempt.Attempt), attempt.Results}
	if result, err := h.step(handling, attempt.Input, call); err != nil {
		report.Outcome, report.Permanent = failed(err), errors.As(err, new(*permanent))
	} else if len(result) > resultBytesMax {
		report.Outcome = failed(fmt.Errorf("the result has %d bytes; a saga's state has at most 768 KiB", len(result)))
	} else {
		report.Outcome = &pb.ReportSagaStepRequest_Result{Result: result}
	}
}

// report reports also through an outage: if the outcome is lost, a step that succeeded counts as failed.
func (b *Bus) report(ctx context.Context, key string, report *pb.ReportSagaStepRequest) {
	var response *pb.ReportSagaStepResponse
	send := func(ctx context.Context) (err error) {
		response, err = b.sagas.ReportSagaStep(ctx, report)
		return err
	}
	err := b.repeat(ctx, send)
	isInvalid := errors.Is(err, quorate.ErrInvalidArgument) || errors.Is(err, quorate.ErrMessageTooLarge)
	if isInvalid && report.GetResult() != "" {
		report.Outcome = failed(fmt.Errorf("the result can't be stored: %w", err))
		err = b.repeat(ctx, send)
	}
	if err != nil {
		b.log.Warn("quorate: the outcome of a saga's step can't be reported", "key", key, "error", err)
	} else if !response.Accepted {
		b.log.Warn("quorate: the outcome of a saga's step came too late; the attempt counts as failed", "key", key)
	}
}

func failed(err error) *pb.ReportSagaStepRequest_Error {
	text := fmt.Sprint(err) // Unlike Error, this survives a nil pointer in the interface.
	return &pb.ReportSagaStepRequest_Error{Error: strings.ToValidUTF8(text[:min(len(text), errorBytesMax)], "")}
}
