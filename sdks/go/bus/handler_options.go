package bus

import (
	"context"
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
// that exists, when the handler starts.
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

// retries returns the handler's own settings for its subscription.
func (b *Bus) retries(h *handler) (options []quorate.SubscriptionOption) {
	if h.attempts != nil {
		options = append(options, quorate.WithDeadLetters(b.name+".failed", *h.attempts))
	}
	if h.backoff != nil {
		options = append(options, quorate.WithBackoff(h.backoff[0], h.backoff[1]))
	}
	if h.pauses != nil {
		options = append(options, quorate.WithPauses(h.pauses...))
	}
	return options
}

// applyRetries updates a subscription only if it differs from the handler's settings, because that needs a permission.
func (b *Bus) applyRetries(ctx context.Context, h *handler, subscription string) error {
	options := b.retries(h)
	if options == nil {
		return nil
	}
	request := &pb.GetSubscriptionRequest{Name: subscription, WithoutStatus: true}
	response, err := pb.NewSubscriptionServiceClient(b.client.Conn()).GetSubscription(ctx, request)
	if err != nil {
		return err
	}
	if h.hasRetries(response.GetSubscription()) {
		return nil
	}
	// For a step, the mask names only the retry policy. That makes it apply even if it doesn't change.
	_, err = b.client.UpdateSubscription(ctx, subscription, options...)
	return err
}

// hasRetries reports whether the handler's own settings are in effect in its subscription.
func (h *handler) hasRetries(found *pb.Subscription) bool {
	exponential := found.GetRetryPolicy().GetExponential()
	backoff := [2]time.Duration{exponential.GetMinimum().AsDuration(), exponential.GetMaximum().AsDuration()}
	isSame := func(stored *durationpb.Duration, pause time.Duration) bool { return stored.AsDuration() == pause }
	switch {
	case h.attempts != nil && *h.attempts != found.GetDeadLetterPolicy().GetMaxDeliveryAttempts():
		return false
	case h.backoff != nil && (exponential == nil || *h.backoff != backoff):
		return false
	case h.pauses != nil && !slices.EqualFunc(found.GetRetryPolicy().GetExplicit().GetPauses(), h.pauses, isSame):
		return false
	}
	return h.step == nil || found.GetRetriesSteps()
}
