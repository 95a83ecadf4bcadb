package bus

import (
	"fmt"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// pausesMax is the broker's limit on the pauses of a retry policy.
const pausesMax = 32

// handlerSettings are those of one handler. Nil means that the bus's setting applies.
type handlerSettings struct {
	concurrency *int
	timeout     *time.Duration
	attempts    *uint32
	backoff     *[2]time.Duration
	pauses      []time.Duration // Nil if backoff is set.
	consumer    []quorate.HandlerOption
}

// HandlerOption configures one handler.
type HandlerOption func(*handlerSettings)

// Concurrency limits the concurrent calls of a handler, 1 to 10,000.
func Concurrency(calls int) HandlerOption { return func(s *handlerSettings) { s.concurrency = &calls } }

// Timeout ends the context of each call after this time, at least 1 ms. For a request or a saga's step, the timeout of
// the sender or of the [Step] applies too.
func Timeout(timeout time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.timeout = &timeout }
}

// Attempts sets the attempts of an event or task, 1 to 1,000. Unlike [WithAttempts], it also changes a subscription
// that exists, when the handler starts. Without the permission for that, the handler logs a warning, and runs.
func Attempts(attempts uint32) HandlerOption {
	return func(s *handlerSettings) { s.attempts = &attempts }
}

// Backoff sets the pause between the attempts of an event, a task or a saga's step. It doubles from minimum to maximum.
// It changes a subscription as [Attempts] does, so it applies to all programs that have this handler.
func Backoff(minimum, maximum time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.backoff, s.pauses = &[2]time.Duration{minimum, maximum}, nil }
}

// Pauses is like [Backoff], and replaces it. It lists the pause after each failed attempt: 1 to 32 pauses, the last of
// which repeats.
func Pauses(pauses ...time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.backoff, s.pauses = nil, append([]time.Duration{}, pauses...) }
}

// ConsumeWith passes options such as [quorate.WithSpareSlots] to the consumer of an event or task. Use [Bus.Start]
// instead of [quorate.OnReady], which has no effect here.
func ConsumeWith(options ...quorate.HandlerOption) HandlerOption {
	return func(s *handlerSettings) { s.consumer = append(s.consumer, options...) }
}

func (h *handler) checkSettings() error {
	invalid := func(format string, args ...any) error {
		return failure(quorate.ErrInvalidSetting, "the %s %q: %s", h.kind, h.name, fmt.Sprintf(format, args...))
	}
	switch {
	case *h.concurrency < 1 || *h.concurrency > 10_000:
		return invalid("Concurrency is %d; it must be 1 to 10000", *h.concurrency)
	case h.timeout != nil && *h.timeout < time.Millisecond:
		return invalid("Timeout is %s; it must be at least 1ms", *h.timeout)
	case h.handle == nil && (h.attempts != nil || h.consumer != nil):
		return invalid("Attempts and ConsumeWith apply only to events and tasks")
	case h.kind == request && (h.backoff != nil || h.pauses != nil):
		return invalid("Backoff and Pauses don't apply to requests")
	case h.attempts != nil && (*h.attempts < 1 || *h.attempts > 1000):
		return invalid("Attempts is %d; it must be 1 to 1000", *h.attempts)
	case h.backoff != nil && (h.backoff[0] < 0 || h.backoff[0] > h.backoff[1]):
		return invalid("the minimum of Backoff is %s; it must be 0 to its maximum, %s", h.backoff[0], h.backoff[1])
	case h.pauses != nil && (len(h.pauses) < 1 || len(h.pauses) > pausesMax || slices.Min(h.pauses) < 0):
		return invalid("Pauses is %v; it must have 1 to %d pauses of at least 0", h.pauses, pausesMax)
	}
	return nil
}

// retryPolicy returns the handler's own policy, or nil.
func (h *handler) retryPolicy() *pb.RetryPolicy {
	if h.backoff != nil {
		return exponential(h.backoff[0], h.backoff[1])
	}
	if h.pauses == nil {
		return nil
	}
	explicit := &pb.RetryPolicy_Explicit{}
	for _, pause := range h.pauses {
		explicit.Pauses = append(explicit.Pauses, durationpb.New(pause))
	}
	return &pb.RetryPolicy{Backoff: &pb.RetryPolicy_Explicit_{Explicit: explicit}}
}

func exponential(minimum, maximum time.Duration) *pb.RetryPolicy {
	pauses := &pb.RetryPolicy_Exponential{Minimum: durationpb.New(minimum), Maximum: durationpb.New(maximum)}
	return &pb.RetryPolicy{Backoff: &pb.RetryPolicy_Exponential_{Exponential: pauses}}
}
