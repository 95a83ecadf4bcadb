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
	return b.request(ctx, name, in, out, b.client.Request)
}

// SendRequestWithRetry is [Bus.SendRequest] with one more try at another program, as in
// [quorate.Client.RequestWithRetry]. So the request may be executed twice.
func (b *Bus) SendRequestWithRetry(ctx context.Context, name string, in, out any) error {
	return b.request(ctx, name, in, out, b.client.RequestWithRetry)
}

type requestSender func(context.Context, string, quorate.Payload) (quorate.Payload, error)

func (b *Bus) request(ctx context.Context, name string, in, out any, send requestSender) error {
	message, err := quorate.JSON(in)
	if err := cmp.Or(checkName(name), err); err != nil {
		return err
	}
	reply, err := send(ctx, b.name+"."+name, quorate.Payload{Data: message.Data})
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
	return b.PublishEventWith(ctx, name, payload, EventOptions{})
}

// EventOptions configures one event. The zero value gives it no key and no deduplication id.
type EventOptions struct {
	// Key is the ordering key. The events of a key are stored in one partition, in order. A service handles them in
	// that order only if its subscription was created as an ordered one.
	Key string
	// DeduplicationID makes it safe to publish the event again. Within the topic's window, ten minutes by default, the
	// bus stores one event with this id and key, whatever its name.
	DeduplicationID string
}

// PublishEventWith is [Bus.PublishEvent] with a key or a deduplication id.
func (b *Bus) PublishEventWith(ctx context.Context, name string, payload any, options EventOptions) error {
	settings := []TaskOption{WithKey(options.Key), WithDeduplicationID(options.DeduplicationID)}
	return errorOf(b.publish(ctx, event, name, payload, settings))
}

// TaskOption configures one task.
type TaskOption func(*quorate.Message)

// WithPriority sets a task's priority, 0 to 9. Waiting tasks with a higher priority are delivered first.
func WithPriority(priority int) TaskOption { return func(m *quorate.Message) { m.Priority = priority } }

// WithDelay holds a task back for this long.
func WithDelay(delay time.Duration) TaskOption {
	return func(m *quorate.Message) { m.DeliverAt = time.Now().Add(delay) }
}

// WithDeduplicationID makes it safe to submit a task again. Within the topic's window, ten minutes by default, the bus
// stores one task with this id and key, whatever its name. [Bus.Submit] returns the id of that task.
//
// That also holds if the task was cancelled, and then nothing runs. To replace a cancelled task, use a new id.
func WithDeduplicationID(id string) TaskOption {
	return func(m *quorate.Message) { m.DeduplicationID = id }
}

// WithKey sets a task's ordering key, which chooses its partition. See also [WithOrderedTasks].
func WithKey(key string) TaskOption { return func(m *quorate.Message) { m.OrderingKey = key } }

// WithExpiry drops a task that still waits for an attempt this long after it was submitted.
func WithExpiry(after time.Duration) TaskOption {
	return func(m *quorate.Message) { m.ExpireAt = time.Now().Add(after) }
}

// SubmitTask stores a task for one of the programs that have a handler for the name. If there is none yet, the task
// waits for the first.
func (b *Bus) SubmitTask(ctx context.Context, name string, payload any, options ...TaskOption) error {
	return errorOf(b.Submit(ctx, name, payload, options...))
}

// Submit is [Bus.SubmitTask], and also returns the task's message id, which its handler gets from [DeliveryOf].
// [Bus.TaskStatus], [Bus.WaitForTask] and [Bus.CancelTask] take this id.
func (b *Bus) Submit(ctx context.Context, name string, payload any, options ...TaskOption) (id string, _ error) {
	published, err := b.publish(ctx, task, name, payload, options)
	return published.ID, err
}

// messageOf returns the message of an event or task.
func messageOf(k kind, name string, payload any, options []TaskOption) (quorate.Message, error) {
	message, err := quorate.JSON(payload)
	if err := cmp.Or(checkName(name), err); err != nil {
		return message, err
	}
	message.Attributes = map[string]string{string(k): name}
	for _, option := range options {
		option(&message)
	}
	return message, nil
}

func (b *Bus) publish(
	ctx context.Context, k kind, name string, payload any, options []TaskOption,
) (published quorate.Published, _ error) {
	message, err := messageOf(k, name, payload, options)
	if err != nil {
		return published, err
	}
	publisher, err := b.publisher(ctx, k)
	if err == nil && k == task {
		err = b.checks.run(ctx, name, func(ctx context.Context) error {
			return errorOf(b.ensureSubscription(ctx, k, name))
		})
	}
	if err != nil {
		return published, err
	}
	if published, err = publisher.Publish(ctx, message); errors.Is(err, quorate.ErrTopicNotFound) {
		// The topic was deleted with its subscriptions. The next message looks it up again.
		b.mu.Lock()
		if b.publishers[k] == publisher {
			delete(b.publishers, k)
		}
		b.mu.Unlock()
		publisher.Close(ctx) // Its other messages report their own errors.
	}
	return published, err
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
