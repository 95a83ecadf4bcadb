package quorate

import (
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// crashGuard makes the broker charge a crash to the message that causes it.
//
// The broker charges every delivery that is reported as taken and isn't settled. Those reports and the acks normally
// lag behind the handlers, because waiting for them would cost a round trip per message. After a sign of a crash, a
// handler waits until the node has them. A message that mustn't be charged for another one also runs alone.
//
// The consumer's mutex guards the fields, and the callers of the methods in this file hold it.
type crashGuard struct {
	announcementsLeft int         // The number of coming handlers that wait for the node.
	isolated          *handlerRun // The run that excludes others until its settlement is confirmed.
}

// classify notes what an arriving delivery says about crashes.
func (k *consumer) classify(l *lease) {
	mayHaveCrashed := l.delivery.runsAlone
	if mayHaveCrashed {
		// The cause is among the messages that the crashed worker had prefetched.
		k.announcementsLeft = len(k.prefetched) + k.window.most
	}
	// A last retry runs alone only on request, because handlers may wait for each other.
	isAtRisk := mayHaveCrashed || k.isolatesLastRetries && l.attempt > 1 && l.isLastAttempt
	l.runsAlone = k.isolationTimeout > 0 && isAtRisk
}

// isolationAllows reports whether a delivery may start beside the running handlers.
func (k *consumer) isolationAllows(l *lease) bool {
	if r := k.isolated; r != nil {
		isUnsettled := r.lease != nil && r.lease.stream.isOpen && r.lease.stream.leases[r.lease.ackID] != nil
		if isUnsettled && time.Since(r.startedAt) < k.isolationTimeout {
			return false
		}
		k.isolated = nil
	}
	if l.runsAlone {
		for _, r := range k.running {
			if r.canceledAt.IsZero() && time.Since(r.startedAt) < k.isolationTimeout {
				return false
			}
		}
	}
	return true
}

// announce reports whether the handler must wait for the node. If so, it sends the count of taken deliveries, and then
// an extension: the node handles requests in order, so its response confirms all earlier ones.
func (k *consumer) announce(r *handlerRun) bool {
	l, s := r.first, r.first.stream
	if l.attempt <= 1 && k.announcementsLeft == 0 {
		return false
	}
	k.announcementsLeft = max(k.announcementsLeft-1, 0)
	if l.runsAlone {
		k.isolated = r
	}
	if taken := s.credit.Taken; taken > 0 {
		s.credit.Taken = 0
		s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Credit{Credit: &pb.Credit{Taken: taken}}})
	}
	k.sendExtension(s, []*lease{l}, r.startedAt)
	l.announcement, s.isUrgent = l.extensionsAnswered+len(l.unansweredExtensions), true
	return true
}

// announced launches a handler that has waited for the node, or frees its slot if it must not run any more.
func (k *consumer) announced(l *lease) {
	r := k.running[l.message()]
	l.announcement = 0
	if r.lease == l && l.isStartable() && !k.isStopping && k.stop.Err() == nil {
		r.startedAt = time.Now()
		k.launch(r)
		return
	}
	k.release(r.lease)
	k.remove(r)
}
