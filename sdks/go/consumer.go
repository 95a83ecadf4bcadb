package quorate

import (
	"cmp"
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	ackIDsMax           = 1000
	prefetchMessagesMax = 500_000
	nackErrorBytesMax   = 512
	retryPauseMax       = 12 * time.Hour
)

// UnlimitedAttempts is the [Delivery.AttemptsLeft] of a subscription without a dead-letter topic.
const UnlimitedAttempts = -1

// Delivery is a message that a subscription has delivered to a handler.
type Delivery struct {
	ReceivedMessage
	// Attempt is 1 for the first attempt.
	Attempt int
	// LastError is the error of the previous attempt, if it reported one.
	LastError string
	// AttemptsLeft is how many attempts may follow this one, or [UnlimitedAttempts]. At 0, a failure makes the message
	// a dead letter.
	AttemptsLeft int

	subscription string
	ackID        batch.AckID
	runsAlone    bool        // The broker suspects the message of crashing a consumer.
	run          *handlerRun // Nil unless a handler has the delivery.
}

func delivered(wire *pb.Delivery, subscription string) (*Delivery, *Error) {
	id, ok := batch.ParseAckID(wire.GetAckId())
	if !ok {
		return nil, newError(ErrInternal, "the ack id %q has an unknown format", wire.GetAckId())
	}
	d := &Delivery{
		ReceivedMessage: received(wire.Message), Attempt: int(wire.DeliveryAttempt), LastError: wire.LastError,
		AttemptsLeft: UnlimitedAttempts, subscription: subscription, ackID: id, runsAlone: wire.RunAlone,
	}
	if wire.AttemptsLeft != nil {
		d.AttemptsLeft = int(*wire.AttemptsLeft)
	}
	return d, nil
}

// Handler processes a delivery. Returning nil acknowledges the message. An error or a panic counts as a failed attempt,
// and the subscription's retry policy applies.
type Handler func(ctx context.Context, delivery *Delivery) error

// RetryAfter wraps a handler's error, and sets the pause before the next attempt: at most 12 h.
func RetryAfter(pause time.Duration, err error) error {
	return &retryAfter{cmp.Or(err, errors.New("the handler asked for a retry")), min(max(pause, 0), retryPauseMax)}
}

type retryAfter struct {
	error
	pause time.Duration
}

func (r *retryAfter) Unwrap() error { return r.error }

// DeadLetter wraps a handler's error, and moves the message to the dead-letter topic without further attempts. If the
// subscription has no such topic, it is an ordinary failed attempt.
func DeadLetter(err error) error {
	return &deadLetter{cmp.Or(err, errors.New("the handler rejected the message"))}
}

type deadLetter struct{ error }

func (d *deadLetter) Unwrap() error { return d.error }

// Consume calls the handler for each message of a subscription, concurrently, until ctx ends. It extends the leases of
// its messages, follows failovers, and waits out outages. A message is handled at least once. Unless the subscription
// is [Unordered], it handles one message of a key at a time, and the next only after the previous one succeeded. A
// message that is redelivered while its handler runs, as after a leader's crash, gets that handler's result instead of
// a second call.
//
// When ctx ends, prefetched messages go to other consumers without counting as an attempt. Running handlers keep their
// contexts until the shutdown timeout. Consume returns nil once they have finished and their acks are confirmed.
func (c *Client) Consume(ctx context.Context, subscription string, handler Handler, options ...HandlerOption) error {
	settings, invalid := handlerSettingsWith(options)
	if invalid != nil {
		return invalid
	}
	var found *pb.Subscription
	var topic topicRef
	err := c.prepare(ctx, settings, subscription, func() (err error) {
		if found, err = c.subscription(ctx, subscription, true); err == nil {
			topic, err = c.router.resolve(ctx, found.Topic)
		}
		return err
	})
	if err != nil {
		return unlessCanceled(err)
	}
	settings.onReady()

	lifetime, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	keptCtx, cancelKept := context.WithCancel(context.WithoutCancel(ctx))
	defer cancelKept()
	k := &consumer{
		handlerSettings: settings,
		keptLeases:      keptLeases{keptCtx: keptCtx, kept: map[uint32]*subscribeStream{}},
		client:          c,
		ctx:             lifetime,
		values:          context.WithoutCancel(ctx),
		stop:            ctx,
		subscription:    subscription,
		handler:         handler,
		progress:        newSignal(),
		window:          newPrefetchWindow(settings),
		awakeAt:         time.Now(),
		jobs:            make(chan *handlerRun),
		streams:         map[*assignedStream]*subscribeStream{},
		running:         map[messageRef]*handlerRun{},
		busyKeys:        map[keyRef][]*lease{},
	}
	k.applySettings(found)
	k.assignment = &assignment{
		client: c, topic: topic, serve: k.serve, mayMove: k.closeIfIdle, leaderMoved: k.leaderMoved,
		addsPartitions: true, waitsOutOutages: c.waitsOutOutages(settings),
	}
	var failure *Error
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		failure = k.assignment.run(lifetime, nil)
	}()
	go k.keepLeases()
	go k.followSettings()
	isDone(ctx, ended)
	unfinished := k.shutDown()
	cancel()
	<-ended
	k.returnKept()
	close(k.jobs) // No handler starts after shutDown.
	if err := cmp.Or(failure, unfinished); err != nil {
		return err
	}
	return nil
}

