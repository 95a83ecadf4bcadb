package quorate

import (
	"context"
	"errors"
	"reflect"
	"strings"
	"time"

	"example.com/quorate/sdks/go/internal/roundtrip"
)

// snapshotRetention lets snapshots expire, because the events give the state too.
const snapshotRetention = 7 * 24 * time.Hour

const snapshotRemedy = "export the field, implement MarshalJSON and UnmarshalJSON, or tag it `quorate:\"transient\"`"

// Aggregate is a state that the events of a [Stream] give. Implement it on a pointer to a struct that can be encoded as
// JSON, and whose zero value is the state before the first event.
type Aggregate interface {
	// Schema names the state and its revision, such as "account/1". Snapshots with another name are ignored, so change
	// it when Apply or the fields change.
	Schema() string
	// Apply applies the next event.
	Apply(event ReceivedMessage) error
}

// Load returns a state, from its newest snapshot and the later events, and the stream's version:
//
//	account, version, err := quorate.Load[Account](ctx, stream)
//
// It fails with [ErrOffsetOutOfRange] if retention may have removed events that the state needs.
func Load[A any, P interface {
	*A
	Aggregate
}](ctx context.Context, s *Stream) (*A, Version, error) {
	state := new(A)
	after, err := s.newestSnapshot(ctx, P(state))
	if err != nil {
		return nil, "", err
	}
	var version Version
	if after != "" {
		version, err = s.read(ctx, after, false, P(state).Apply)
	}
	// With an unknown version, the snapshot belongs to a deleted topic of the same name.
	if after == "" || errors.Is(err, ErrVersionNotFound) {
		state = new(A)
		version, err = s.read(ctx, NoVersion, false, P(state).Apply)
	}
	if err != nil {
		return nil, "", err
	}
	return state, version, nil
}

// Snapshot stores the state that the stream has at a version. It creates the topic TOPIC.snapshots if that is missing.
//
// A state that wouldn't load as it is, such as with a value in an unexported field, is skipped, and [Load] reads the
// events instead. A client logs that once for each type. The check ignores fields with the tag `quorate:"transient"`.
func (s *Stream) Snapshot(ctx context.Context, version Version, state Aggregate) error {
	message, err := JSON(state)
	if err != nil {
		return err
	}
	if doubt := roundtrip.Check(state, message.Data); doubt != nil {
		if _, wasLogged := s.client.doubtfulStates.LoadOrStore(reflect.TypeOf(state), true); !wasLogged {
			s.client.logger.Warn("quorate: snapshots are skipped if they wouldn't load as they were saved",
				"topic", s.topic, "type", reflect.TypeOf(state).String(), "error", doubt, "remedy", snapshotRemedy)
		}
		return nil
	}
	return s.storeSnapshot(ctx, version, state, message)
}

// SnapshotChecked is like [Stream.Snapshot], but fails with [ErrInvalidJSON] if the state wouldn't load as it is.
func (s *Stream) SnapshotChecked(ctx context.Context, version Version, state Aggregate) error {
	message, err := JSON(state)
	if err != nil {
		return err
	}
	if doubt := roundtrip.Check(state, message.Data); doubt != nil {
		return newError(ErrInvalidJSON, "the snapshot wouldn't load as it was saved: %w; %s", doubt, snapshotRemedy)
	}
	return s.storeSnapshot(ctx, version, state, message)
}

func (s *Stream) storeSnapshot(ctx context.Context, version Version, state Aggregate, message Message) error {
	message.Attributes = map[string]string{"version": string(version), "schema": state.Schema()}
	snapshots, router := s.snapshots(), s.client.router
	if _, exists := router.lookUp(snapshots.topic); !exists {
		events, err := router.resolve(ctx, s.topic)
		if err != nil {
			return err
		}
		count, _ := router.describe(events)
		options := []TopicOption{Keyed(), WithPartitions(uint32(count)), WithRetention(snapshotRetention, 0)}
		if err := s.client.EnsureTopic(ctx, snapshots.topic, options...); err != nil {
			return err
		}
		if _, err := router.resolve(ctx, snapshots.topic); err != nil {
			return err
		}
	}
	_, err := snapshots.Append(ctx, AnyVersion, message)
	return err
}

func (s *Stream) snapshots() *Stream {
	return &Stream{s.client, s.topic + ".snapshots", s.key, s.sealer, s.opener}
}

// newestSnapshot decodes a snapshot into state, and returns its version: "" if there is no usable one.
func (s *Stream) newestSnapshot(ctx context.Context, state Aggregate) (Version, error) {
	// The map is checked locally. A request for a missing topic would involve the metadata group in every load.
	snapshots := s.snapshots()
	if _, exists := s.client.router.lookUp(snapshots.topic); !exists {
		return "", nil
	}
	newest, _, err := snapshots.Last(ctx)
	if err != nil {
		reason := fromRPC(err).Reason
		if reason != ErrTopicNotFound && reason != ErrTopicNotKeyed && !strings.HasPrefix(string(reason), "ENVELOPE_") {
			return "", err
		}
	}
	if newest == nil || newest.Attributes["schema"] != state.Schema() || newest.DecodeJSON(state) != nil {
		return "", nil
	}
	return Version(newest.Attributes["version"]), nil
}
