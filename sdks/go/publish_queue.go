package quorate

import (
	"cmp"
	"context"
	"errors"
	"math"
	"math/rand/v2"
	"sync/atomic"
	"time"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// batchesInFlightMax is below the 8 batches per producer that a partition remembers, so it recognises every retry.
	batchesInFlightMax = 5
	// batchTimeout is how long an attempt waits for its response.
	batchTimeout = 10 * time.Second
	// batchSpan limits the age difference within a batch, because all its messages time out with the oldest.
	batchSpan = time.Second
	// The broker stores a Publish call up to these limits as one batch.
	unaryMessagesMax, unaryBytesMax = 1000, 256 << 10
)

type queuedMessage struct {
	Message
	Receipt
	bytes      int
	acceptedAt time.Time
	endSpan    endPublish
	isAwaited  bool   // The caller of Publish gets the error, so Flush doesn't report it.
	isPaused   bool   // An earlier message of its key has failed.
	refusal    *Error // Why the message is left out of its batch.
}

// partitionQueue batches, sends and retries a publisher's messages for one partition.
//
// A batch keeps its stamp (epoch and sequence) through all attempts, so that the broker recognises a retry. It gets a
// new stamp only if no attempt with the old one was or will be stored. When a batch fails, the queue continues in the
// next epoch, which also fences the attempts that are still in transit.
type partitionQueue struct {
	publisher *Publisher
	partition partitionRef
	wake      signal
	isFailing atomic.Bool // The last attempt failed, so only the first batch is sent until one succeeds.

	// Guarded by the publisher's mutex.
	waiting      []*queuedMessage
	waitingBytes int
	flushed      int // The number of waiting messages that must not linger.
	newest       *queuedMessage
	isRunning    bool

	// Owned by the goroutine of run.
	window    []*pendingBatch
	next      batch.Stamp
	route     route // The route of the attempts in flight.
	pauses    backoff
	lastError *Error
}

// pendingBatch is a batch without an outcome.
type pendingBatch struct {
	messages    []*queuedMessage
	encoded     []byte
	attempt     *batchAttempt // Nil unless the batch is in flight.
	wasFirst    bool          // No earlier batch was pending when the attempt was sent.
	mayBeStored bool
}

func newPartitionQueue(p *Publisher, index uint32) *partitionQueue {
	producer := 1 + rand.Uint64N(math.MaxUint64) // 0 means no producer.
	return &partitionQueue{
		publisher: p, partition: partitionRef{p.topic, index}, wake: newSignal(), next: batch.Stamp{Producer: producer},
	}
}

// push adds a message. The caller holds the publisher's mutex.
func (q *partitionQueue) push(m *queuedMessage) {
	q.waiting, q.newest = append(q.waiting, m), m
	q.waitingBytes += m.bytes
	if !q.isRunning {
		q.isRunning = true
		go q.run()
	} else if len(q.waiting) == 1 || q.isFull() {
		q.wake.raise()
	}
}

func (q *partitionQueue) isFull() bool {
	return len(q.waiting) >= q.publisher.batchMessages || q.waitingBytes >= q.publisher.batchBytes
}

// run ends when every message has its outcome.
func (q *partitionQueue) run() {
	for {
		messages, lingerUntil, isEmpty := q.cut()
		switch {
		case isEmpty:
			return
		case messages == nil:
			q.step(lingerUntil)
		case messages[0].isPaused:
			for _, m := range messages {
				q.publisher.resolve(m, Published{}, q.publisher.keyPaused(m.OrderingKey))
			}
		case messages[0].DeduplicationID != "":
			q.publishDeduplicated(messages)
		default:
			b := &pendingBatch{messages: messages}
			q.stamp(b)
			q.window = append(q.window, b)
		}
	}
}

// cut takes the messages of the next batch if it is due. Otherwise it returns when it will be, if that is known.
func (q *partitionQueue) cut() (messages []*queuedMessage, lingerUntil time.Time, isEmpty bool) {
	p := q.publisher
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(q.waiting) == 0 {
		if len(q.window) == 0 {
			q.isRunning, q.newest, q.waiting = false, nil, nil
			q.isFailing.Store(false)
		}
		return nil, time.Time{}, !q.isRunning
	}
	first := q.waiting[0]
	isUnary := first.DeduplicationID != ""
	if len(q.window) > 0 {
		if isUnary || first.isPaused || len(q.window) >= batchesInFlightMax || q.isFailing.Load() {
			return nil, time.Time{}, false
		}
		if due := first.acceptedAt.Add(p.linger); !q.isFull() && q.flushed == 0 && time.Now().Before(due) {
			return nil, due, false
		}
	}
	countMax, bytesMax := p.batchMessages, p.batchBytes
	if isUnary {
		countMax, bytesMax = min(countMax, unaryMessagesMax), min(bytesMax, unaryBytesMax)
	}
	count, bytes := 1, first.bytes
	if isUnary && p.pausesKeys {
		countMax = countWithDistinctKeys(q.waiting[:min(len(q.waiting), countMax)])
	}
	for _, m := range q.waiting[1:min(len(q.waiting), countMax)] {
		isLate := m.acceptedAt.Sub(first.acceptedAt) > batchSpan
		if bytes+m.bytes > bytesMax || isLate || (m.DeduplicationID != "") != isUnary || m.isPaused != first.isPaused {
			break
		}
		count, bytes = count+1, bytes+m.bytes
	}
	messages, q.waiting = q.waiting[:count:count], q.waiting[count:]
	q.waitingBytes, q.flushed = q.waitingBytes-bytes, max(q.flushed-count, 0)
	return messages, time.Time{}, false
}

