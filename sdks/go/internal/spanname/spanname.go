// Package spanname lets the bus name the span of a publish after its task or event.
package spanname

import "context"

type key struct{}

// With returns the context for one publish.
func With(ctx context.Context, name string) context.Context {
	return context.WithValue(ctx, key{}, name)
}

// Of returns the name from [With], or "".
func Of(ctx context.Context) string {
	name, _ := ctx.Value(key{}).(string)
	return name
}
