package quorate

import (
	"context"
	"sync"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// ownCallsMax is how many waits of a client are calls of their own.
	ownCallsMax = 32
	// watchesMax is a node's limit for one stream. Further waits queue for a place on it.
	watchesMax = 50_000
)

// waits keeps a client's waits for messages from crowding out its other calls.
//
// The first waits are calls of their own, which report an end soonest. All further ones share a WatchMessages stream,
// and move to a new one when it fails.
type waits struct {
	ownCalls chan struct{}
	watches  chan struct{}

	mu     sync.Mutex
	lastID uint64
	stream *waitStream // Open while it has watches.
	pauses backoff
	openAt time.Time // The earliest time for the next stream.
}

func newWaits() *waits {
	return &waits{ownCalls: make(chan struct{}, ownCallsMax), watches: make(chan struct{}, watchesMax)}
}

type waitStream struct {
	requests sendQueue[pb.WatchMessagesRequest]
	ends     map[uint64]chan *pb.MessageWatchResult // Guarded by the mutex of waits.
	cancel   context.CancelFunc
	failed   chan struct{} // Closed once err is set.
	err      *Error
}

// nextStatus waits for some time for the end of a message, and returns its status.
func (c *Client) nextStatus(ctx context.Context, subscription, id string) (MessageStatus, error) {
	select {
	case c.waits.ownCalls <- struct{}{}:
		defer func() { <-c.waits.ownCalls }()
		return c.messageStatus(ctx, subscription, id, statusWait)
	default:
	}

	select {
	case c.waits.watches <- struct{}{}:
		defer func() { <-c.waits.watches }()
		return c.watchUntilEnd(ctx, subscription, id)
	case <-ctx.Done():
		return MessageStatus{}, contextError(ctx, nil)
	}
}

// watchUntilEnd renews a watch after temporary failures. Without a deadline, the request timeout limits an outage.
func (c *Client) watchUntilEnd(ctx context.Context, subscription, id string) (MessageStatus, error) {
	_, hasDeadline := ctx.Deadline()
	for failingSince, pauses := time.Now(), (backoff{}); ; {
		began := time.Now()
		end, err := c.watchMessage(ctx, subscription, id)
		if err == nil {
			return messageStatusOf(end), nil
		}
		if time.Since(began) >= statusWait { // A node reports a missing leader sooner, so this watch has worked.
			failingSince, pauses = time.Now(), backoff{}
		}
		if !err.retryable || !hasDeadline && time.Since(failingSince) >= c.requestTimeout {
			return MessageStatus{}, err
		}
		if !sleep(ctx, pauses.after(err)) {
			return MessageStatus{}, contextError(ctx, err)
		}
	}
}

// watchMessage waits on the current stream for a message's end.
func (c *Client) watchMessage(ctx context.Context, subscription, id string) (*pb.MessageStatus, *Error) {
	watch := &pb.MessageWatch{MessageId: id, Subscription: subscription}
	if isMarshalError(watch) { // It would break the stream of all waits.
		return nil, newError(ErrInvalidArgument, "the message id %q or the subscription isn't UTF-8", id)
	}
	end := make(chan *pb.MessageWatchResult, 1)
	stream := c.addWatch(watch, end)
	defer c.waits.remove(stream, watch.WatchId)

	select {
	case result := <-end:
		if failure := result.GetError(); failure != nil {
			return nil, fromResult(failure)
		}
		return result.GetStatus(), nil
	case <-stream.failed:
		return nil, stream.err
	case <-ctx.Done():
		return nil, contextError(ctx, nil)
	}
}

// addWatch sets the watch's id, and sends it.
func (c *Client) addWatch(watch *pb.MessageWatch, end chan *pb.MessageWatchResult) *waitStream {
	w := c.waits
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stream == nil {
		ctx, cancel := context.WithCancel(c.ctx)
		w.stream = &waitStream{
			ends: map[uint64]chan *pb.MessageWatchResult{}, cancel: cancel, failed: make(chan struct{}),
		}
		w.stream.requests.wake = newSignal()
		go c.runWaitStream(ctx, w.stream, w.openAt)
	}

	w.lastID++
	watch.WatchId = w.lastID
	w.stream.ends[watch.WatchId] = end
	w.stream.requests.push(&pb.WatchMessagesRequest{Add: []*pb.MessageWatch{watch}})
	return w.stream
}

func (w *waits) remove(stream *waitStream, watchID uint64) {
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stream != stream {
		return
	}

	if _, isOpen := stream.ends[watchID]; isOpen {
		delete(stream.ends, watchID)
		stream.requests.push(&pb.WatchMessagesRequest{Remove: []uint64{watchID}})
	}
	if len(stream.ends) == 0 {
		w.stream = nil
		stream.cancel()
	}
}

func (c *Client) runWaitStream(ctx context.Context, stream *waitStream, openAt time.Time) {
	defer stream.cancel()
	sleep(ctx, time.Until(openAt))
	began := time.Now()
	err := c.followWaitStream(ctx, stream)
	if c.ctx.Err() != nil {
		err = clientClosed()
	}

	w := c.waits
	w.mu.Lock()
	defer w.mu.Unlock()
	if w.stream == stream {
		if time.Since(began) >= streamLifeMin {
			w.pauses = backoff{}
		}
		w.stream, w.openAt = nil, time.Now().Add(w.pauses.after(err))
	}
	stream.err = err.withExecuted(false)
	close(stream.failed)
}

func (c *Client) followWaitStream(ctx context.Context, stream *waitStream) *Error {
	waiting, cancel := context.WithTimeout(ctx, outageQuiet)
	defer cancel()
	to, failure := c.router.await(waiting, nil)
	if failure != nil {
		return failure
	}
	ctx, stop := c.router.whileAnswering(ctx, to.node)
	defer stop()
	call, failure := c.begin(ctx, to)
	if failure != nil {
		return failure
	}
	watches, err := pb.NewMessageServiceClient(to.node.conn).WatchMessages(call.ctx)
	if err != nil {
		return call.failed(err)
	}
	go stream.requests.run(ctx, watches.Send)

	for {
		response, err := watches.Recv()
		if err != nil {
			return call.failed(err)
		}

		c.waits.mu.Lock()
		for _, result := range response.Results {
			if end, isOpen := stream.ends[result.WatchId]; isOpen {
				delete(stream.ends, result.WatchId)
				end <- result
			}
		}
		c.waits.mu.Unlock()
	}
}
