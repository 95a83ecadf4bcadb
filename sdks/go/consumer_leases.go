package quorate

import (
	"slices"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// leaseTick separates the checks of leases, and is the age at which one is first extended. A delivery doesn't say
	// how long its lease is, and the ack deadline may just have been lowered to its minimum of 1 s.
	leaseTick = 200 * time.Millisecond
	// settingsInterval separates the reads of the subscription's settings.
	settingsInterval = 30 * time.Second
)

// followSettings applies changes of the subscription until the consumer ends. The streams report outages.
func (k *consumer) followSettings() {
	for sleep(k.ctx, settingsInterval) {
		if found, err := k.client.subscription(k.ctx, k.subscription, true); err == nil {
			k.applySettings(found)
		}
	}
}

func (k *consumer) applySettings(subscription *pb.Subscription) {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.ackDeadline = max(subscription.AckDeadline.AsDuration(), time.Second)
}

// keepLeases extends leases and supervises handlers until the consumer ends.
func (k *consumer) keepLeases() {
	for sleep(k.ctx, leaseTick) {
		k.mu.Lock()
		now := time.Now()
		k.noticeFreeze(now)
		for _, r := range k.running {
			k.supervise(r, now)
		}
		k.shrinkPrefetch(now)
		if k.hung >= k.slots() {
			// These leases expire without an attempt. A nack would return their credit, and bring them back here.
			for _, l := range k.prefetched {
				l.isLost = true
			}
		} else {
			k.releaseLost()
		}
		for _, s := range k.streams {
			k.extend(s, now)
		}
		for _, s := range k.kept {
			k.extend(s, now)
		}
		k.dispatch() // An isolation may have timed out.
		k.mu.Unlock()
	}
}

// releaseLost frees the credit of prefetched deliveries whose leases have ended. Otherwise they could fill the window,
// and keep out the redelivery that a running handler should adopt. A recalled delivery keeps its credit.
func (k *consumer) releaseLost() {
	k.prefetched = slices.DeleteFunc(k.prefetched, func(l *lease) bool {
		isExpired := l.isLost && l.nack == nil
		if isExpired {
			k.release(l)
		}
		return isExpired
	})
}

// noticeFreeze records a time in which the process didn't run. The deliveries that it now finds in its sockets may be
// that old. It is called at every tick and before every response, because either can be the first to run again.
func (k *consumer) noticeFreeze(now time.Time) {
	if gap := now.Sub(k.awakeAt); gap > 2*leaseTick {
		for _, s := range k.streams {
			s.frozenFor, s.arrivedBeforeFreeze = s.frozenFor+gap, s.arrived
		}
	}
	k.awakeAt = now
}

// extensionAnswered notes the outcome of the oldest unanswered extension. A node also reports a cancellation this way.
func (l *lease) extensionAnswered(outcome pb.Outcome) {
	l.extensionsAnswered++
	if len(l.unansweredExtensions) == 0 {
		return
	}
	if outcome == pb.Outcome_OUTCOME_DONE {
		l.expiresAt = l.unansweredExtensions[0]
	}
	l.unansweredExtensions = l.unansweredExtensions[1:]
}

func (k *consumer) extend(s *subscribeStream, now time.Time) {
	var due []*lease
	for _, l := range s.leases {
		if l.sent == pb.Action_ACTION_UNSPECIFIED && !l.isLost && !now.Before(l.extendAt) {
			due = append(due, l)
		}
	}
	for chunk := range slices.Chunk(due, ackIDsMax) {
		k.sendExtension(s, chunk, now)
	}
	for key, chain := range s.chains {
		if chain.leases == 0 && now.Sub(chain.revokedAt) > chainMemory {
			delete(s.chains, key)
		}
	}
}

// sendExtension also schedules the next one: three per ack deadline, so that a late one does no harm.
func (k *consumer) sendExtension(s *subscribeStream, leases []*lease, now time.Time) {
	extend := &pb.Extend{AckDeadline: durationpb.New(k.ackDeadline)}
	for _, l := range leases {
		l.extendAt = now.Add(k.ackDeadline/3 - leaseTick)
		l.unansweredExtensions = append(l.unansweredExtensions, now.Add(k.ackDeadline))
		extend.AckIds = append(extend.AckIds, l.ackID.String())
	}
	s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Extend{Extend: extend}})
}