// unlessCanceled treats cancellation as the regular way to stop.
func unlessCanceled(err error) error {
	if errors.Is(err, ErrCanceled) {
		return nil
	}
	return err
}

// consumer is the state of one call of Consume.
type consumer struct {
	handlerSettings
	client       *Client
	ctx          context.Context // Ends after the shutdown.
	values       context.Context // The parent of handlers' contexts. It never ends, so they needn't register with it.
	stop         context.Context // Ends when the shutdown should begin.
	subscription string
	handler      Handler
	assignment   *assignment
	progress     signal           // Raised when a handler or a settlement has finished.
	jobs         chan *handlerRun // Idle goroutines receive from it.

	mu sync.Mutex // Also guards the streams and leases.
	crashGuard
	keptLeases
	ackDeadline time.Duration
	window      prefetchWindow
	awakeAt     time.Time // When the process was last seen running.
	isStopping  bool
	streams     map[*assignedStream]*subscribeStream
	prefetched  []*lease
	running     map[messageRef]*handlerRun
	hung        int                 // The number of running handlers that ignore their canceled contexts.
	busyKeys    map[keyRef][]*lease // For each key with a running handler, the deliveries that wait for it.
	waiting     int                 // The number of deliveries in busyKeys.
	strayAcks   []string            // Acks whose stream has ended.
	isAcking    bool                // A goroutine is sending strayAcks.
	unconfirmed *Error              // The first failure of a stray ack.
}

type keyRef struct {
	partition uint32
	key       string
}

// lease is the consumer's state of a delivery that isn't settled.
type lease struct {
	delivery  *Delivery // Nil once a handler has it.
	ackID     batch.AckID
	key       keyRef
	bytes     int
	stream    *subscribeStream
	number    uint64    // Counts the stream's deliveries, from 1.
	chain     *keyChain // Nil unless the subscription is ordered.
	arrivedAt time.Time
	extendAt  time.Time
	expiresAt time.Time // The lease lasts at least until then.
	attempt   int
	sent      pb.Action  // The ack or nack that was sent, if any.
	nack      *pb.Nack   // The nack that was sent, without its ack id.
	run       handlerRun // Used if this delivery starts a handler. It saves an allocation.

	unansweredExtensions []time.Time // For each, the expiresAt that its confirmation gives.
	extensionsAnswered   int
	announcement         int // The extension whose response launches the handler, or 0.

	isLastAttempt, isLost, isLossReported, runsAlone bool
}

// isValid reports whether the delivery is still worth handling. Otherwise the broker will deliver it again.
func (l *lease) isValid() bool {
	s := l.stream
	isLeased := s.isOpen && !s.endedPartitions[l.key.partition] || l.isKept()
	return !l.isLost && isLeased && (l.chain == nil || l.number < l.chain.end)
}

// isStartable also requires that the lease hasn't run out. A process that was frozen hears of that only later, and
// another consumer may have the message's key by now.
func (l *lease) isStartable() bool { return l.isValid() && time.Now().Before(l.expiresAt) }

// dispatch starts handlers for prefetched deliveries. The caller holds mu, as for all methods below but shutDown.
func (k *consumer) dispatch() {
	if k.stop.Err() != nil {
		k.beginStopping()
	}
	for len(k.prefetched) > 0 && (k.isStopping || k.mayStart(k.prefetched[0])) {
		l := k.prefetched[0]
		k.prefetched[0], k.prefetched = nil, k.prefetched[1:]
		l.stream.take(l)
		queue, isBusy := k.busyKeys[l.key]
		switch r := k.running[l.message()]; {
		case k.isStopping || !l.isStartable():
			k.release(l)
		case r != nil && (!isBusy || !r.canceledAt.IsZero()):
			k.adopt(r, l)
		case !isBusy:
			k.start(l)
		case len(queue) == 0 || k.waiting < k.window.size/2:
			k.busyKeys[l.key] = append(queue, l)
			k.waiting++
		default:
			k.release(l) // Busy keys must not use up the credit.
		}
	}
}

