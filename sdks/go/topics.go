package quorate

import (
	"context"
	"errors"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// TopicOption sets a field of a topic that is created or updated.
type TopicOption struct {
	field string
	apply func(*pb.Topic)
}

// WithPartitions sets the number of partitions, 1 to 1,000. The default is 1. An update can only add partitions.
func WithPartitions(count uint32) TopicOption {
	return TopicOption{"partitions", func(t *pb.Topic) { t.Partitions = &count }}
}

// ForcePartitions lets [Client.UpdateTopic] add partitions although messages with ordering keys are unfinished, or
// deduplication ids are within their window. Without it, that fails with [ErrWouldMoveKeys].
func ForcePartitions() TopicOption { return TopicOption{forceField, func(*pb.Topic) {}} }

// forceField is the field of [ForcePartitions], which belongs to the request and not to its topic.
const forceField = "force"

// WithReplicas sets the replication factor. The default is 3, but 1 until the cluster has three nodes.
func WithReplicas(count uint32) TopicOption {
	return TopicOption{"replication_factor", func(t *pb.Topic) { t.ReplicationFactor = &count }}
}

// WithRetention sets the age and size beyond which the oldest messages may be removed, even unacknowledged. 0 means no
// limit. It replaces the seven days for which a new topic keeps acknowledged messages, unless
// [WithAcknowledgedRetention] names them.
func WithRetention(age time.Duration, bytes uint64) TopicOption {
	return TopicOption{"retention", func(t *pb.Topic) {
		t.Retention = &pb.Retention{}
		if age != 0 {
			t.Retention.Age = durationpb.New(age)
		}
		if bytes != 0 {
			t.Retention.Bytes = &bytes
		}
	}}
}

// WithMaxMessageBytes limits the data of a message, up to 16 MiB. The default is 1 MiB.
func WithMaxMessageBytes(bytes uint64) TopicOption {
	return TopicOption{"max_message_bytes", func(t *pb.Topic) { t.MaxMessageBytes = bytes }}
}

// WithDeduplicationWindow sets how long a repeated DeduplicationID is recognised: 1 s to 7 days. The default is 10 min.
func WithDeduplicationWindow(window time.Duration) TopicOption {
	return TopicOption{"deduplication_window", func(t *pb.Topic) { t.DeduplicationWindow = durationpb.New(window) }}
}

// WithTopicLabels replaces a topic's labels, at most 64.
func WithTopicLabels(labels map[string]string) TopicOption {
	return TopicOption{"labels", func(t *pb.Topic) { t.Labels = labels }}
}

// Keyed indexes a new topic by ordering key, as a [Stream] requires.
func Keyed() TopicOption {
	return TopicOption{"keyed", func(t *pb.Topic) { t.Keyed = true }}
}

// Murmur2 makes a new topic place ordering keys as Kafka's Java producer does. Its number of partitions is then fixed.
func Murmur2() TopicOption {
	return TopicOption{"partitioner", func(t *pb.Topic) { t.Partitioner = "murmur2" }}
}

func topicWith(name string, options []TopicOption) (*pb.Topic, *fieldmaskpb.FieldMask) {
	topic, mask := &pb.Topic{Name: name}, &fieldmaskpb.FieldMask{}
	for _, option := range options {
		option.apply(topic)
		mask.Paths = append(mask.Paths, option.field)
	}
	return topic, mask
}

func (c *Client) topicService() pb.TopicServiceClient { return pb.NewTopicServiceClient(c.Conn()) }

// CreateTopic creates a topic. It fails with [ErrTopicExists] if there is one of this name.
func (c *Client) CreateTopic(ctx context.Context, name string, options ...TopicOption) (*pb.Topic, error) {
	topic, _ := topicWith(name, options)
	response, err := c.topicService().CreateTopic(ctx, &pb.CreateTopicRequest{Topic: topic})
	return response.GetTopic(), err
}

// EnsureTopic creates a topic unless it exists. An existing topic keeps its settings, but must be keyed if the options
// include [Keyed]. If the options say whether it is a queue or compacted, and it differs, a warning is logged.
func (c *Client) EnsureTopic(ctx context.Context, name string, options ...TopicOption) error {
	find := func(ctx context.Context) (*pb.Topic, error) {
		existing, err := c.Topic(ctx, name)
		if err == nil {
			c.warnOfOtherKind(existing, options)
		}
		return existing, err
	}
	topic, err := findOrCreate(ctx, c, ErrTopicNotFound, ErrTopicExists, find,
		func(ctx context.Context) (*pb.Topic, error) { return c.CreateTopic(ctx, name, options...) })
	if wanted, _ := topicWith(name, options); err == nil && wanted.Keyed && !topic.Keyed {
		return newError(ErrTopicNotKeyed, "topic %q exists, and isn't keyed", name)
	}
	return err
}

// Topic returns a topic with the status of its partitions, including their cleanup and tier.
func (c *Client) Topic(ctx context.Context, name string) (*pb.Topic, error) {
	response, err := c.topicService().GetTopic(ctx, &pb.GetTopicRequest{Name: name})
	return response.GetTopic(), err
}

// Topics returns all topics that the caller may see.
func (c *Client) Topics(ctx context.Context) ([]*pb.Topic, error) {
	var all []*pb.Topic
	for request := (&pb.ListTopicsRequest{}); ; {
		page, err := c.topicService().ListTopics(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Topics...)
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return all, nil
		}
	}
}

// UpdateTopic changes the fields that the options set.
func (c *Client) UpdateTopic(ctx context.Context, name string, options ...TopicOption) (*pb.Topic, error) {
	topic, mask := topicWith(name, options)
	request := &pb.UpdateTopicRequest{Topic: topic, UpdateMask: mask, Force: slices.Contains(mask.Paths, forceField)}
	mask.Paths = slices.DeleteFunc(mask.Paths, func(path string) bool { return path == forceField })
	response, err := c.topicService().UpdateTopic(ctx, request)
	return response.GetTopic(), err
}

// DeleteTopic deletes a topic with its messages, its subscriptions, and the routes from it.
func (c *Client) DeleteTopic(ctx context.Context, name string) error {
	_, err := c.DeleteTopicAndList(ctx, name)
	return err
}

// DeletedTopic names what was deleted with a topic, as far as the caller may see it. It is empty if the call had to be
// repeated.
type DeletedTopic struct {
	Subscriptions []string
	Routes        []string
}

// DeleteTopicAndList is [Client.DeleteTopic], and also returns what was deleted with the topic.
func (c *Client) DeleteTopicAndList(ctx context.Context, name string) (DeletedTopic, error) {
	response, err := c.topicService().DeleteTopic(ctx, &pb.DeleteTopicRequest{Name: name})
	return DeletedTopic{Subscriptions: response.GetSubscriptions(), Routes: response.GetRoutes()}, err
}

// findOrCreate looks a resource up first, which needs neither a write nor the permission to create it.
func findOrCreate[T any](
	ctx context.Context, c *Client, notFound, exists Reason, find, create func(context.Context) (*T, error),
) (*T, error) {
	ctx, cancel := withTimeout(ctx, c.requestTimeout)
	defer cancel()
	for pauses := (backoff{}); ; {
		if found, err := find(ctx); !errors.Is(err, notFound) {
			return found, err
		}
		// If another client was faster, the node may take a moment to show its resource.
		created, err := create(ctx)
		if !errors.Is(err, exists) || !sleep(ctx, pauses.after(fromRPC(err))) {
			return created, err
		}
	}
}
