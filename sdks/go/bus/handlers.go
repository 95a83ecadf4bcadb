package bus

import (
	"cmp"
	"context"
	"encoding/json"
	"fmt"
	"sync/atomic"
	"time"

	quorate "example.com/quorate/sdks/go"
)

type handler struct {
	handlerSettings
	kind      kind
	name      string
	handle    quorate.Handler        // For an event or task.
	answer    quorate.RequestHandler // For a request.
	step      stepHandler            // For an action or compensation.
	hasResult bool
	isStarted bool

	hadSlowClaim atomic.Bool // Makes the next poll for steps wait.
}

// RegisterRequestHandler registers the handler that answers [Bus.SendRequest] for a name. [Bus.Start] starts it.
func RegisterRequestHandler[In, Out any](b *Bus, name string, handle func(context.Context, In) (Out, error)) error {
	return RegisterRequestHandlerWith(b, name, handle)
}

// RegisterRequestHandlerWith is [RegisterRequestHandler] with options.
func RegisterRequestHandlerWith[In, Out any](
	b *Bus, name string, handle func(context.Context, In) (Out, error), options ...HandlerOption,
) error {
	answer := func(ctx context.Context, sent quorate.Payload) (quorate.Payload, error) {
		var in In
		if err := json.Unmarshal(sent.Data, &in); err != nil {
			return quorate.Payload{}, fmt.Errorf("the request can't be decoded as %T: %w", in, err)
		}
		var out Out
		err := b.invoke(ctx, Call{string(request), name, sent.Attributes, 1}, func(ctx context.Context) (err error) {
			out, err = handle(ctx, in)
			return err
		})
		if err != nil {
			return quorate.Payload{}, err
		}
		reply, err := quorate.JSON(out)
		return quorate.Payload{Data: reply.Data}, err
	}
	return b.register(&handler{kind: request, name: name, answer: answer}, options)
}

// RegisterEventHandler registers a handler for the events of a name. A service gets every event from the time that one
// of its instances first starts the handler. An error or a panic leads to another attempt.
func RegisterEventHandler[In any](b *Bus, name string, handle func(context.Context, In) error) error {
	return RegisterEventHandlerWith(b, name, handle)
}

// RegisterEventHandlerWith is [RegisterEventHandler] with options.
func RegisterEventHandlerWith[In any](
	b *Bus, name string, handle func(context.Context, In) error, options ...HandlerOption,
) error {
	return b.register(&handler{kind: event, name: name, handle: decoding(b, event, name, handle)}, options)
}

// RegisterTaskHandler registers a handler for the tasks of a name. Each task goes to one of the programs that have a
// handler. An error or a panic leads to another attempt, unless [Permanent] wraps the error. [quorate.RetryAfter]
// chooses its delay.
func RegisterTaskHandler[In any](b *Bus, name string, handle func(context.Context, In) error) error {
	return RegisterTaskHandlerWith(b, name, handle)
}

// RegisterTaskHandlerWith is [RegisterTaskHandler] with options.
func RegisterTaskHandlerWith[In any](
	b *Bus, name string, handle func(context.Context, In) error, options ...HandlerOption,
) error {
	return b.register(&handler{kind: task, name: name, handle: decoding(b, task, name, handle)}, options)
}

type deliveryKey struct{}

// DeliveryOf returns the event or task that a handler's context belongs to, or else nil. Its ID is the same in every
// Attempt, so it can serve as an idempotency key. It also has AttemptsLeft, and all of the message's Attributes.
func DeliveryOf(ctx context.Context) *quorate.Delivery {
	delivery, _ := ctx.Value(deliveryKey{}).(*quorate.Delivery)
	return delivery
}

// PlannedTime returns the time for which a schedule planned the task that a handler's context belongs to, in UTC. It
// stays the same however late the task runs. After [quorate.Client.RunSchedule], it is the time of that call. For a
// task without a schedule, ok is false.
func PlannedTime(ctx context.Context) (planned time.Time, ok bool) {
	delivery := DeliveryOf(ctx)
	if delivery == nil {
		return time.Time{}, false
	}
	// Any publisher can set the attribute, so a value that isn't a time counts as absent.
	planned, err := time.Parse(time.RFC3339, delivery.Attributes[quorate.PlannedTimeAttribute])
	return planned, err == nil
}

func decoding[In any](b *Bus, k kind, name string, handle func(context.Context, In) error) quorate.Handler {
	return func(ctx context.Context, delivery *quorate.Delivery) error {
		var in In
		if err := delivery.DecodeJSON(&in); err != nil {
			return err
		}
		call := Call{string(k), name, sendersAttributes(delivery.Attributes), delivery.Attempt}
		ctx = context.WithValue(ctx, deliveryKey{}, delivery)
		return b.invoke(ctx, call, func(ctx context.Context) error { return handle(ctx, in) })
	}
}

func (b *Bus) register(h *handler, options []HandlerOption) error {
	h.concurrency = &b.concurrency
	for _, option := range options {
		option(&h.handlerSettings)
	}
	if err := cmp.Or(checkName(h.name), h.checkSettings()); err != nil {
		return err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, other := range b.handlers {
		if other.kind == h.kind && other.name == h.name {
			return failure(quorate.ErrInvalidSetting, "the %s %q already has a handler", h.kind, h.name)
		}
	}
	b.handlers = append(b.handlers, h)
	return nil
}
