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
	// pollsMax limits the concurrent polls of the other waits.
	pollsMax = 16
	// pollPause is the pause after a poll, and between a stream's failure and the next stream.
	pollPause = time.Second
)

// waits keeps a client's waits for messages from crowding out its other calls.
//
// The first waits are calls of their own, which report an end soonest. All further ones share a WatchMessages stream.
// If the stream can't report an end, the wait polls. A poll has the retries and the errors of any call.
type waits struct {
	ownCalls chan struct{}
	polls    chan struct{}

	mu       sync.Mutex
	lastID   uint64
	stream   *waitStream // Open while it has watches.
	failedAt time.Time
}

func newWaits() *waits {
	return &waits{ownCalls: make(chan struct{}, ownCallsMax), polls: make(chan struct{}, pollsMax)}
}

type waitStream struct {
	requests sendQueue[pb.WatchMessagesRequest]
	ends     map[uint64]chan *pb.MessageStatus // Guarded by the mutex of waits.
	ctx      context.Context                   // Ends with the stream.
	cancel   context.CancelFunc
}

// nextStatus waits for some time for the end of a message, and returns its status.
func (c *Client) nextStatus(ctx context.Context, subscription, id string) (MessageStatus, error) {
	select {
	case c.waits.ownCalls <- struct{}{}:
		defer func() { <-c.waits.ownCalls }()
		return c.messageStatus(ctx, subscription, id, statusWait)
	default:
	}

	if end := c.watchMessage(ctx, subscription, id); end != nil {
		return messageStatusOf(end), nil
	}

	status, err := c.pollStatus(ctx, subscription, id)
	if err == nil && !status.HasEnded() {
		sleep(ctx, pollPause)
	}
	return status, err
}

func (c *Client) pollStatus(ctx context.Context, subscription, id string) (MessageStatus, error) {
	ctx, cancel := withTimeout(ctx, c.requestTimeout)
	defer cancel()
	select {
	case c.waits.polls <- struct{}{}:
		defer func() { <-c.waits.polls }()
		return c.messageStatus(ctx, subscription, id, 0)
	case <-ctx.Done():
		return MessageStatus{}, contextError(ctx, nil)
	}
}

// watchMessage waits on the stream for a message's end. It returns nil if the watch or the stream has failed, or if ctx
// has ended.
func (c *Client) watchMessage(ctx context.Context, subscription, id string) *pb.MessageStatus {
	watch := &pb.MessageWatch{MessageId: id, Subscription: subscription}
	end := make(chan *pb.MessageStatus, 1)
	stream := c.addWatch(watch, end)
	if stream == nil {
		return nil
	}
	defer c.waits.remove(stream, watch.WatchId)

	select {
	case status := <-end:
		return status
	case <-stream.ctx.Done():
	case <-ctx.Done():
	}
	return nil
}

// addWatch sets the watch's id, and sends it. It returns nil if a stream has just failed.
func (c *Client) addWatch(watch *pb.MessageWatch, end chan *pb.MessageStatus) *waitStream {
	w := c.waits
	w.mu.Lock()
	defer w.mu.Unlock()
	if time.Since(w.failedAt) < pollPause {
		return nil
	}

	if w.stream == nil {
		w.stream = &waitStream{ends: map[uint64]chan *pb.MessageStatus{}}
		w.stream.requests.wake = newSignal()
		w.stream.ctx, w.stream.cancel = context.WithCancel(c.ctx)
		go c.runWaitStream(w.stream)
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

func (c *Client) runWaitStream(stream *waitStream) {
	defer stream.cancel()
	err := c.followWaitStream(stream)

	c.waits.mu.Lock()
	defer c.waits.mu.Unlock()
	if c.waits.stream == stream {
		c.logger.Debug("quorate: the stream for waits failed, polling instead", "error", err)
		c.waits.stream = nil
		c.waits.failedAt = time.Now()
	}
}

func (c *Client) followWaitStream(stream *waitStream) error {
	call, err := pb.NewMessageServiceClient(c.Conn()).WatchMessages(stream.ctx)
	if err != nil {
		return err
	}
	go stream.requests.run(stream.ctx, call.Send)

	for {
		response, err := call.Recv()
		if err != nil {
			return err
		}

		c.waits.mu.Lock()
		for _, result := range response.Results {
			if end, isOpen := stream.ends[result.WatchId]; isOpen {
				delete(stream.ends, result.WatchId)
				end <- result.GetStatus()
			}
		}
		c.waits.mu.Unlock()
	}
}
