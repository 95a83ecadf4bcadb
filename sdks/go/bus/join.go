package bus

import (
	"context"
	"errors"
	"sync"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// joinTimeout equals the publisher's delivery timeout, so that the first task waits out the same outages as others.
	joinTimeout = time.Minute
	// cachedJoinsMax limits the cache, which is emptied when it is full.
	cachedJoinsMax = 10_000
)

var handlerUses = map[kind]pb.BusUse{
	event:        pb.BusUse_BUS_USE_HANDLE_EVENT,
	task:         pb.BusUse_BUS_USE_HANDLE_TASK,
	action:       pb.BusUse_BUS_USE_HANDLE_ACTION,
	compensation: pb.BusUse_BUS_USE_HANDLE_COMPENSATION,
}

// join makes the broker create what one use of the bus needs.
func (b *Bus) join(ctx context.Context, request *pb.JoinBusRequest) (*pb.JoinBusResponse, error) {
	request.Bus, request.Service, request.Defaults = b.name, b.service, b.defaults
	joined, err := pb.NewBusServiceClient(b.client.Conn()).JoinBus(ctx, request)
	if warning := joined.GetWarning(); warning != "" {
		b.log.Warn("quorate: a handler's settings aren't applied", "handler", request.Name, "warning", warning)
	}
	return joined, err
}

// joinAsHandler waits out an outage, and returns the handler's subscription.
func (b *Bus) joinAsHandler(ctx context.Context, h *handler) (subscription string, _ error) {
	request := &pb.JoinBusRequest{
		Use: handlerUses[h.kind], Name: h.name, RetryPolicy: h.retryPolicy(), HasResult: h.hasResult,
	}
	if h.attempts != nil {
		request.Attempts = *h.attempts
	}
	err := b.client.RetryDuringOutage(ctx, func() error {
		joined, err := b.join(ctx, request)
		subscription = joined.GetSubscription()
		return err
	})
	return subscription, err
}

// joinAsSender returns the topic of a use. It makes a call only the first time, which concurrent senders share.
func (b *Bus) joinAsSender(ctx context.Context, use pb.BusUse, name string) (topic string, _ error) {
	key := joinKey{use, name}
	entry, known := b.joins.lookUp(key)
	if known != nil && !known.JoinEachTime {
		return known.Topic, nil
	}
	if _, hasDeadline := ctx.Deadline(); !hasDeadline {
		var cancel context.CancelFunc
		ctx, cancel = context.WithTimeout(ctx, joinTimeout)
		defer cancel()
	}
	if known == nil {
		select {
		case entry.turn <- struct{}{}:
			defer func() { <-entry.turn }()
		case <-ctx.Done(): // The call below then fails at once, with the client's error for this context.
		}
		if _, known = b.joins.lookUp(key); known != nil && !known.JoinEachTime {
			return known.Topic, nil
		}
	}
	joined, err := b.join(ctx, &pb.JoinBusRequest{Use: use, Name: name})
	if err == nil {
		b.joins.store(entry, joined)
	}
	return joined.GetTopic(), err
}

// isDeleted reports whether an error calls for joining again.
func isDeleted(err error) bool {
	return errors.Is(err, quorate.ErrTopicNotFound) || errors.Is(err, quorate.ErrSubscriptionNotFound)
}

// joinCache holds the broker's answers to senders. The zero value is ready to use.
type joinCache struct {
	mu      sync.Mutex
	entries map[joinKey]*joinEntry
}

type joinKey struct {
	use  pb.BusUse
	name string
}

type joinEntry struct {
	turn   chan struct{}       // Has an item during the first call.
	answer *pb.JoinBusResponse // Guarded by the cache's mutex.
}

// lookUp returns a key's entry, and its answer if it has one.
func (c *joinCache) lookUp(key joinKey) (*joinEntry, *pb.JoinBusResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry := c.entries[key]
	if entry == nil {
		if c.entries == nil || len(c.entries) >= cachedJoinsMax {
			c.entries = map[joinKey]*joinEntry{}
		}
		entry = &joinEntry{turn: make(chan struct{}, 1)}
		c.entries[key] = entry
	}
	return entry, entry.answer
}

func (c *joinCache) store(entry *joinEntry, answer *pb.JoinBusResponse) {
	c.mu.Lock()
	defer c.mu.Unlock()
	entry.answer = answer
}

// clear forgets all answers, because a deleted topic takes the subscriptions of all names with it.
func (c *joinCache) clear() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.entries = nil
}
