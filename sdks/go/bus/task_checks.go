package bus

import (
	"context"
	"sync"
	"sync/atomic"
	"time"
)

// checkTimeout equals the publisher's delivery timeout, so that a task waits out the same outages as an event.
const checkTimeout = time.Minute

// taskChecks lets concurrent submissions share the checks of a subscription. A check costs far more than a task in a
// batch. The zero value is ready to use.
type taskChecks struct {
	mu     sync.Mutex
	byName map[string]*taskCheck // Only the names that have callers.
}

type taskCheck struct {
	callers int           // Guarded by the mutex of taskChecks.
	started atomic.Uint64 // The number of the newest check.
	turn    chan struct{} // Has an item during a check, and guards passed.
	passed  uint64        // The number of the newest successful check.
}

// run calls check, unless another caller's check succeeds that started after this call. An earlier one could have
// missed a deletion.
func (t *taskChecks) run(ctx context.Context, name string, check func(context.Context) error) error {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, checkTimeout)
		defer cancel()
	}
	c := t.join(name)
	defer t.leave(name, c)
	earlier := c.started.Load()
	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return check(ctx) // Fails at once, with the client's error for this context.
	}
	if c.passed > earlier {
		return nil
	}
	number := c.started.Add(1)
	err := check(ctx)
	if err == nil {
		c.passed = number
	}
	return err
}

func (t *taskChecks) join(name string) *taskCheck {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.byName == nil {
		t.byName = map[string]*taskCheck{}
	}
	c := t.byName[name]
	if c == nil {
		c = &taskCheck{turn: make(chan struct{}, 1)}
		t.byName[name] = c
	}
	c.callers++
	return c
}

func (t *taskChecks) leave(name string, c *taskCheck) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if c.callers--; c.callers == 0 {
		delete(t.byName, name)
	}
}