// stamp encodes a batch with the next sequence numbers.
func (q *partitionQueue) stamp(b *pendingBatch) {
	records := make([]batch.Record, 0, len(b.messages))
	for _, m := range b.messages {
		if m.refusal != nil {
			continue
		}
		records = append(records, batch.Record{
			TimeMs: milliseconds(m.acceptedAt), Key: m.OrderingKey, Attributes: m.Attributes, Data: m.Data,
			Priority: uint64(m.Priority), DeliverAtMs: milliseconds(m.DeliverAt), ExpireAtMs: milliseconds(m.ExpireAt),
		})
	}
	encoded := batch.Encode(q.partition.topic.id, q.partition.index, q.next, records)
	*b = pendingBatch{messages: b.messages, encoded: encoded}
	q.next.Sequence += uint64(len(records))
}

func (q *partitionQueue) deadline(messages []*queuedMessage) time.Time {
	return messages[0].acceptedAt.Add(q.publisher.deliveryTimeout)
}

// step sends the batches that may be sent, and handles the next event of the first batch.
func (q *partitionQueue) step(lingerUntil time.Time) {
	p, router, first := q.publisher, q.publisher.client.router, q.window[0]
	changed, deadline := router.changed(), q.deadline(first.messages)
	if first.attempt != nil && first.attempt.isAnswered() {
		q.answered(first)
		return
	}
	if err := q.obstacle(deadline); err != nil {
		q.giveUp(err)
		return
	}
	best, isConnected := router.pick(&q.partition)
	if first.attempt == nil {
		if q.route = best; !isConnected {
			q.lastError = router.noConnection()
			if err, isEverywhere := router.mismatch(); isEverywhere {
				q.giveUp(err)
				return
			}
		}
	} else if best.direct && q.route.direct && best != q.route {
		q.abandonAttempts() // The former leader may hang.
		return
	}
	for i, b := range q.window {
		if b.attempt == nil && q.route.node != nil && (i == 0 || !q.isFailing.Load()) {
			b.attempt, b.wasFirst = p.streamTo(q.route).send(q.partition, b.encoded), i == 0
		}
	}
	wakeAt := deadline
	if !lingerUntil.IsZero() {
		wakeAt = earlier(wakeAt, lingerUntil)
	}
	var answered <-chan struct{}
	if a := first.attempt; a != nil {
		if time.Since(a.sentAt) >= batchTimeout {
			router.demote(q.route.node)
			a.stream.fail(connectionLost("%s didn't respond within %s", q.route.node.address, batchTimeout))
		}
		answered, wakeAt = a.done, earlier(wakeAt, a.sentAt.Add(batchTimeout))
	}
	select {
	case <-answered:
	case <-q.wake:
	case <-changed:
	case <-time.After(time.Until(wakeAt)):
	case <-p.ctx.Done():
	}
}

func earlier(a, b time.Time) time.Time {
	if b.Before(a) {
		return b
	}
	return a
}

// obstacle returns the error that rules out further attempts, if any.
func (q *partitionQueue) obstacle(deadline time.Time) *Error {
	switch partitions, _ := q.publisher.client.router.describe(q.partition.topic); {
	case q.publisher.ctx.Err() != nil:
		return publisherClosed()
	case partitions == 0:
		return topicDeleted(q.partition.topic)
	case time.Now().Before(deadline):
		return nil
	case q.lastError != nil && q.lastError.Reason == ErrClusterMismatch:
		return q.lastError
	}
	err := newError(ErrDeadlineExceeded, "the delivery timeout of %s has passed", q.publisher.deliveryTimeout)
	if q.lastError != nil {
		err.Message += "; the last attempt failed with " + q.lastError.Error()
		if q.lastError.Reason == ErrQueueFull {
			err.cause = q.lastError
		}
	}
	err.retryable = true
	return err
}

// answered handles the response to the first batch.
func (q *partitionQueue) answered(first *pendingBatch) {
	a, router := first.attempt, q.publisher.client.router
	if a.err == nil {
		q.succeed()
		return
	}
	err := a.err
	q.abandonAttempts()
	q.lastError = err
	q.isFailing.Store(true)
	router.learn(q.route.node, q.partition, err)
	if q.removeRefused(err) {
		return
	}
	isOutOfSequence := err.Reason == ErrSequenceGap || err.Reason == ErrUnknownProducer
	isTransient := err.retryable || err.Reason == ErrInternal
	switch {
	case isOutOfSequence && !first.wasFirst: // The batch overtook its predecessor.
		return
	case isOutOfSequence && !first.mayBeStored: // The partition has forgotten the producer.
		q.nextEpoch()
	case !isTransient && !router.isMetadataLag(q.partition.topic, err):
		q.giveUp(err)
		return
	}
	sleep(q.publisher.ctx, min(q.pauses.after(err), time.Until(q.deadline(first.messages))))
}

