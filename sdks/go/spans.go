package quorate

import (
	"context"
)

// Span describes an operation for [WithSpans].
type Span struct {
	// Operation is "send" for a producer, and "process" or "receive" for a consumer.
	Operation string
	// Destination is a topic, or the name of a request or of a saga's step.
	Destination string
	// These are set where a consumer has them.
	Subscription, MessageID string
	Attempt                 int
}

// Name returns the span's name by OpenTelemetry's conventions, such as "process orders".
func (s Span) Name() string { return s.Operation + " " + s.Destination }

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
