package quorate

import (
	"cmp"
	"context"
	"math"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/sync/semaphore"

	"example.com/quorate/sdks/go/internal/batch"
)

const (
	batchMessagesMax = 10_000
	// batchBytesMax leaves space below the broker's 17 MiB for the encoding of many small messages.
	batchBytesMax = 8 << 20
	// messageOverheadBytes is what a message takes from the buffer in addition to its content.
	messageOverheadBytes = 128
)

// Publisher publishes to one topic. It batches and compresses messages, and retries them until its delivery timeout.
// The broker recognises these retries, so they store nothing twice. A Publisher is safe for concurrent use.
//
// Once its topic is deleted, every message fails with [ErrTopicNotFound], even if the topic is created again.
type Publisher struct {
	publisherSettings
	client *Client
	topic  topicRef
	buffer *semaphore.Weighted
	// ctx ends when the publisher or its client is closed.
	ctx    context.Context
	cancel context.CancelFunc

	mu       sync.Mutex
	isClosed bool
	queues   map[uint32]*partitionQueue
	streams  map[route]*publishStream
	// Messages without a key go to one partition until it has got a batch's worth, or is idle.
	current, currentCount int
	unreported            *sendFailures // Nil if no Send has failed since the last Flush.
	paused                pausedKeys
}

// sendFailures sums up failed messages from Send.
type sendFailures struct {
	first  *Error
	unseen atomic.Int64 // The number of them whose receipts haven't returned the error.
}

type publisherSettings struct {
	batchMessages, batchBytes int
	bufferBytes               int64
	linger, deliveryTimeout   time.Duration
	sealer                    *Sealer
	partition                 *uint32 // Nil: chosen for each message.
	pausesKeys                bool
}

// PublisherOption configures a [Publisher].
type PublisherOption func(*publisherSettings)

// WithBatchSize limits a batch to 1 to 10,000 messages and up to 8 MiB. The defaults are 500 and 1,000,000. A larger
// message is sent alone.
func WithBatchSize(messages, bytes int) PublisherOption {
	return func(s *publisherSettings) { s.batchMessages, s.batchBytes = messages, bytes }
}

// WithLinger sets how long a batch waits to fill while an earlier one is in flight. The default is 5 ms. An idle
// publisher sends at once.
func WithLinger(linger time.Duration) PublisherOption {
	return func(s *publisherSettings) { s.linger = linger }
}

// WithBufferBytes limits the messages that have no outcome yet. The default is 64 MiB.
func WithBufferBytes(bytes int64) PublisherOption {
	return func(s *publisherSettings) { s.bufferBytes = bytes }
}

// WithDeliveryTimeout limits all attempts to publish a message. The default is 60 s. If a full queue has refused the
// last attempt, the error also matches [ErrQueueFull].
func WithDeliveryTimeout(timeout time.Duration) PublisherOption {
	return func(s *publisherSettings) { s.deliveryTimeout = timeout }
}

// WithSealer seals each message. The topic's size limit applies to the envelope.
func WithSealer(sealer Sealer) PublisherOption {
	return func(s *publisherSettings) { s.sealer = &sealer }
}

// ToPartition sends every message to this partition, whatever its ordering key. Use one publisher for each partition.
// The order of a key and the detection of a repeated DeduplicationID hold only within a partition. A [Keyed] topic
// refuses a message whose ordering key belongs to another partition.
func ToPartition(index uint32) PublisherOption {
	return func(s *publisherSettings) { s.partition = &index }
}

// Published describes a stored message.
type Published struct {
	ID        string
	Partition uint32
	Offset    uint64
	// Duplicate means that an earlier attempt, or a message with the same DeduplicationID, was stored. The other
	// fields describe that message.
	Duplicate bool
}

// Receipt is the future outcome of [Publisher.Send].
type Receipt struct {
	done      chan struct{}
	published Published
	err       *Error
	unseenIn  atomic.Pointer[sendFailures]
}

// Wait waits until the message is on disk on a majority of its replicas, or has failed. After an error with
// [NotExecuted], the message isn't stored. After one with [MaybeExecuted], it may be. If ctx ends, the publisher keeps
// trying, and Wait can be called again.
func (r *Receipt) Wait(ctx context.Context) (Published, error) {
	if !isDone(ctx, r.done) {
		return Published{}, contextError(ctx, nil).withExecuted(true)
	}
	if r.err != nil {
		if failures := r.unseenIn.Swap(nil); failures != nil {
			failures.unseen.Add(-1)
		}
		return Published{}, r.err
	}
	return r.published, nil
}

