package bus

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"time"

	quorate "example.com/quorate/sdks/go"
)

// SendRequest sends in to a program with a handler for the name, and decodes the reply into the value that out points
// to, unless out is nil. Timeouts and errors are those of [quorate.Client.Request].
func (b *Bus) SendRequest(ctx context.Context, name string, in, out any) error {
	message, err := quorate.JSON(in)
	if err := cmp.Or(checkName(name), err); err != nil {
		return err
	}
	reply, err := b.client.Request(ctx, b.name+"."+name, quorate.Payload{Data: message.Data})
	if err != nil || out == nil {
		return err
	}
	if err := json.Unmarshal(reply.Data, out); err != nil {
		text := fmt.Sprintf("the reply to %q can't be decoded as %T: %v", name, out, err)
		return &quorate.Error{Reason: quorate.ErrInvalidJSON, Message: text, Executed: quorate.MaybeExecuted}
	}
	return nil
}

// PublishEvent publishes an event to every service that has a handler for the name, and waits until it is stored.
func (b *Bus) PublishEvent(ctx context.Context, name string, payload any) error {
	return b.publish(ctx, event, name, payload, nil)
}

// TaskOption configures one task.
type TaskOption func(*quorate.Message)

// WithPriority sets a task's priority, 0 to 9. Waiting tasks with a higher priority are delivered first.
func WithPriority(priority int) TaskOption { return func(m *quorate.Message) { m.Priority = priority } }

// WithDelay holds a task back for this long.
func WithDelay(delay time.Duration) TaskOption {
	return func(m *quorate.Message) { m.DeliverAt = time.Now().Add(delay) }
}

// SubmitTask stores a task for one of the programs that have a handler for the name. If there is none yet, the task
// waits for the first.
func (b *Bus) SubmitTask(ctx context.Context, name string, payload any, options ...TaskOption) error {
	return b.publish(ctx, task, name, payload, options)
}

func (b *Bus) publish(ctx context.Context, k kind, name string, payload any, options []TaskOption) error {
	message, err := quorate.JSON(payload)
	if err := cmp.Or(checkName(name), err); err != nil {
		return err
	}
	message.Attributes = map[string]string{string(k): name}
	for _, option := range options {
		option(&message)
	}
	publisher, err := b.publisher(ctx, k)
	if err == nil && k == task {
		_, err = b.ensureSubscription(ctx, k, name)
	}
	if err != nil {
		return err
	}
	if _, err = publisher.Publish(ctx, message); errors.Is(err, quorate.ErrTopicNotFound) {
		// The topic was deleted with its subscriptions. The next message looks it up again.
		b.mu.Lock()
		if b.publishers[k] == publisher {
			delete(b.publishers, k)
		}
		b.mu.Unlock()
		publisher.Close(ctx) // Its other messages report their own errors.
	}
	return err
}

func (b *Bus) publisher(ctx context.Context, k kind) (*quorate.Publisher, error) {
	b.mu.Lock()
	cached, isClosed := b.publishers[k], b.publishers == nil
	b.mu.Unlock()
	if isClosed {
		return nil, closed()
	} else if cached != nil {
		return cached, nil
	}
	created, err := b.client.NewPublisher(ctx, b.topic(k))
	if errors.Is(err, quorate.ErrTopicNotFound) {
		if err = b.ensureTopics(ctx); err == nil {
			created, err = b.client.NewPublisher(ctx, b.topic(k))
		}
	}
	if err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.publishers != nil && b.publishers[k] == nil {
		b.publishers[k] = created
		return created, nil
	}
	created.Close(ctx) // It has no messages.
	if b.publishers == nil {
		return nil, closed()
	}
	return b.publishers[k], nil
}