// beginStopping makes the nodes drop their unused credit, so that the deliveries that are released don't come back.
func (k *consumer) beginStopping() {
	if k.isStopping {
		return
	}
	k.isStopping = true
	for _, s := range k.streams {
		s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Credit{Credit: &pb.Credit{Ends: true}}})
	}
}

func (k *consumer) slots() int { return k.concurrency + min(k.hung, k.spareSlots) }

func (k *consumer) mayStart(l *lease) bool { return len(k.running) < k.slots() && k.isolationAllows(l) }

// holdKey makes the later deliveries of an ordered key wait for a handler.
func (k *consumer) holdKey(r *handlerRun) {
	if l := r.lease; l.chain != nil {
		r.holdsKey = true
		if _, isBusy := k.busyKeys[l.key]; !isBusy {
			k.busyKeys[l.key] = nil
		}
	}
}

// freeKey starts the next valid delivery that waits for a handler's key.
func (k *consumer) freeKey(r *handlerRun) {
	if !r.holdsKey {
		return
	}
	r.holdsKey = false
	key := r.first.key
	for queue := k.busyKeys[key]; len(queue) > 0; queue = queue[1:] {
		k.waiting--
		next := queue[0]
		if next.isStartable() && k.stop.Err() == nil && k.mayStart(next) && k.running[next.message()] == nil {
			k.busyKeys[key] = queue[1:]
			k.start(next)
			return
		}
		k.release(next)
	}
	delete(k.busyKeys, key)
}

// release returns a delivery that no handler has seen. This counts as no attempt.
func (k *consumer) release(l *lease) { k.settle(l, &pb.Nack{Untouched: true}) }

// settle sends a nack, or an ack if nack is nil, unless the delivery has one already.
func (k *consumer) settle(l *lease, nack *pb.Nack) {
	switch {
	case l.sent != pb.Action_ACTION_UNSPECIFIED:
	case nack != nil:
		l.revokeChain()
		l.sent, l.nack = pb.Action_ACTION_NACK, nack
		if l.stream.isOpen { // Otherwise the lease ends with the stream, or the stream's end sends the nack.
			l.stream.nack(l)
		}
	case l.stream.isOpen:
		l.stream.ack(l)
	default:
		l.sent = pb.Action_ACTION_ACK
		delete(l.stream.leases, l.ackID)
		k.ackElsewhere(l.ackID)
	}
}

// ackElsewhere acknowledges a delivery through any node, in the background.
func (k *consumer) ackElsewhere(ackID batch.AckID) {
	k.strayAcks = append(k.strayAcks, ackID.String())
	if k.isAcking {
		return
	}
	k.isAcking = true
	go func() {
		k.mu.Lock()
		defer k.mu.Unlock()
		for len(k.strayAcks) > 0 {
			ackIDs := k.strayAcks
			k.strayAcks = nil
			k.mu.Unlock()
			var failure *Error
			for chunk := range slices.Chunk(ackIDs, ackIDsMax) {
				_, err := k.client.acknowledge(k.ctx, k.subscription, chunk)
				failure = cmp.Or(failure, err)
			}
			k.mu.Lock()
			// An earlier failure has led to a redelivery by now, which this consumer may have handled.
			if failure != nil && k.isStopping {
				k.unconfirmed = cmp.Or(k.unconfirmed, failure)
			}
		}
		k.isAcking = false
		k.progress.raise()
	}()
}

// shutDown releases the deliveries that no handler has, and waits for the others to be settled.
func (k *consumer) shutDown() *Error {
	timeout := time.After(k.shutdownTimeout)
	k.mu.Lock()
	defer k.mu.Unlock()
	k.beginStopping()
	for key, queue := range k.busyKeys {
		for _, l := range queue {
			k.release(l)
		}
		k.busyKeys[key] = nil
	}
	k.waiting = 0
	k.dispatch()
	if !k.await(func() bool { return !k.hasWork() }, timeout) {
		k.cancelHandlers()
		return shutdownTimedOut(k.shutdownTimeout)
	}
	return k.unconfirmed
}

// await unlocks mu until the condition holds. It returns false after the timeout.
func (k *consumer) await(condition func() bool, timeout <-chan time.Time) bool {
	for !condition() {
		k.mu.Unlock()
		select {
		case <-k.progress:
			k.mu.Lock()
		case <-timeout:
			k.mu.Lock()
			return false
		}
	}
	return true
}

func (k *consumer) hasWork() bool {
	for _, s := range k.streams {
		if len(s.leases) > 0 {
			return true
		}
	}
	return len(k.running) > 0 || len(k.kept) > 0 || k.isAcking
}
