package quorate

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// WithQueue sets whether a topic is a queue. A queue keeps each job until it is handled. It has no limit on age, and at
// the size of [WithRetention] a partition refuses publishers with [ErrQueueFull]. This can change only while the topic
// is empty.
func WithQueue(isQueue bool) TopicOption {
	return TopicOption{"queue", func(t *pb.Topic) { t.Queue = isQueue }}
}

// Unhandled is what a queue does with a job that nobody has handled, and that no subscription takes. In the result of
// [Client.Topic], the field Unhandled has the setting, and each partition's Cleanup.Unhandled counts such jobs.
type Unhandled string

const (
	// UnhandledKeep reports the job, and keeps it. It counts towards the queue's limits. This is the default.
	UnhandledKeep Unhandled = "keep"
	// UnhandledReport means the same as [UnhandledKeep].
	UnhandledReport Unhandled = "report"
	// UnhandledDrop removes the job like an acknowledged one, without a report.
	UnhandledDrop Unhandled = "drop"
)

// WithUnhandled sets what a queue does with unhandled jobs. Changing that needs the permission topics.erase.
func WithUnhandled(action Unhandled) TopicOption {
	return TopicOption{"unhandled", func(t *pb.Topic) { t.Unhandled = string(action) }}
}

// WithAcknowledgedRetention removes messages of this age once no subscription needs them, and outside a queue no
// earlier one either. With 0 they may be removed at once. A topic without a subscription keeps them for at least
// seven days. A new topic gets seven days, unless it is keyed, is compacted or has [WithRetention].
func WithAcknowledgedRetention(age time.Duration) TopicOption {
	return TopicOption{"acknowledged_retention", func(t *pb.Topic) { t.AcknowledgedRetention = durationpb.New(age) }}
}

// WithDefaultAcknowledgedRetention undoes [WithAcknowledgedRetention]. The default is 1 h in a queue. Another topic
// keeps acknowledged messages as long as all others.
func WithDefaultAcknowledgedRetention() TopicOption {
	return TopicOption{"acknowledged_retention", func(t *pb.Topic) { t.AcknowledgedRetention = nil }}
}

// Compaction holds the settings of [WithCompaction]. A zero field has its default.
type Compaction struct {
	// TombstoneRetention is how long a tombstone stays after the older values of its key are removed. The default is
	// 1 day, and the unit 1 ms.
	TombstoneRetention time.Duration
	// MinLag is the age below which no message is removed.
	MinLag time.Duration
	// MaxLag is the age at which a message is compacted even if a subscription needs it. The default is never.
	MaxLag time.Duration
}

// WithCompaction keeps only the last message of each ordering key. Offsets never change. A new topic then has no
// retention limits unless it sets some.
func WithCompaction(settings Compaction) TopicOption {
	unlessZero := func(d time.Duration) *durationpb.Duration {
		if d == 0 {
			return nil
		}
		return durationpb.New(d)
	}
	return TopicOption{"compaction", func(t *pb.Topic) {
		t.Compaction = &pb.Compaction{
			TombstoneRetention: unlessZero(settings.TombstoneRetention),
			MinLag:             unlessZero(settings.MinLag),
			MaxLag:             unlessZero(settings.MaxLag),
		}
	}}
}

// WithoutCompaction ends a topic's compaction.
func WithoutCompaction() TopicOption {
	return TopicOption{"compaction", func(t *pb.Topic) { t.Compaction = nil }}
}

// CompactTopic asks every partition of a compacted topic to compact now, and starts compaction if it hasn't been
// started. It returns at once. In [Client.Topic], a partition's Cleanup.Requested is false again when it is done.
func (c *Client) CompactTopic(ctx context.Context, name string) error {
	service := pb.NewTopicServiceClient(retryingConn{client: c, isIdempotent: true})
	_, err := service.CompactTopic(ctx, &pb.CompactTopicRequest{Name: name})
	return err
}

// WithLocalRetention sets the age and size beyond which a partition's oldest messages move to the nodes' tier.store,
// where they stay readable. As in [WithRetention], 0 means no limit. At least one is needed; an age of 1 ms moves
// messages as soon as possible. The topic can't be keyed or compacted. Without a store, the option fails with
// [ErrUnsupported].
func WithLocalRetention(age time.Duration, bytes uint64) TopicOption {
	return TopicOption{"local_retention", func(t *pb.Topic) {
		t.LocalRetention = &pb.LocalRetention{}
		if age != 0 {
			t.LocalRetention.Age = durationpb.New(age)
		}
		if bytes != 0 {
			t.LocalRetention.Bytes = &bytes
		}
	}}
}

// WithoutLocalRetention stops moving messages to the tier. It moves nothing back.
func WithoutLocalRetention() TopicOption {
	return TopicOption{"local_retention", func(t *pb.Topic) { t.LocalRetention = nil }}
}

// warnOfOtherKind logs how an existing topic differs from the kind that the options ask for.
func (c *Client) warnOfOtherKind(existing *pb.Topic, options []TopicOption) {
	wanted, given := topicWith(existing.GetName(), options)
	warn := func(field string, differs bool, difference string) {
		if differs && slices.Contains(given.Paths, field) {
			c.logger.Warn("quorate: the topic exists already, and is of another kind",
				"topic", wanted.Name, "difference", difference)
		}
	}
	warn("queue", wanted.Queue && !existing.GetQueue(), "it isn't a queue")
	warn("queue", !wanted.Queue && existing.GetQueue(), "it is a queue")

	isCompacted := existing.GetCompaction() != nil
	warn("compaction", wanted.Compaction != nil && !isCompacted, "it isn't compacted")
	warn("compaction", wanted.Compaction == nil && isCompacted,
		"it is compacted, so it keeps only each key's last message")
}
