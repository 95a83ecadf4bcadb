package quorate

import "context"

// TraceOf returns the trace of a context as attributes, as [WithTracing] writes them. It is for calls through
// [Client.Conn].
func (c *Client) TraceOf(ctx context.Context) map[string]string { return c.traced(ctx, nil) }

// WithTrace returns a context that continues the trace in the attributes, as [WithTracing] reads them.
func (c *Client) WithTrace(ctx context.Context, attributes map[string]string) context.Context {
	return c.extract(ctx, attributes)
}
