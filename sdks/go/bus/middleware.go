package bus

import "context"

// Call describes one call of a handler to a [Middleware]. For a task or an event, [DeliveryOf] has more.
type Call struct {
	Kind string // "task", "event", "request", "action" or "compensation".
	Name string
	// Attributes are the sender's, without the reserved ones, so they can be passed to [WithAttributes].
	Attributes map[string]string
	Attempt    int // 1 for the first attempt.
}

// Middleware runs around a handler. It calls proceed with the handler's context, and its own error counts as the
// handler's. A task's result is stored only if the middleware returns nil.
type Middleware func(ctx context.Context, call Call, proceed func(context.Context) error) error

// Use wraps every handler of the bus in a middleware, from the next call on. The first one added is the outermost.
func (b *Bus) Use(middleware Middleware) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.middleware = append(b.middleware, middleware)
}

// invoke calls a handler through the middleware.
func (b *Bus) invoke(ctx context.Context, call Call, handle func(context.Context) error) error {
	b.mu.Lock()
	chain := b.middleware
	b.mu.Unlock()
	return callThrough(ctx, chain, call, handle)
}

func callThrough(ctx context.Context, chain []Middleware, call Call, handle func(context.Context) error) error {
	if len(chain) == 0 {
		return handle(ctx)
	}
	return chain[0](ctx, call, func(ctx context.Context) error { return callThrough(ctx, chain[1:], call, handle) })
}
