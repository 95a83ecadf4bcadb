package quorate

import (
	"context"
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/fieldmaskpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// SubscriptionOption sets a field of a subscription that is created or updated.
type SubscriptionOption struct {
	field string
	apply func(*pb.CreateSubscriptionRequest)
}

func subscriptionField(field string, apply func(*pb.Subscription)) SubscriptionOption {
	return SubscriptionOption{field, func(r *pb.CreateSubscriptionRequest) { apply(r.Subscription) }}
}

// WithAckDeadline sets the lease of a delivery, 1 s to 12 h. The default is 30 s. [Client.Consume] extends leases, so
// this is how long the messages of a hung process wait.
func WithAckDeadline(deadline time.Duration) SubscriptionOption {
	return subscriptionField("ack_deadline", func(s *pb.Subscription) { s.AckDeadline = durationpb.New(deadline) })
}

// WithBackoff sets the pause after a failed attempt. It doubles from minimum to maximum: by default 1 s and 10 min.
func WithBackoff(minimum, maximum time.Duration) SubscriptionOption {
	return subscriptionField("retry_policy", func(s *pb.Subscription) {
		pauses := &pb.RetryPolicy_Exponential{Minimum: durationpb.New(minimum), Maximum: durationpb.New(maximum)}
		s.RetryPolicy = &pb.RetryPolicy{Backoff: &pb.RetryPolicy_Exponential_{Exponential: pauses}}
	})
}

// WithPauses sets the pause after each failed attempt: 1 to 32 pauses, the last of which repeats.
func WithPauses(pauses ...time.Duration) SubscriptionOption {
	return subscriptionField("retry_policy", func(s *pb.Subscription) {
		explicit := &pb.RetryPolicy_Explicit{}
		for _, pause := range pauses {
			explicit.Pauses = append(explicit.Pauses, durationpb.New(pause))
		}
		s.RetryPolicy = &pb.RetryPolicy{Backoff: &pb.RetryPolicy_Explicit_{Explicit: explicit}}
	})
}

// WithDeadLetters moves a message to an existing topic after 1 to 1,000 failed attempts. By default, a message is
// retried forever.
func WithDeadLetters(topic string, attempts uint32) SubscriptionOption {
	return subscriptionField("dead_letter_policy", func(s *pb.Subscription) {
		s.DeadLetterPolicy = &pb.DeadLetterPolicy{Topic: topic, MaxDeliveryAttempts: &attempts}
	})
}

// WithFilter selects messages with a CEL expression, such as `attributes.region == "eu"`. Empty selects all.
func WithFilter(filter string) SubscriptionOption {
	return subscriptionField("filter", func(s *pb.Subscription) { s.Filter = filter })
}

// WithCircuitBreaker stops a partition's deliveries while most of them fail. An empty breaker has the default limits,
// and nil removes it.
func WithCircuitBreaker(breaker *pb.CircuitBreaker) SubscriptionOption {
	return subscriptionField("circuit_breaker", func(s *pb.Subscription) { s.CircuitBreaker = breaker })
}

// WithMaxDeliveriesPerSecond limits the deliveries, retries included: 1 to 1,000,000. The default is 0: no limit.
func WithMaxDeliveriesPerSecond(limit uint32) SubscriptionOption {
	return subscriptionField("max_deliveries_per_second", func(s *pb.Subscription) { s.MaxDeliveriesPerSecond = limit })
}

// WithPush makes the broker post each message to a URL, instead of delivering it to consumers. Nil ends that.
func WithPush(push *pb.PushConfig) SubscriptionOption {
	return subscriptionField("push", func(s *pb.Subscription) { s.Push = push })
}

// WithRoute makes the broker publish the subscription's messages to other topics.
func WithRoute(route *pb.Route) SubscriptionOption {
	return subscriptionField("route", func(s *pb.Subscription) { s.Route = route })
}

// WithSubscriptionLabels replaces a subscription's labels, at most 64.
func WithSubscriptionLabels(labels map[string]string) SubscriptionOption {
	return subscriptionField("labels", func(s *pb.Subscription) { s.Labels = labels })
}

// Paused makes a new subscription deliver nothing until [Client.ResumeSubscription].
func Paused() SubscriptionOption {
	return subscriptionField("paused", func(s *pb.Subscription) { s.Paused = true })
}

// Ordered makes [Client.EnsureSubscription] fail if the subscription exists and is unordered. A new subscription is
// ordered without this option too: it delivers the messages of each ordering key in order.
func Ordered() SubscriptionOption {
	return subscriptionField("ordered", func(s *pb.Subscription) { s.Ordered = true })
}

// Unordered makes a new subscription deliver the messages of an ordering key concurrently, in any order.
func Unordered() SubscriptionOption {
	return subscriptionField("ordered", func(s *pb.Subscription) { s.Ordered = false })
}

// StartingAt sets where a new subscription starts. Without it, the subscription gets new messages. In a queue, it also
// gets the jobs that nobody has handled.
func StartingAt(start Position) SubscriptionOption {
	return SubscriptionOption{"start", func(r *pb.CreateSubscriptionRequest) { r.Start = start.toWire() }}
}

func subscriptionWith(
	name, topic string, options []SubscriptionOption,
) (*pb.CreateSubscriptionRequest, *fieldmaskpb.FieldMask) {
	request := &pb.CreateSubscriptionRequest{Subscription: &pb.Subscription{Name: name, Topic: topic}}
	mask := &fieldmaskpb.FieldMask{}
	for _, option := range options {
		option.apply(request)
		mask.Paths = append(mask.Paths, option.field)
	}
	return request, mask
}

func (c *Client) subscriptionService() pb.SubscriptionServiceClient {
	return pb.NewSubscriptionServiceClient(c.Conn())
}

// CreateSubscription creates a subscription. It fails with [ErrSubscriptionExists] if there is one of this name.
func (c *Client) CreateSubscription(
	ctx context.Context, name, topic string, options ...SubscriptionOption,
) (*pb.Subscription, error) {
	request, _ := subscriptionWith(name, topic, append([]SubscriptionOption{Ordered()}, options...))
	response, err := c.subscriptionService().CreateSubscription(ctx, request)
	return response.GetSubscription(), err
}

// EnsureSubscription creates a subscription unless it exists. An existing one keeps its settings, but must belong to
// the topic, and be ordered if the options include [Ordered].
func (c *Client) EnsureSubscription(ctx context.Context, name, topic string, options ...SubscriptionOption) error {
	found, err := findOrCreate(ctx, c, ErrSubscriptionNotFound, ErrSubscriptionExists,
		func(ctx context.Context) (*pb.Subscription, error) { return c.subscription(ctx, name, true) },
		func(ctx context.Context) (*pb.Subscription, error) {
			return c.CreateSubscription(ctx, name, topic, options...)
		})
	switch wanted, _ := subscriptionWith(name, topic, options); {
	case err != nil:
		return err
	case found.Topic != topic:
		return newError(ErrSubscriptionExists, "subscription %q belongs to topic %q, not %q", name, found.Topic, topic)
	case wanted.Subscription.Ordered && !found.Ordered:
		return newError(ErrSubscriptionExists, "subscription %q exists, and isn't ordered", name)
	}
	return nil
}

// Subscription returns a subscription with the status of each partition: its backlog, consumers and breaker state, and
// totals such as CancelledTotal.
func (c *Client) Subscription(ctx context.Context, name string) (*pb.Subscription, error) {
	return c.subscription(ctx, name, false)
}

func (c *Client) subscription(ctx context.Context, name string, withoutStatus bool) (*pb.Subscription, error) {
	request := &pb.GetSubscriptionRequest{Name: name, WithoutStatus: withoutStatus}
	response, err := c.subscriptionService().GetSubscription(ctx, request)
	return response.GetSubscription(), err
}

// Subscriptions returns the subscriptions of a topic, or of all topics if topic is empty.
func (c *Client) Subscriptions(ctx context.Context, topic string) ([]*pb.Subscription, error) {
	var all []*pb.Subscription
	for request := (&pb.ListSubscriptionsRequest{Topic: topic}); ; {
		page, err := c.subscriptionService().ListSubscriptions(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Subscriptions...)
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return all, nil
		}
	}
}

