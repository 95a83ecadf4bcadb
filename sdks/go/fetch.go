package quorate

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// pullWait is below attemptTimeout, so that a waiting Pull isn't taken for a hung node.
	pullWait = 2 * time.Second
	// batchExtensionMax ends the leases of a batch that the program has forgotten.
	batchExtensionMax = time.Hour
)

// Batch is the result of [Client.Fetch]. The client extends the leases of its deliveries until they are settled, for
// at most 1 h. Its methods are safe for concurrent use.
type Batch struct {
	Deliveries []*Delivery

	client        *Client
	subscription  string
	stopExtending context.CancelFunc

	mu         sync.Mutex
	unsettled  map[batch.AckID]bool
	failedAcks map[batch.AckID]bool // No longer extended, but AckRest repeats them.
}

// Fetch returns up to count messages of a subscription, 1 to 1,000, as soon as there are any. If none arrives within
// wait, the batch is empty. An ordered subscription gives one message per key. Every fetched message has an attempt,
// so a crash charges the whole batch.
func (c *Client) Fetch(ctx context.Context, subscription string, count int, wait time.Duration) (_ *Batch, err error) {
	invalid := cmp.Or(checkRange("the count", count, 1, ackIDsMax), checkRange("the wait", wait, 0, durationMax))
	if invalid != nil {
		return nil, invalid
	}
	end := time.Now().Add(wait)
	found, err := c.subscription(ctx, subscription, true)
	if err != nil {
		return nil, err
	}
	ctx, endSpan := c.StartSpan(ctx, Span{Operation: "receive", Destination: found.Topic, Subscription: subscription})
	defer func() { endSpan(err) }()
	b := &Batch{client: c, subscription: subscription, unsettled: map[batch.AckID]bool{}, stopExtending: func() {}}
	b.failedAcks = map[batch.AckID]bool{}
	request := &pb.PullRequest{Subscription: subscription, MaxMessages: uint32(count), ConsumerName: c.consumerName}
	for isFirst := true; isFirst || b.Deliveries == nil && time.Now().Before(end); isFirst = false {
		request.Wait = durationpb.New(min(max(time.Until(end), 0), pullWait))
		response, err := b.service().Pull(ctx, request)
		if err != nil {
			return nil, err
		}
		for _, wire := range response.Deliveries {
			d, err := delivered(wire, subscription)
			if err != nil {
				return nil, err
			}
			b.Deliveries, b.unsettled[d.ackID] = append(b.Deliveries, d), true
		}
		if b.Deliveries == nil { // A node answers at once shortly before the call's deadline.
			sleep(ctx, min(time.Until(end), 20*time.Millisecond))
		}
	}
	if b.Deliveries != nil {
		extending, cancel := context.WithTimeout(c.ctx, batchExtensionMax)
		b.stopExtending = cancel
		go b.extend(extending, max(found.AckDeadline.AsDuration(), time.Second))
	}
	return b, nil
}

func (b *Batch) service() pb.SubscriberServiceClient {
	return pb.NewSubscriberServiceClient(retryingConn{client: b.client, isIdempotent: true})
}

func (b *Batch) extend(ctx context.Context, deadline time.Duration) {
	for pause := leaseTick; sleep(ctx, pause); pause = deadline / 3 {
		extend := &pb.Extend{AckDeadline: durationpb.New(deadline)}
		b.mu.Lock()
		for id := range b.unsettled {
			extend.AckIds = append(extend.AckIds, id.String())
		}
		b.mu.Unlock()
		request := &pb.ModifyAckDeadlineRequest{Subscription: b.subscription, Extend: extend}
		if _, err := b.service().ModifyAckDeadline(ctx, request); err != nil && ctx.Err() == nil {
			b.client.logger.Warn("quorate: can't extend a batch's leases", "subscription", b.subscription, "error", err)
		}
	}
}

// AckRest acknowledges the deliveries that aren't acked or nacked yet, and repeats acks that got no answer. It fails
// as [Batch.Ack] does.
func (b *Batch) AckRest(ctx context.Context) error {
	b.mu.Lock()
	rest := slices.AppendSeq(slices.Collect(maps.Keys(b.unsettled)), maps.Keys(b.failedAcks))
	b.mu.Unlock()
	return b.ack(ctx, rest)
}

// Ack acknowledges deliveries, and waits for the confirmation. [ErrDeliveryLost] means that some had lost their leases,
// as after a leader's crash, and are delivered again. The others are acknowledged.
func (b *Batch) Ack(ctx context.Context, deliveries ...*Delivery) error {
	return b.ack(ctx, ackIDsOf(deliveries))
}

func (b *Batch) ack(ctx context.Context, ids []batch.AckID) error {
	if len(ids) == 0 {
		return nil
	}
	lost, err := b.client.acknowledge(ctx, b.subscription, b.remove(ids))
	if err != nil {
		b.mu.Lock()
		defer b.mu.Unlock()
		for _, id := range ids {
			b.failedAcks[id] = true
		}
		return err
	}
	if lost > 0 {
		err := newError(ErrDeliveryLost, "%d of %d deliveries have no lease in %q", lost, len(ids), b.subscription)
		return err.withExecuted(lost < len(ids))
	}
	return nil
}

// Nack reports a failed attempt of deliveries. The cause has the effect of a [Handler]'s error, including [RetryAfter]
// and [DeadLetter]. With a nil cause, they are returned without counting as an attempt.
func (b *Batch) Nack(ctx context.Context, cause error, deliveries ...*Delivery) error {
	if len(deliveries) == 0 {
		return nil
	}
	nack := &pb.Nack{Untouched: true}
	if cause != nil {
		nack = nackFor(cause)
	}
	nack.AckIds = b.remove(ackIDsOf(deliveries))
	request := &pb.SubscribeRequest{Request: &pb.SubscribeRequest_Nack{Nack: nack}}
	if _, err := b.client.settle(ctx, b.subscription, request, b.client.requestTimeout); err != nil {
		return err
	}
	return nil
}

func ackIDsOf(deliveries []*Delivery) (ids []batch.AckID) {
	for _, d := range deliveries {
		ids = append(ids, d.ackID)
	}
	return ids
}

// remove stops extending leases, and returns their ids as text. If their settlement fails, they expire.
func (b *Batch) remove(ids []batch.AckID) (texts []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, id := range ids {
		delete(b.unsettled, id)
		delete(b.failedAcks, id)
		texts = append(texts, id.String())
	}
	if len(b.unsettled) == 0 {
		b.stopExtending()
	}
	return texts
}