func (q *partitionQueue) succeed() {
	first, p := q.window[0], q.partition
	offset := first.attempt.appended.BaseOffset
	for _, m := range first.messages {
		if m.refusal != nil {
			q.publisher.resolve(m, Published{}, m.refusal)
			continue
		}
		id := batch.MessageID(p.topic.id, p.index, offset)
		q.publisher.resolve(m, Published{id, p.index, offset, first.attempt.appended.Duplicate}, nil)
		offset++
	}
	q.window[0], q.window = nil, q.window[1:]
	q.pauses, q.lastError = backoff{}, nil
	q.isFailing.Store(false)
}

// abandonAttempts stops waiting for the attempts in flight, and records which batches they may have stored.
func (q *partitionQueue) abandonAttempts() {
	for _, b := range q.window {
		if a := b.attempt; a != nil {
			b.mayBeStored = b.mayBeStored || !a.isAnswered() || a.err == nil || a.err.Executed == MaybeExecuted
			b.attempt = nil
		}
	}
}

// giveUp fails the first batch. If it may be stored, so may the later ones that were sent, and they fail too. If it
// isn't stored, the gap in the sequence keeps all later ones from being stored, and they can get new stamps.
func (q *partitionQueue) giveUp(err *Error) {
	q.abandonAttempts()
	count, maybe := 1, q.window[0].mayBeStored
	for i, b := range q.window {
		if maybe && b.mayBeStored {
			count = i + 1
		}
	}
	failed := q.window[:count]
	q.window = q.window[count:]
	for _, b := range failed {
		q.pauseKeys(b.messages)
	}
	for _, b := range failed {
		failure := err.withExecuted(b.mayBeStored)
		for _, m := range b.messages {
			q.publisher.resolve(m, Published{}, cmp.Or(m.refusal, failure))
		}
	}
	q.nextEpoch()
}

func (q *partitionQueue) nextEpoch() {
	q.next.Epoch, q.next.Sequence = q.next.Epoch+1, 0
	for _, b := range q.window {
		q.stamp(b)
	}
}

// publishDeduplicated publishes messages with deduplication ids. The leader may drop some of them, so they can't have
// sequence numbers, and use the unary call. Their ids make retries safe.
func (q *partitionQueue) publishDeduplicated(messages []*queuedMessage) {
	p, deadline := q.publisher, q.deadline(messages)
	ctx, cancel := context.WithDeadline(p.ctx, deadline)
	defer cancel()
	request := &pb.PublishRequest{Topic: p.topic.name, Partition: &q.partition.index}
	for _, m := range messages {
		request.Messages = append(request.Messages, m.toWire())
	}
	results, maybe := make([]*pb.PublishResult, len(messages)), false
	conn := retryingConn{client: p.client, leaderOf: &q.partition, isIdempotent: true, inDoubt: &maybe}
	failure := q.obstacle(deadline)
	for pauses := (backoff{}); failure == nil; failure = q.obstacle(deadline) {
		response, err := pb.NewPublisherServiceClient(conn).Publish(ctx, request)
		if err != nil {
			if failure = fromRPC(err); failure.Reason == ErrCanceled {
				failure = publisherClosed()
			} else if errors.Is(failure, context.DeadlineExceeded) {
				if failure.Reason == ErrQueueFull {
					q.lastError = failure
				}
				if q.lastError != nil && q.lastError.Reason == ErrQueueFull {
					failure = cmp.Or(q.obstacle(deadline), failure)
				}
			}
			break
		}
		var transient *Error
		for i, result := range response.Results[:min(len(response.Results), len(results))] {
			if results[i].GetPublished() == nil {
				results[i] = result
			}
			if result.GetError() != nil {
				err := fromResult(result.GetError())
				if maybe = maybe || err.Executed == MaybeExecuted; err.retryable {
					transient = err
				}
			}
		}
		if q.lastError = transient; transient == nil {
			break
		}
		sleep(ctx, pauses.after(transient))
	}
	var failed []*queuedMessage
	for i, m := range messages {
		if results[i].GetPublished() == nil {
			failed = append(failed, m)
		}
	}
	q.pauseKeys(failed)
	for i, m := range messages {
		switch stored := results[i].GetPublished(); {
		case stored != nil:
			p.resolve(m, Published{stored.MessageId, stored.Partition, stored.Offset, stored.GetDuplicate()}, nil)
		case failure != nil:
			p.resolve(m, Published{}, failure.withExecuted(maybe))
		default:
			err := fromResult(results[i].GetError())
			p.resolve(m, Published{}, err.withExecuted(maybe || err.Executed == MaybeExecuted))
		}
	}
}
