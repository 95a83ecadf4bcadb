package quorate

import (
	"context"
	"maps"
)

// WithTracing connects a tracing library. inject writes a context's trace into the attributes of an outgoing message or
// request. extract derives a handler's context from the attributes of an incoming one. With OpenTelemetry, both call
// the propagator with propagation.MapCarrier(attributes).
//
// By default, whatever a handler sends with its context gets the traceparent, tracestate and baggage of its message.
func WithTracing(
	inject func(ctx context.Context, attributes map[string]string),
	extract func(ctx context.Context, attributes map[string]string) context.Context,
) Option {
	return func(s *clientSettings) { s.inject, s.extract, s.hasTracing = inject, extract, true }
}

type traceKey struct{}

type traceContext struct{ parent, state, baggage string }

func extractTrace(ctx context.Context, attributes map[string]string) context.Context {
	if attributes["traceparent"] == "" {
		return ctx
	}
	trace := traceContext{attributes["traceparent"], attributes["tracestate"], attributes["baggage"]}
	return context.WithValue(ctx, traceKey{}, trace)
}

func injectTrace(ctx context.Context, attributes map[string]string) {
	if trace, ok := ctx.Value(traceKey{}).(traceContext); ok {
		attributes["traceparent"] = trace.parent
		if trace.baggage != "" {
			attributes["baggage"] = trace.baggage
		}
		if trace.state != "" {
			attributes["tracestate"] = trace.state
		}
	}
}

// traced returns a copy of the attributes with the context's trace, unless they have a trace or no space for one.
func (c *Client) traced(ctx context.Context, attributes map[string]string) map[string]string {
	traced := make(map[string]string, len(attributes))
	if attributes["traceparent"] == "" {
		c.inject(ctx, traced)
		if len(traced)+len(attributes) > attributesMax {
			delete(traced, "baggage") // The trace may fit without it.
		}
		if len(traced)+len(attributes) > attributesMax {
			clear(traced)
		}
	}
	maps.Copy(traced, attributes)
	return traced
}