// UpdateSubscription changes the fields that the options set.
func (c *Client) UpdateSubscription(
	ctx context.Context, name string, options ...SubscriptionOption,
) (*pb.Subscription, error) {
	changed, mask := subscriptionWith(name, "", options)
	request := &pb.UpdateSubscriptionRequest{Subscription: changed.Subscription, UpdateMask: mask}
	response, err := c.subscriptionService().UpdateSubscription(ctx, request)
	return response.GetSubscription(), err
}

// PauseSubscription stops deliveries. Consumers stay connected, and can settle their messages in flight.
func (c *Client) PauseSubscription(ctx context.Context, name string) error {
	_, err := c.subscriptionService().PauseSubscription(ctx, &pb.PauseSubscriptionRequest{Name: name})
	return err
}

// ResumeSubscription ends a pause, and closes the circuit breakers.
func (c *Client) ResumeSubscription(ctx context.Context, name string) error {
	_, err := c.subscriptionService().ResumeSubscription(ctx, &pb.ResumeSubscriptionRequest{Name: name})
	return err
}

// DeadLetters selects dead letters with one of its fields. The zero value selects all.
type DeadLetters struct {
	Filter    string // A CEL expression, as in WithFilter.
	MessageID string // An id in the dead-letter topic.
}

// Redriven counts the dead letters of [Client.Redrive].
type Redriven struct {
	Redriven    int // Their messages are delivered again.
	Unavailable int // They can't be redriven, and stay.
}

