package bus

import (
	"cmp"
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"strings"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/internal/spanname"
	pb "example.com/quorate/sdks/go/quoratev1"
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

// EventOptions configures one event. All fields are optional.
type EventOptions struct {
	// Key is the ordering key. A service handles the events of one name and key one at a time, in order.
	Key string
	// DeduplicationID makes it safe to publish the event again. Within the topic's window, ten minutes by default, the
	// bus stores one event with this name, id and key.
	DeduplicationID string
	// Attributes go with the event, as in [WithAttributes].
	Attributes map[string]string
}

// PublishEventWith is [Bus.PublishEvent] with options.
func (b *Bus) PublishEventWith(ctx context.Context, name string, payload any, options EventOptions) error {
	return errorOf(b.Publish(ctx, name, payload, options))
}

// Publish is [Bus.PublishEventWith], and also returns the event's message id, and whether it was a duplicate.
func (b *Bus) Publish(ctx context.Context, name string, payload any, options EventOptions) (quorate.Published, error) {
	return b.publish(ctx, event, name, payload, []TaskOption{
		WithKey(options.Key), WithDeduplicationID(options.DeduplicationID), WithAttributes(options.Attributes),
	})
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
// stores one task with this name, id and key. A repeat returns the id of that task, with [Submission.Duplicate].
//
// That also holds if the task was cancelled, and then nothing runs. To replace a cancelled task, use a new id.
func WithDeduplicationID(id string) TaskOption {
	return func(m *quorate.Message) { m.DeduplicationID = id }
}

// WithAttributes sends attributes with a task, for its handler and the middleware. The keys "task" and "event", and
// those that begin with "quorate.", are reserved.
func WithAttributes(attributes map[string]string) TaskOption {
	return func(m *quorate.Message) { maps.Copy(m.Attributes, attributes) }
}

// WithKey sets a task's ordering key. The tasks of one name and key run one at a time, in order.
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
	message.Attributes = map[string]string{}
	for _, option := range options {
		option(&message)
	}
	for key := range message.Attributes {
		if isReserved(key) {
			return message, failure(quorate.ErrInvalidAttribute,
				`the attribute %q is reserved; a key can't be "task" or "event", or begin with "quorate."`, key)
		}
	}
	message.Attributes[string(k)] = name
	if message.DeduplicationID != "" { // All names share one topic.
		digest := sha256.Sum256([]byte(name + "/" + message.DeduplicationID))
		message.DeduplicationID = hex.EncodeToString(digest[:])
	}
	return message, nil
}

func isReserved(key string) bool {
	return key == string(task) || key == string(event) || strings.HasPrefix(key, "quorate.")
}

// sendersAttributes returns the attributes that a handler can send on.
func sendersAttributes(all map[string]string) map[string]string {
	attributes := maps.Clone(all)
	maps.DeleteFunc(attributes, func(key, _ string) bool { return isReserved(key) })
	return attributes
}

func (b *Bus) publish(
	ctx context.Context, k kind, name string, payload any, options []TaskOption,
) (quorate.Published, error) {
	message, err := messageOf(k, name, payload, options)
	if err != nil {
		return quorate.Published{}, err
	}
	ctx = spanname.With(ctx, name)
	published, err := b.joinAndPublish(ctx, k, name, message)
	if isDeleted(err) {
		b.joins.clear()
		published, err = b.joinAndPublish(ctx, k, name, message)
	}
	// The broker also reports the publisher's own retry as a duplicate.
	published.Duplicate = published.Duplicate && message.DeduplicationID != ""
	return published, err
}

func (b *Bus) joinAndPublish(
	ctx context.Context, k kind, name string, message quorate.Message,
) (published quorate.Published, _ error) {
	use := pb.BusUse_BUS_USE_SUBMIT_TASK
	if k == event {
		use, name = pb.BusUse_BUS_USE_PUBLISH_EVENTS, ""
	}
	topic, err := b.joinAsSender(ctx, use, name)
	if err != nil {
		return published, err
	}
	publisher, err := b.publisher(ctx, topic)
	if err != nil {
		return published, err
	}
	if published, err = publisher.Publish(ctx, message); errors.Is(err, quorate.ErrTopicNotFound) {
		// A publisher never reaches a new topic of the same name.
		b.mu.Lock()
		if b.publishers[topic] == publisher {
			delete(b.publishers, topic)
		}
		b.mu.Unlock()
		publisher.Close(ctx) // Its other messages report their own errors.
	}
	return published, err
}

func (b *Bus) publisher(ctx context.Context, topic string) (*quorate.Publisher, error) {
	b.mu.Lock()
	cached, isClosed := b.publishers[topic], b.publishers == nil
	b.mu.Unlock()
	if isClosed {
		return nil, closed()
	} else if cached != nil {
		return cached, nil
	}
	created, err := b.client.NewPublisher(ctx, topic)
	if err != nil {
		return nil, err
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	if b.publishers != nil && b.publishers[topic] == nil {
		b.publishers[topic] = created
		return created, nil
	}
	created.Close(ctx) // It has no messages.
	if b.publishers == nil {
		return nil, closed()
	}
	return b.publishers[topic], nil
}
