package quorate

import (
	"encoding/json"
	"time"
	"unicode/utf8"

	"google.golang.org/protobuf/types/known/timestamppb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	attributesMax          = 100
	attributeNameBytesMax  = 256
	attributeValueBytesMax = 1024
	keyBytesMax            = 1024
	deduplicationBytesMax  = 128
	priorityMax            = 9
)

// Message is what a program publishes. All fields are optional.
type Message struct {
	// Data is the payload: at most 1 MiB, unless the topic allows more.
	Data []byte
	// Attributes has at most 100 entries, with names of 1 to 256 bytes and values of at most 1,024.
	Attributes map[string]string
	// OrderingKey sends all messages with the same key to one partition, in order. At most 1,024 bytes.
	OrderingKey string
	// Priority is 0 to 9. Subscriptions deliver a partition's messages with a higher priority first.
	Priority int
	// DeliverAt is the earliest time at which subscriptions deliver the message.
	DeliverAt time.Time
	// ExpireAt is the time from which subscriptions no longer deliver the message.
	ExpireAt time.Time
	// DeduplicationID has at most 128 bytes. Within the topic's window, ten minutes by default, no other message with
	// this id and ordering key is stored.
	// Only a [Publisher] accepts it. Its own retries need no id.
	DeduplicationID string
}

// ReceivedMessage is a stored message.
type ReceivedMessage struct {
	Message
	ID          string // Unique in the cluster.
	Topic       string
	Partition   uint32
	Offset      uint64
	PublishTime time.Time // By the publisher's clock.
	// PublisherID is the authenticated caller that published it, such as "key:billing". Empty in an open cluster.
	PublisherID string
	// Envelope is set if an [Opener] has opened the message.
	Envelope *Envelope
}

// JSON returns a message whose data is the value, encoded as JSON.
func JSON(value any) (Message, error) {
	data, err := json.Marshal(value)
	if err != nil {
		return Message{}, newError(ErrInvalidJSON, "the value can't be encoded as JSON: %w", err)
	}
	return Message{Data: data}, nil
}

// DecodeJSON decodes the message's data into the value that target points to.
func (m *ReceivedMessage) DecodeJSON(target any) error {
	if err := json.Unmarshal(m.Data, target); err != nil {
		return newError(ErrInvalidJSON, "message %s of topic %q can't be decoded as %T: %w", m.ID, m.Topic, target, err)
	}
	return nil
}

// check applies the broker's limits, other than the topic's on the data. The broker would refuse the whole batch.
func (m *Message) check() *Error {
	if len(m.Attributes) > attributesMax {
		return newError(ErrTooManyAttributes, "Attributes has %d entries; the limit is %d", len(m.Attributes),
			attributesMax)
	}
	for name, value := range m.Attributes {
		if name == "" {
			return newError(ErrInvalidAttribute, "Attributes has an empty name")
		}
		if err := checkText(ErrInvalidAttribute, "an attribute's name", name, attributeNameBytesMax); err != nil {
			return err
		}
		if err := checkText(ErrInvalidAttribute, "attribute "+name, value, attributeValueBytesMax); err != nil {
			return err
		}
	}
	if m.Priority < 0 || m.Priority > priorityMax {
		return newError(ErrInvalidArgument, "Priority is %d; it must be 0 to %d", m.Priority, priorityMax)
	}
	for _, t := range [...]time.Time{m.DeliverAt, m.ExpireAt} {
		if !t.IsZero() && (t.UTC().Year() > 9999 || t.UnixMilli() <= 0) {
			return newError(ErrInvalidArgument, "DeliverAt or ExpireAt is %s; it must be in 1970 to 9999", t)
		}
	}
	if !m.ExpireAt.IsZero() && milliseconds(m.ExpireAt) <= milliseconds(m.DeliverAt) {
		return newError(ErrInvalidArgument, "ExpireAt is %s; it must be after DeliverAt, %s", m.ExpireAt, m.DeliverAt)
	}
	if err := checkText(ErrInvalidArgument, "DeduplicationID", m.DeduplicationID, deduplicationBytesMax); err != nil {
		return err
	}
	return checkText(ErrInvalidOrderingKey, "OrderingKey", m.OrderingKey, keyBytesMax)
}

func checkText(reason Reason, field, text string, limit int) *Error {
	if len(text) > limit {
		return newError(reason, "%s has %d bytes; the limit is %d", field, len(text), limit)
	}
	if !utf8.ValidString(text) {
		return newError(reason, "%s isn't UTF-8: %q", field, text)
	}
	return nil
}

func milliseconds(t time.Time) uint64 {
	if t.IsZero() {
		return 0
	}
	return uint64(t.UnixMilli())
}

func (m *Message) toWire() *pb.Message {
	wire := &pb.Message{
		Data: m.Data, Attributes: m.Attributes, OrderingKey: m.OrderingKey, Priority: uint32(m.Priority),
	}
	if !m.DeliverAt.IsZero() {
		wire.DeliverAt = timestamppb.New(m.DeliverAt)
	}
	if !m.ExpireAt.IsZero() {
		wire.ExpireAt = timestamppb.New(m.ExpireAt)
	}
	if m.DeduplicationID != "" {
		wire.DeduplicationId = &m.DeduplicationID
	}
	return wire
}

func received(wire *pb.ReceivedMessage) ReceivedMessage {
	m := wire.GetMessage()
	return ReceivedMessage{
		Message: Message{
			Data:        m.GetData(),
			Attributes:  m.GetAttributes(),
			OrderingKey: m.GetOrderingKey(),
			Priority:    int(m.GetPriority()),
			DeliverAt:   timeOf(m.GetDeliverAt()),
			ExpireAt:    timeOf(m.GetExpireAt()),
		},
		ID:          wire.GetMessageId(),
		Topic:       wire.GetTopic(),
		Partition:   wire.GetPartition(),
		Offset:      wire.GetOffset(),
		PublishTime: timeOf(wire.GetPublishTime()),
		PublisherID: wire.GetPublisherId(),
	}
}

func timeOf(wire *timestamppb.Timestamp) time.Time {
	if wire == nil {
		return time.Time{}
	}
	return wire.AsTime()
}