// isDone waits until done is closed or ctx ends, and reports whether done is closed.
func isDone(ctx context.Context, done <-chan struct{}) bool {
	select {
	case <-done:
	case <-ctx.Done():
	}
	select {
	case <-done:
		return true
	default:
		return false
	}
}

// NewPublisher returns a publisher for an existing topic. Close it or its client before the application exits.
func (c *Client) NewPublisher(ctx context.Context, topic string, options ...PublisherOption) (*Publisher, error) {
	s := publisherSettings{500, 1_000_000, 64 << 20, 5 * time.Millisecond, time.Minute, nil, nil, false}
	for _, option := range options {
		option(&s)
	}
	if err := cmp.Or(
		checkRange("the batch size in messages", s.batchMessages, 1, batchMessagesMax),
		checkRange("the batch size in bytes", s.batchBytes, 1, batchBytesMax),
		checkRange("the buffer size", s.bufferBytes, 1, math.MaxInt64),
		checkRange("the delivery timeout", s.deliveryTimeout, time.Millisecond, durationMax),
		checkRange("the linger time", s.linger, 0, s.deliveryTimeout),
	); err != nil {
		return nil, err
	}
	ref, err := c.router.resolve(ctx, topic)
	if err != nil {
		return nil, err
	}
	if s.partition != nil {
		count, _ := c.router.describe(ref)
		if err := checkPartitions(topic, count, *s.partition); err != nil {
			return nil, err
		}
	}
	p := &Publisher{
		publisherSettings: s,
		client:            c,
		topic:             ref,
		buffer:            semaphore.NewWeighted(s.bufferBytes),
		queues:            map[uint32]*partitionQueue{},
		streams:           map[route]*publishStream{},
		current:           rand.N(1 << 20),
	}
	p.ctx, p.cancel = context.WithCancel(c.ctx)
	c.publishers.Store(p, nil)
	return p, nil
}

// durationMax keeps sums of times and durations from overflowing.
const durationMax = 100 * 365 * 24 * time.Hour

func checkRange[T cmp.Ordered](name string, value, minimum, maximum T) *Error {
	if value < minimum || value > maximum {
		return newError(ErrInvalidSetting, "%s is %v; it must be %v to %v", name, value, minimum, maximum)
	}
	return nil
}

func checkPartitions(topic string, count int, indexes ...uint32) *Error {
	for _, index := range indexes {
		if int64(index) >= int64(count) {
			return newError(ErrPartitionNotFound, "topic %q has partitions 0 to %d, not %d", topic, count-1, index)
		}
	}
	return nil
}

// Publish sends a message and waits for its outcome, as [Receipt.Wait] does. Concurrent calls share batches.
func (p *Publisher) Publish(ctx context.Context, message Message) (Published, error) {
	receipt, err := p.enqueue(ctx, message, true)
	if err != nil {
		return Published{}, err
	}
	return receipt.Wait(ctx)
}

// Send queues a message, and waits only while the buffer is full. A partition stores messages in the order in which
// Send accepted them. Don't modify the message's data until it has an outcome. After an error, nothing was sent.
//
// If a message fails, so do the buffered later ones of its ordering key, with [ErrKeyPaused]. Among messages with a
// DeduplicationID, only [PauseKeysOnFailure] ensures that.
func (p *Publisher) Send(ctx context.Context, message Message) (*Receipt, error) {
	return p.enqueue(ctx, message, false)
}

func (p *Publisher) enqueue(ctx context.Context, message Message, isAwaited bool) (*Receipt, error) {
	ctx, endSpan := p.client.startPublish(ctx, p.topic.name)
	receipt, err := p.accept(ctx, message, isAwaited, endSpan)
	if err != nil {
		endSpan("", err)
	}
	return receipt, err
}

