package quorate

import (
	"cmp"
	"context"
	"iter"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// statusWait is how long one request of [Client.WaitForMessage] waits at its node.
const statusWait = 10 * time.Second

// MessageState is the state of a message in a subscription.
type MessageState = pb.MessageState

// The states of a message. Those from StateDone on are ends.
const (
	// StateScheduled means that its DeliverAt is in the future.
	StateScheduled = pb.MessageState_MESSAGE_STATE_SCHEDULED
	// StateWaiting means that it is due, and that no attempt has failed.
	StateWaiting = pb.MessageState_MESSAGE_STATE_WAITING
	// StateRunning means that a consumer has it, and hasn't merely prefetched it.
	StateRunning = pb.MessageState_MESSAGE_STATE_RUNNING
	// StateRetrying means that an attempt has failed, and that another follows.
	StateRetrying = pb.MessageState_MESSAGE_STATE_RETRYING
	// StateDone means that it was acknowledged.
	StateDone = pb.MessageState_MESSAGE_STATE_DONE
	// StateDead means that it became a dead letter. [Client.Redrive] makes it wait again.
	StateDead = pb.MessageState_MESSAGE_STATE_DEAD
	// StateCancelled means that [Client.CancelMessage] was in time.
	StateCancelled = pb.MessageState_MESSAGE_STATE_CANCELLED
	// StateExpired means that its ExpireAt passed before it was acknowledged.
	StateExpired = pb.MessageState_MESSAGE_STATE_EXPIRED
	// StateUnknown means that it was removed or never existed, that the subscription doesn't take it, or that its end
	// wasn't recorded.
	StateUnknown = pb.MessageState_MESSAGE_STATE_UNKNOWN
)

// MessageStatus is what has become of a message in a subscription.
type MessageStatus struct {
	State MessageState
	// Attempts counts the attempts so far, with the running one, while the message is running, retrying or dead.
	Attempts int
	// NextTime is when the message is due, while it is scheduled or retrying.
	NextTime time.Time
	// LastError is the text of the last failed attempt, if it is known, while the message is running, retrying or dead.
	LastError string
}

// HasEnded reports whether no attempt runs or follows: the message is done, dead, cancelled, expired or unknown.
func (s MessageStatus) HasEnded() bool { return s.State >= StateDone }

func messageStatusOf(wire *pb.MessageStatus) MessageStatus {
	return MessageStatus{
		State:     cmp.Or(wire.GetState(), StateUnknown),
		Attempts:  int(wire.GetAttempts()),
		NextTime:  timeOf(wire.GetNextTime()),
		LastError: wire.GetLastError(),
	}
}

// messageService retries every call. Its timeouts allow for a request that waits this long at its node.
func (c *Client) messageService(wait time.Duration) pb.MessageServiceClient {
	return pb.NewMessageServiceClient(retryingConn{client: c, isIdempotent: true, wait: wait})
}

// MessageStatus returns the status of a message in a subscription. For a task of a bus, subscription may be empty.
//
// The sender of a task may ask without a permission on its subscription.
func (c *Client) MessageStatus(ctx context.Context, subscription, id string) (MessageStatus, error) {
	return c.messageStatus(ctx, subscription, id, 0)
}

func (c *Client) messageStatus(
	ctx context.Context, subscription, id string, wait time.Duration,
) (MessageStatus, error) {
	request := &pb.GetMessageStatusRequest{MessageId: id, Subscription: subscription, Wait: durationpb.New(wait)}
	response, err := c.messageService(wait).GetMessageStatus(ctx, request)
	if err != nil {
		return MessageStatus{}, err
	}
	return messageStatusOf(response.Status), nil
}

// WaitForMessage is [Client.MessageStatus], but returns once the message [MessageStatus.HasEnded]. Only ctx limits the
// wait; if it has no deadline, [WithRequestTimeout] limits an outage. With an error, such as that of an ended ctx, the
// status is the last one that a node has reported, or else the zero value. Many concurrent waits of a client share one
// stream, which reports only ends.
func (c *Client) WaitForMessage(ctx context.Context, subscription, id string) (last MessageStatus, _ error) {
	for !last.HasEnded() {
		status, err := c.nextStatus(ctx, subscription, id)
		if err != nil {
			return last, err
		}
		last = status
	}
	return last, nil
}

// Cancellation is the result of [Client.CancelMessage].
type Cancellation struct {
	Cancelled bool          // It was in time, so no further attempt begins.
	Status    MessageStatus // The status afterwards, which says why it wasn't.
}

// CancelMessage settles a message that is scheduled, waiting or retrying, so that one subscription doesn't deliver it.
// The message stays in its topic. Being too late is no error, and repeating the call is safe. The arguments and errors
// are those of [Client.MessageStatus].
func (c *Client) CancelMessage(ctx context.Context, subscription, id string) (Cancellation, error) {
	return c.cancelMessage(ctx, &pb.CancelMessageRequest{MessageId: id, Subscription: subscription})
}

// CancelMessageEvenIfRunning is [Client.CancelMessage], but also cancels a running message. The message gets no
// further attempt. Its handler may still finish, and can check [Delivery.LeaseLost].
func (c *Client) CancelMessageEvenIfRunning(ctx context.Context, subscription, id string) (Cancellation, error) {
	request := &pb.CancelMessageRequest{MessageId: id, Subscription: subscription, EvenIfRunning: true}
	return c.cancelMessage(ctx, request)
}

func (c *Client) cancelMessage(ctx context.Context, request *pb.CancelMessageRequest) (Cancellation, error) {
	response, err := c.messageService(0).CancelMessage(ctx, request)
	if err != nil {
		return Cancellation{}, err
	}
	return Cancellation{response.Cancelled, messageStatusOf(response.Status)}, nil
}

// MessageQuery selects messages for [Client.ListMessages]. The zero value selects all.
type MessageQuery struct {
	States      []MessageState // Only messages in one of these states.
	Partitions  []uint32
	Start       Position  // Where to begin in each partition.
	Before      time.Time // Only messages that were published before this time.
	OrderingKey string
	Filter      string // A CEL expression, as in WithFilter.
	WithoutData bool   // Leaves Data empty.
	NewestFirst bool   // Reads backwards down to Start, and merges the partitions by publish time.
}

// ListedMessage is a message with its status in a subscription.
type ListedMessage struct {
	ReceivedMessage
	Status MessageStatus
}

// ListMessages iterates over the messages that a subscription takes, by default by partition and offset. It reads the
// topic, so it takes longer the more messages that has. An error is the last item.
func (c *Client) ListMessages(
	ctx context.Context, subscription string, query MessageQuery,
) iter.Seq2[ListedMessage, error] {
	return func(yield func(ListedMessage, error) bool) {
		if subscription == "" { // The broker would miss a topic instead.
			yield(ListedMessage{}, newError(ErrInvalidName, "the subscription is empty").with("field", "subscription"))
			return
		}
		for request := query.toWire(subscription); ; {
			page, err := c.messageService(0).ListMessages(ctx, request)
			if err == nil && len(page.Statuses) != len(page.Messages) {
				err = newError(ErrInternal, "the node has listed messages without their states")
			}
			if err != nil {
				yield(ListedMessage{}, err)
				return
			}
			for i, message := range page.Messages {
				if !yield(ListedMessage{received(message), messageStatusOf(page.Statuses[i])}, nil) {
					return
				}
			}
			if request.PageToken = page.NextPageToken; request.PageToken == "" {
				return
			}
		}
	}
}

func (q MessageQuery) toWire(subscription string) *pb.ListMessagesRequest {
	request := &pb.ListMessagesRequest{
		Subscription: subscription, States: q.States, Partitions: q.Partitions, Start: q.Start.toWire(),
		OrderingKey: q.OrderingKey, Filter: q.Filter, WithoutData: q.WithoutData, PageSize: 1000,
		NewestFirst: q.NewestFirst,
	}
	if !q.Before.IsZero() {
		request.EndTime = timestamppb.New(q.Before)
	}
	return request
}
