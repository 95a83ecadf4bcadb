package quorate

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"time"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// Version is the state of a [Stream]: the message id of its last event, or [NoVersion]. It is also the revision of a
// key in a [Store].
type Version string

const (
	// NoVersion is the version of a stream without events, and the revision of a key without a value.
	NoVersion Version = "none"
	// AnyVersion makes [Stream.Append] skip the check of the version.
	AnyVersion Version = "any"
)

// Stream is the events of one ordering key in a [Keyed] topic. It is safe for concurrent use.
type Stream struct {
	client     *Client
	topic, key string
	sealer     *Sealer
	opener     *Opener
}

// Stream returns the stream of a key. It sends nothing.
func (c *Client) Stream(topic, key string) *Stream { return &Stream{client: c, topic: topic, key: key} }

// Sealed returns a copy that seals the events and snapshots that it appends, and opens those that it reads. An event
// that can't be opened fails the read.
func (s *Stream) Sealed(sealer Sealer, opener Opener) *Stream {
	return &Stream{s.client, s.topic, s.key, &sealer, &opener}
}

func (s *Stream) service() pb.StreamServiceClient {
	return pb.NewStreamServiceClient(s.client.connForKey(s.topic, s.key))
}

// connForKey returns a connection whose first attempt goes to the leader of a key's partition, if that is known.
func (c *Client) connForKey(name, key string) retryingConn {
	conn := retryingConn{client: c}
	topic, _ := c.router.lookUp(name)
	if count, _ := c.router.describe(topic); count > 0 {
		conn.leaderOf = &partitionRef{topic, batch.PartitionForKey(topic.id, key, count)}
	}
	return conn
}

// certainIfMismatch marks a version mismatch as not executed. The broker would have recognised the request id of a lost
// attempt that succeeded.
func certainIfMismatch(err error) error {
	if errors.Is(err, ErrVersionMismatch) {
		return fromRPC(err).withExecuted(false)
	}
	return err
}

// Append appends events, all or none, and returns the new version. If the stream doesn't have the expected version, it
// fails with [ErrVersionMismatch], and the error's Metadata["version"] is the current one. Retries never append twice.
func (s *Stream) Append(ctx context.Context, expected Version, events ...Message) (_ Version, err error) {
	ctx, endSpan := s.client.startSend(ctx, s.topic)
	defer func() { endSpan(err) }()
	request := &pb.AppendToStreamRequest{
		Topic: s.topic, Key: s.key, ExpectedVersion: string(expected), RequestId: rand.Text(),
		// Without the flag, a node of 0.5.0 can accept a delay beyond the retention, and lose the message.
		RefuseLongDelays: true,
	}
	for _, event := range events {
		event.Attributes = s.client.traced(ctx, event.Attributes)
		if err := event.check(); err != nil {
			return "", err
		}
		if err := s.sealer.sealMessage(ctx, s.topic, &event); err != nil {
			return "", err
		}
		request.Events = append(request.Events, event.toWire())
	}
	response, err := s.service().AppendToStream(ctx, request)
	return Version(response.GetVersion()), certainIfMismatch(err)
}

// Read calls each for every event after a version, oldest first, and returns the stream's version. It stops at the
// first error of each. If retention may have removed events after that version, it fails with [ErrOffsetOutOfRange];
// after [NoVersion] it reads the remaining events instead.
func (s *Stream) Read(ctx context.Context, after Version, each func(ReceivedMessage) error) (Version, error) {
	return s.read(ctx, cmp.Or(after, NoVersion), true, each)
}

func (s *Stream) read(
	ctx context.Context, after Version, mayLackStart bool, each func(ReceivedMessage) error,
) (Version, error) {
	for {
		request := &pb.ReadStreamRequest{Topic: s.topic, Key: s.key, After: string(after)}
		page, err := s.service().ReadStream(ctx, request)
		if err != nil {
			return "", err
		}
		if page.Trimmed && !(mayLackStart && after == NoVersion) {
			return "", newError(ErrOffsetOutOfRange, "the retention of topic %q may have removed events of stream %q "+
				"after version %s", s.topic, s.key, after)
		}
		for _, wire := range page.Events {
			event := received(wire)
			if err := s.opener.openMessage(ctx, &event); err != nil {
				return "", err
			}
			if err := each(event); err != nil {
				return "", err
			}
		}
		if after = Version(page.Version); !page.More {
			return after, nil
		}
	}
}

// Last returns the newest event and the stream's version. The event is nil if there is none, or if it was deleted.
func (s *Stream) Last(ctx context.Context) (*ReceivedMessage, Version, error) {
	page, err := s.service().ReadStream(ctx, &pb.ReadStreamRequest{Topic: s.topic, Key: s.key, Last: true})
	if len(page.GetEvents()) == 0 {
		return nil, Version(page.GetVersion()), err
	}
	event := received(page.Events[0])
	if err := s.opener.openMessage(ctx, &event); err != nil {
		return nil, "", err
	}
	return &event, Version(page.Version), nil
}

// Delete deletes the stream's events and snapshots, and returns the number of events. The stream keeps its version. If
// that isn't the expected one, it fails with [ErrVersionMismatch].
func (s *Stream) Delete(ctx context.Context, expected Version) (uint64, error) {
	// Without an expected version, a repetition would also delete events that were appended since.
	conn := retryingConn{client: s.client, isIdempotent: cmp.Or(expected, AnyVersion) != AnyVersion}
	request := &pb.DeleteStreamRequest{Topic: s.topic, Key: s.key, ExpectedVersion: string(expected)}
	response, err := pb.NewStreamServiceClient(conn).DeleteStream(ctx, request)
	return response.GetDeleted(), err
}

// Project feeds a read model with all events of a topic, in the order of each stream. It is [Client.Consume] on an
// ordered subscription of this name, which it creates at the first event. A failing event is retried forever, and
// blocks only its own stream. To rebuild the read model, seek the subscription to [Earliest].
func (c *Client) Project(ctx context.Context, name, topic string, handler Handler, options ...HandlerOption) error {
	settings, invalid := handlerSettingsWith(options)
	if invalid != nil {
		return invalid
	}
	backoff := WithBackoff(100*time.Millisecond, time.Minute)
	ensure := func() error {
		return c.EnsureSubscription(ctx, name, topic, Ordered(), StartingAt(Earliest()), backoff)
	}
	if err := c.prepare(ctx, settings, name, ensure); err != nil {
		return unlessCanceled(err)
	}
	return c.Consume(ctx, name, handler, options...)
}
