package quorate

import (
	"cmp"
	"context"
	"crypto/rand"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// HandleAttribute is the attribute of a check-back that holds the handle of its half message.
const HandleAttribute = "quorate.transaction"

// Transaction publishes messages to any topics and acknowledges deliveries, all or nothing. It holds at most 1,000
// messages and 4 MiB. It isn't safe for concurrent use.
type Transaction struct {
	// ID makes commits idempotent for at least ten minutes. It is random, unless you set it before the first commit.
	ID string

	client  *Client
	request *pb.CommitTransactionRequest
	primary *partitionRef
	invalid *Error
	isSent  bool
	inDoubt bool
}

// Committed is the result of [Transaction.Commit].
type Committed struct {
	// MessageIDs has an entry for each message. An empty one is committed, but its offset isn't known yet.
	MessageIDs []string
	// Duplicate means that a transaction with this ID was committed before, and that this call changed nothing.
	Duplicate bool
}

// Hold configures a half message. The zero value has no check-backs, and stays until it is decided.
type Hold struct {
	// CheckTopic gets copies of the first message, with [HandleAttribute], while the decision is overdue.
	CheckTopic string
	// CheckAfter is the time until the first check-back: by default 30 s.
	CheckAfter time.Duration
	// ExpireAfter is the time after which an undecided half message is discarded: 1 s to 24 h. By default, never.
	ExpireAfter time.Duration
}

// NewTransaction returns an empty transaction. Nothing is sent before Commit or Hold.
func (c *Client) NewTransaction() *Transaction {
	// Without the flag, a node of 0.5.0 can accept a delay beyond the retention, and lose the message.
	return &Transaction{ID: rand.Text(), client: c, request: &pb.CommitTransactionRequest{RefuseLongDelays: true}}
}

// Publish adds a message. Commit reports an invalid one.
func (t *Transaction) Publish(topic string, message Message) {
	t.invalid = cmp.Or(t.invalid, t.checkUnsent(), message.check())
	t.request.Messages = append(t.request.Messages, &pb.TransactionMessage{Topic: topic, Message: message.toWire()})
}

// Ack adds a delivery to acknowledge. All must belong to one subscription and partition. If another attempt has
// acknowledged the message, Commit fails with [ErrDeliveryLost]. So the results of a message are published only once.
func (t *Transaction) Ack(delivery *Delivery) {
	t.invalid = cmp.Or(t.invalid, t.checkUnsent())
	if other := t.request.Subscription; other != "" && other != delivery.subscription {
		t.invalid = newError(ErrInvalidSetting, "a transaction acknowledges deliveries of one subscription, not of %q "+
			"and %q", other, delivery.subscription)
	}
	t.request.Subscription = delivery.subscription
	t.request.AckIds = append(t.request.AckIds, delivery.ackIDForTransaction().String())
	if topic, ok := t.client.router.lookUp(delivery.Topic); ok {
		t.primary = &partitionRef{topic, delivery.Partition}
	}
}

func (t *Transaction) checkUnsent() *Error {
	if t.isSent {
		return newError(ErrInvalidSetting, "the transaction was changed after it was sent")
	}
	return nil
}

// Commit commits the transaction. After an error with [MaybeExecuted], calling it again is safe.
func (t *Transaction) Commit(ctx context.Context) (Committed, error) {
	response, err := t.send(ctx, nil)
	committed := Committed{Duplicate: response.GetDuplicate()}
	for _, published := range response.GetPublished() {
		committed.MessageIDs = append(committed.MessageIDs, published.MessageId)
	}
	return committed, err
}

// Hold stores the transaction as a half message: durable, but invisible until [Client.PublishHeld]. It returns the
// handle, with which any process can decide it. A half message can't acknowledge deliveries.
func (t *Transaction) Hold(ctx context.Context, hold Hold) (handle string, err error) {
	wire := &pb.Hold{CheckTopic: hold.CheckTopic}
	if hold.CheckAfter != 0 {
		wire.CheckAfter = durationpb.New(hold.CheckAfter)
	}
	if hold.ExpireAfter != 0 {
		wire.ExpireAfter = durationpb.New(hold.ExpireAfter)
	}
	response, err := t.send(ctx, wire)
	return response.GetHandle(), err
}

func (t *Transaction) send(ctx context.Context, hold *pb.Hold) (*pb.CommitTransactionResponse, error) {
	if t.invalid != nil {
		return nil, t.invalid.withExecuted(t.inDoubt)
	}
	endSpan := func(error) {}
	if len(t.request.Messages) > 0 {
		ctx, endSpan = t.client.startSend(ctx, t.request.Messages[0].Topic)
	}
	if !t.isSent {
		t.isSent, t.request.TransactionId = true, cmp.Or(t.ID, rand.Text())
		for _, m := range t.request.Messages {
			m.Message.Attributes = t.client.traced(ctx, m.Message.Attributes)
		}
	}
	t.request.Hold = hold
	conn := retryingConn{client: t.client, leaderOf: t.primary, isIdempotent: true, inDoubt: &t.inDoubt}
	response, err := pb.NewTransactionServiceClient(conn).CommitTransaction(ctx, t.request)
	t.inDoubt = t.inDoubt || err == nil // No later error may claim that nothing was committed.
	endSpan(err)
	return response, err
}

// PublishHeld publishes a half message. The first decision stands: the other one fails with [ErrTransactionDecided].
func (c *Client) PublishHeld(ctx context.Context, handle string) error {
	return c.decide(ctx, handle, pb.TransactionDecision_TRANSACTION_DECISION_PUBLISH)
}

// DiscardHeld discards a half message.
func (c *Client) DiscardHeld(ctx context.Context, handle string) error {
	return c.decide(ctx, handle, pb.TransactionDecision_TRANSACTION_DECISION_DISCARD)
}

func (c *Client) decide(ctx context.Context, handle string, decision pb.TransactionDecision) error {
	service := pb.NewTransactionServiceClient(retryingConn{client: c, isIdempotent: true})
	_, err := service.DecideTransaction(ctx, &pb.DecideTransactionRequest{Handle: handle, Decision: decision})
	return err
}