// Redrive delivers a subscription's dead-lettered messages again, to that subscription only, with attempt 1. It waits
// while the subscription has too many messages awaiting delivery, so consumers should be running. After an error, it
// returns the counts so far, and calling it again is safe.
func (c *Client) Redrive(ctx context.Context, name string, which DeadLetters) (total Redriven, _ error) {
	service := pb.NewSubscriptionServiceClient(retryingConn{client: c, isIdempotent: true})
	request := &pb.RedriveDeadLettersRequest{Name: name, Filter: which.Filter, MessageId: which.MessageID}
	for {
		page, err := service.RedriveDeadLetters(ctx, request)
		total = Redriven{total.Redriven + int(page.GetRedriven()), total.Unavailable + int(page.GetUnavailable())}
		if err != nil || page.NextPageToken == "" && !page.BacklogFull {
			return total, err
		}
		if request.PageToken = page.NextPageToken; page.BacklogFull {
			sleep(ctx, time.Second)
		}
	}
}

// DropOption lets a call drop messages that a subscription has yet to finish.
type DropOption struct{ force bool }

// Force lets [Client.SeekSubscription] and [Client.DeleteSubscription] drop unfinished messages.
func Force() DropOption { return DropOption{force: true} }

// SeekSubscription marks all messages before a position as acknowledged, and all later ones as unacknowledged. A seek
// to a time keeps the earlier messages that the subscription has yet to finish, unless the options include [Force].
func (c *Client) SeekSubscription(ctx context.Context, name string, to Position, options ...DropOption) error {
	request := &pb.SeekSubscriptionRequest{Name: name, Position: to.toWire(), Force: slices.Contains(options, Force())}
	_, err := c.subscriptionService().SeekSubscription(ctx, request)
	return err
}

// DeleteSubscription deletes a subscription. Without [Force], it fails with [ErrWouldDropMessages] if the subscription
// has a backlog in a queue with another subscription.
func (c *Client) DeleteSubscription(ctx context.Context, name string, options ...DropOption) error {
	request := &pb.DeleteSubscriptionRequest{Name: name, Force: slices.Contains(options, Force())}
	_, err := c.subscriptionService().DeleteSubscription(ctx, request)
	return err
}