func (p *Publisher) accept(
	ctx context.Context, message Message, isAwaited bool, endSpan endPublish,
) (*Receipt, error) {
	if message.Attributes != nil || p.client.hasTracing || ctx.Value(traceKey{}) != nil { // Otherwise it needs no map.
		message.Attributes = p.client.traced(ctx, message.Attributes)
	}
	if err := message.check(); err != nil {
		return nil, err
	}
	if err := p.sealer.sealMessage(ctx, p.topic.name, &message); err != nil {
		return nil, err
	}
	partitions, limit := p.client.router.describe(p.topic)
	if partitions == 0 {
		return nil, topicDeleted(p.topic)
	}
	if uint64(len(message.Data)) > limit {
		return nil, newError(ErrMessageTooLarge, "Data has %d bytes; the limit of topic %q is %d", len(message.Data),
			p.topic.name, limit)
	}
	m := &queuedMessage{Message: message, isAwaited: isAwaited, Receipt: Receipt{done: make(chan struct{})}}
	m.endSpan = endSpan
	m.bytes = len(message.Data) + len(message.OrderingKey) + messageOverheadBytes
	for name, value := range message.Attributes {
		m.bytes += len(name) + len(value)
	}
	if p.buffer.Acquire(ctx, p.bufferShare(m)) != nil {
		return nil, contextError(ctx, nil)
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.isClosed || p.ctx.Err() != nil {
		p.buffer.Release(p.bufferShare(m))
		return nil, publisherClosed()
	}
	if p.paused.has(message.OrderingKey) {
		p.buffer.Release(p.bufferShare(m))
		return nil, p.keyPaused(message.OrderingKey)
	}
	m.acceptedAt = time.Now()
	index := p.choosePartition(cmp.Or(message.OrderingKey, message.DeduplicationID), partitions)
	if p.queues[index] == nil {
		p.queues[index] = newPartitionQueue(p, index)
	}
	p.queues[index].push(m)
	return &m.Receipt, nil
}

func publisherClosed() *Error { return newError(ErrClientClosed, "the publisher is closed") }

func (p *Publisher) bufferShare(m *queuedMessage) int64 { return min(int64(m.bytes), p.bufferBytes) }

// choosePartition skips failing partitions for a message without a key. The caller holds mu.
func (p *Publisher) choosePartition(key string, partitions int) uint32 {
	if p.partition != nil {
		return *p.partition
	}
	if key != "" {
		return batch.PartitionForKey(p.topic.id, key, partitions)
	}
	queue := func() *partitionQueue { return p.queues[uint32(p.current%partitions)] }
	if q := queue(); q == nil || !q.isRunning || q.isFailing.Load() || p.currentCount >= p.batchMessages {
		p.currentCount = 0
		for range partitions {
			p.current = (p.current + 1) % partitions
			if q := queue(); q == nil || !q.isFailing.Load() {
				break
			}
		}
	}
	p.currentCount++
	return uint32(p.current % partitions)
}

// Flush waits until every message accepted so far has an outcome. It returns the first error of a message from
// [Publisher.Send] that has failed since the previous Flush.
func (p *Publisher) Flush(ctx context.Context) error {
	failures, err := p.flush(ctx)
	if failures != nil {
		return failures.first
	}
	return err
}

func (p *Publisher) flush(ctx context.Context) (*sendFailures, error) {
	var newest []*queuedMessage
	p.mu.Lock()
	for _, q := range p.queues {
		if q.newest != nil {
			newest = append(newest, q.newest)
			q.flushed = len(q.waiting)
			q.wake.raise()
		}
	}
	p.mu.Unlock()
	for _, m := range newest { // A partition's messages get their outcomes in order.
		if !isDone(ctx, m.done) {
			return nil, contextError(ctx, nil).withExecuted(true)
		}
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	failures := p.unreported
	p.unreported = nil
	return failures, nil
}

// Close refuses new messages, and flushes. If ctx ends first, the remaining messages fail with [ErrClientClosed]. So
// if a signal cancels your context, pass [context.WithoutCancel] of it; the delivery timeout still limits the wait.
func (p *Publisher) Close(ctx context.Context) error {
	return p.closeAfter(func() error { return p.Flush(ctx) })
}

// closeWithClient is Close, but returns no error if the application has seen all failures.
func (p *Publisher) closeWithClient() error {
	return p.closeAfter(func() error {
		failures, err := p.flush(context.Background())
		if failures != nil && failures.unseen.Load() > 0 {
			return failures.first
		}
		return err
	})
}

func (p *Publisher) closeAfter(flush func() error) error {
	p.mu.Lock()
	p.isClosed = true
	p.mu.Unlock()
	defer p.client.publishers.Delete(p)
	defer p.cancel()
	err := flush()
	if err != nil { // A deferred Close drops its error.
		p.client.logger.Warn("quorate: a publisher is closed with messages that may not be stored",
			"topic", p.topic.name, "error", err)
	}
	return err
}

// resolve gives a message its outcome.
func (p *Publisher) resolve(m *queuedMessage, published Published, err *Error) {
	if err != nil && !m.isAwaited {
		p.mu.Lock()
		p.unreported = cmp.Or(p.unreported, &sendFailures{first: err})
		p.unreported.unseen.Add(1)
		m.unseenIn.Store(p.unreported)
		p.mu.Unlock()
	}
	if err != nil {
		m.endSpan("", err)
	} else {
		m.endSpan(published.ID, nil) // A nil *Error isn't a nil error.
	}
	m.published, m.err, m.Message = published, err, Message{}
	p.buffer.Release(p.bufferShare(m))
	close(m.done)
}
