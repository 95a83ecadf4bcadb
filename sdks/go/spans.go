package quorate

import (
	"cmp"
	"context"

	"example.com/quorate/sdks/go/internal/spanname"
)

// Span describes an operation for [WithSpans].
type Span struct {
	// Operation is "send" for a producer, and "process" or "receive" for a consumer.
	Operation string
	// Destination is a topic, or the name of a request or of a saga's step.
	Destination string
	// Handler is the task or event of a bus, or the name from [WithHandlerName].
	Handler string
	// These are set where a consumer has them.
	Subscription, MessageID string
	Attempt                 int

	storedID *string // Gets the id of a published message before its span ends.
}

// Name returns the span's name, such as "process charge" for a task, and "process orders" for a topic's message.
func (s Span) Name() string { return s.Operation + " " + cmp.Or(s.Handler, s.Destination) }

// Attributes returns the span's attributes by OpenTelemetry's conventions for messaging. Each is a string or an int.
// The span of a publish has the message's id only when it ends.
func (s Span) Attributes() map[string]any {
	attributes := map[string]any{
		"messaging.system":           "quorate",
		"messaging.operation.type":   s.Operation,
		"messaging.operation.name":   s.Operation,
		"messaging.destination.name": s.Destination,
	}
	if s.Subscription != "" {
		attributes["messaging.destination.subscription.name"] = s.Subscription
	}
	if s.storedID != nil {
		s.MessageID = *s.storedID
	}
	if s.MessageID != "" {
		attributes["messaging.message.id"] = s.MessageID
	}
	if s.Attempt > 0 {
		attributes["messaging.quorate.delivery_attempt"] = s.Attempt
	}
	return attributes
}

// IsProducer reports whether the span sends something.
func (s Span) IsProducer() bool { return s.Operation == "send" }

// WithSpans records producer and consumer spans. start begins a child of the context's span, and returns its context
// and a function that ends it with the operation's error. Neither may block. Use it together with [WithTracing].
func WithSpans(start func(ctx context.Context, span Span) (_ context.Context, end func(error))) Option {
	return func(s *clientSettings) { s.startSpan = start }
}

// StartSpan begins a span as [WithSpans] says, and does nothing without that option. It is for calls through
// [Client.Conn].
func (c *Client) StartSpan(ctx context.Context, span Span) (_ context.Context, end func(error)) {
	if c.startSpan == nil {
		return ctx, func(error) {}
	}
	return c.startSpan(ctx, span)
}

func (c *Client) startSend(ctx context.Context, destination string) (context.Context, func(error)) {
	return c.StartSpan(ctx, Span{Operation: "send", Destination: destination})
}

// endPublish ends the span of one message, whose id is empty after an error.
type endPublish func(id string, err error)

func (c *Client) startPublish(ctx context.Context, topic string) (context.Context, endPublish) {
	if c.startSpan == nil {
		return ctx, func(string, error) {}
	}
	span := Span{Operation: "send", Destination: topic, Handler: spanname.Of(ctx), storedID: new(string)}
	ctx, end := c.startSpan(ctx, span)
	return ctx, func(id string, err error) {
		*span.storedID = id
		end(err)
	}
}
