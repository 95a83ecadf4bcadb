package quorate

import (
	"context"
	"errors"
	"fmt"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// messageRef identifies a message of the consumer's topic through all its deliveries.
type messageRef struct{ partition, offset uint64 }

func (l *lease) message() messageRef { return messageRef{uint64(l.key.partition), l.ackID.Offset()} }

// handlerRun is one call of the handler. It can outlive its lease, and adopt a redelivery of its message. The
// consumer's mutex guards its fields.
type handlerRun struct {
	consumer *consumer
	first    *lease // The delivery that the handler got.
	lease    *lease // The newest delivery of the message. Nil after a nack for the time limit.
	// transacted is the delivery that the handler has added to a transaction, if any.
	transacted  *lease
	ctx         context.Context
	cancel      context.CancelFunc // Nil until the handler is launched.
	startedAt   time.Time
	canceledAt  time.Time // Zero within the time limit.
	holdsKey    bool
	isHung      bool // The handler has ignored its canceled context for an ack deadline.
	sawLoss     bool // LeaseLost has returned true.
	isUnlimited bool // See LiftTimeLimit.
}

// start gives a delivery a handler slot. The caller holds mu, as for all methods in this file that don't lock it.
func (k *consumer) start(l *lease) {
	r := &l.run
	*r = handlerRun{consumer: k, first: l, lease: l, startedAt: time.Now()}
	k.running[l.message()] = r
	k.holdKey(r)
	if !k.announce(r) {
		k.launch(r)
	}
}

func (k *consumer) launch(r *handlerRun) {
	if k.handlerTimeout > 0 {
		r.ctx, r.cancel = context.WithTimeout(k.values, k.handlerTimeout)
	} else {
		r.ctx, r.cancel = context.WithCancel(k.values)
	}
	select {
	case k.jobs <- r:
	default:
		go k.work(r)
	}
}

// cancelHandlers ends the contexts of the handlers that have outlasted the shutdown.
func (k *consumer) cancelHandlers() {
	for _, r := range k.running {
		if r.cancel != nil {
			r.cancel()
		}
	}
}

// work runs handlers until the consumer ends, without mu. A new goroutine for each would have to grow its stack.
func (k *consumer) work(r *handlerRun) {
	for ; r != nil; r = <-k.jobs {
		d := r.first.delivery
		d.run, r.first.delivery = r, nil
		endSpan := func(error) {}
		handle := func() error {
			ctx := k.client.extract(r.ctx, d.Attributes)
			ctx, endSpan = k.client.StartSpan(ctx, Span{
				Operation: "process", Destination: d.Topic, Handler: k.name,
				Subscription: k.subscription, MessageID: d.ID, Attempt: d.Attempt,
			})
			if err := k.opener.openMessage(ctx, &d.ReceivedMessage); err != nil {
				return err
			}
			return k.handler(ctx, d)
		}
		k.client.runHandler(k.subscription, handle, func(err error) {
			endSpan(err)
			k.finish(r, err)
		})
	}
}

// finish settles the message of a handler that has returned.
func (k *consumer) finish(r *handlerRun, err error) {
	r.cancel()
	var nack *pb.Nack
	if err != nil {
		nack = nackFor(err)
		k.logFailure(r.first, err, nack.DeadLetter)
	}
	k.mu.Lock()
	defer k.mu.Unlock()
	now := time.Now()
	k.window.handlerFinished(now.Sub(r.startedAt))
	if l := r.lease; l != nil && l.chain != nil && now.After(l.expiresAt) {
		l.revokeFrom(l.number + 1) // The key's later leases may be younger, but they have ended with this one.
	}
	switch l := r.lease; {
	case l == nil:
		if nack == nil { // The broker accepts a late ack until it redelivers the message.
			k.ackElsewhere(r.first.ackID)
		}
	case l == r.first || r.settlesRedelivery(nack):
		k.settle(l, nack)
	default:
		k.release(l)
	}
	k.remove(r)
	k.dispatch()
}

func nackFor(err error) *pb.Nack {
	nack := &pb.Nack{Error: errorText(err, nackErrorBytesMax), DeadLetter: errors.As(err, new(*deadLetter))}
	if retry, ok := errors.AsType[*retryAfter](err); ok {
		nack.Pause = durationpb.New(retry.pause)
	}
	return nack
}

// settlesRedelivery reports whether the handler's result also holds for the redelivery that it has adopted.
func (r *handlerRun) settlesRedelivery(nack *pb.Nack) bool {
	switch {
	case !r.canceledAt.IsZero() || !r.first.ackID.SameGeneration(r.lease.ackID):
		return false
	case r.transacted != nil && r.transacted != r.lease:
		return false // The handler may have ignored DELIVERY_LOST, so an ack could lose the transaction's messages.
	}
	return nack == nil || nack.DeadLetter || r.lease.attempt == r.first.attempt // One run costs one attempt.
}

func (k *consumer) remove(r *handlerRun) {
	delete(k.running, r.first.message())
	if r.isHung {
		k.hung--
	}
	k.freeKey(r)
	k.progress.raise()
}

// adopt gives a redelivery to the handler that still has its message.
func (k *consumer) adopt(r *handlerRun, l *lease) {
	if r.lease != nil {
		k.release(r.lease) // Its credit returns with the response.
	}
	r.lease, l.delivery = l, nil
	k.holdKey(r)
}

// LeaseLost reports whether the consumer knows that the lease has ended: the message was cancelled by
// [Client.CancelMessageEvenIfRunning], or another consumer may get it. A long handler can check this between its steps,
// and stop early with an error. For a delivery of [Client.Fetch], it is always false.
func (d *Delivery) LeaseLost() bool {
	r := d.run
	if r == nil {
		return false
	}
	r.consumer.mu.Lock()
	defer r.consumer.mu.Unlock()
	isLost := r.lease == nil || !r.lease.isValid() || !r.first.ackID.SameGeneration(r.lease.ackID)
	r.sawLoss = r.sawLoss || isLost
	return isLost
}

// LiftTimeLimit keeps the lease until the handler returns, so that an outage doesn't fail a handler that only has to
// store its result. The handler's context still ends. If [Delivery.LeaseLost] has returned true, the work may have
// stopped early, so it does nothing, and returns false.
func (d *Delivery) LiftTimeLimit() bool {
	r := d.run
	if r == nil {
		return true
	}
	r.consumer.mu.Lock()
	defer r.consumer.mu.Unlock()
	r.isUnlimited = !r.sawLoss
	return r.isUnlimited
}

// ackIDForTransaction returns the ack id of the message's newest delivery.
func (d *Delivery) ackIDForTransaction() batch.AckID {
	r := d.run
	if r == nil {
		return d.ackID
	}
	r.consumer.mu.Lock()
	defer r.consumer.mu.Unlock()
	if r.transacted = r.first; r.lease != nil && r.first.ackID.SameGeneration(r.lease.ackID) {
		r.transacted = r.lease
	}
	return r.transacted.ackID
}

// supervise reports a handler's lost lease, and enforces its time limit.
func (k *consumer) supervise(r *handlerRun, now time.Time) {
	if r.cancel == nil {
		return
	}
	if l := r.lease; l != nil && !l.isValid() && !l.isLossReported {
		l.isLossReported = true
		k.warn("quorate: a running handler has lost its lease; another worker may get its message", l)
	}
	if r.canceledAt.IsZero() {
		if ran := now.Sub(r.startedAt); ran >= k.maxExtension+k.ackDeadline && !r.isUnlimited {
			r.canceledAt = now
			r.cancel()
			k.giveUp(r, fmt.Sprintf("the handler was canceled after %s", ran.Round(time.Second)))
		}
		return
	}
	if !r.isHung && now.Sub(r.canceledAt) >= k.ackDeadline {
		r.isHung = true
		k.hung++
		k.warn("quorate: a handler ignores its canceled context", r.first, "hung", k.hung, "concurrency", k.concurrency)
	}
	if r.lease != nil && now.Sub(r.lease.arrivedAt) >= k.ackDeadline {
		k.giveUp(r, "the canceled handler of an earlier attempt is still running")
	}
	if r.holdsKey { // Another worker may be able to continue the key.
		queue := k.busyKeys[r.first.key]
		for ; len(queue) > 0 && now.Sub(queue[0].arrivedAt) >= k.maxExtension+k.ackDeadline; queue = queue[1:] {
			k.waiting--
			k.release(queue[0])
		}
		k.busyKeys[r.first.key] = queue
	}
}

// giveUp nacks the message of a handler that hasn't returned. The handler keeps its ordering key.
func (k *consumer) giveUp(r *handlerRun, reason string) {
	k.logFailure(r.lease, errors.New(reason), false)
	k.settle(r.lease, &pb.Nack{Error: reason})
	r.lease = nil
}

// logFailure logs a final failure as an error, so that an error tracker reports it.
func (k *consumer) logFailure(l *lease, err error, isPermanent bool) {
	if isPermanent || l.isLastAttempt {
		k.client.logger.Error("quorate: an attempt failed for good", append(k.describe(l), "error", err)...)
	} else {
		k.warn("quorate: an attempt failed", l, "error", err)
	}
}

func (k *consumer) warn(text string, l *lease, details ...any) {
	k.client.logger.Warn(text, append(k.describe(l), details...)...)
}

func (k *consumer) describe(l *lease) (fields []any) {
	if k.name != "" {
		fields = append(fields, "handler", k.name)
	}
	return append(fields, "subscription", k.subscription, "message_id", l.ackID.MessageID(), "attempt", l.attempt)
}
