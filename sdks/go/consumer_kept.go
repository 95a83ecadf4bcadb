package quorate

import (
	"context"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// keptRetryMin is the least time for which a nack or an extension is repeated, so that it outlasts a change of leader.
const keptRetryMin = 5 * time.Second

// keptLeases holds the deliveries whose leases have outlasted their streams, after a planned change of leader or the
// shutdown of a node. Their acks, nacks and extensions are unary calls to any node.
//
// The consumer's mutex guards the fields. The callers of the methods in this file hold it, unless those lock it.
type keptLeases struct {
	keptCtx context.Context // Outlasts the streams, because their ends may leave deliveries to return.
	// kept queues the requests of each partition, so that a partition without a leader delays no other.
	kept map[uint32]*subscribeStream
}

// isKept reports whether the node has said that the lease outlasts its stream.
func (l *lease) isKept() bool { return l.stream.keptPartitions[l.key.partition] }

// keepPartition returns the partition's deliveries that no handler has. Their crashes could no longer be charged,
// because only a stream reports what is taken.
func (k *consumer) keepPartition(s *subscribeStream, partition uint32) {
	s.keptPartitions[partition] = true
	k.releaseUnstarted(s, partition)
}

func (k *consumer) releaseUnstarted(s *subscribeStream, partition uint32) {
	for _, l := range s.leasesInOrder() {
		r := k.running[l.message()]
		if l.key.partition == partition && (r == nil || r.lease != l || r.cancel == nil) {
			l.isLost = true
			k.release(l)
		}
	}
}

// moveToUnaryCalls takes a delivery from its stream, and repeats what that has left unanswered.
func (k *consumer) moveToUnaryCalls(l *lease) {
	partition := l.key.partition
	s := k.kept[partition]
	if s == nil {
		s = newSubscribeStream()
		s.isUnary = true
		s.keptPartitions[partition], k.kept[partition] = true, s
		go k.serveKept(partition, s)
	}
	l.stream, l.extendAt, s.leases[l.ackID] = s, time.Time{}, l
	switch l.sent {
	case pb.Action_ACTION_ACK:
		s.ack(l)
	case pb.Action_ACTION_NACK:
		s.nack(l)
	}
}

// serveKept locks mu, and sends a partition's requests in their order until its deliveries are settled. If a request
// fails despite its retries, the leases count as lost.
func (k *consumer) serveKept(partition uint32, s *subscribeStream) {
	k.mu.Lock()
	defer k.mu.Unlock()
	for len(s.leases) > 0 && k.keptCtx.Err() == nil {
		if len(s.requests) == 0 {
			k.mu.Unlock()
			isDone(k.keptCtx, s.wake)
			k.mu.Lock()
			continue
		}
		request, timeout := s.requests[0], k.client.requestTimeout
		s.requests = s.requests[1:]
		if request.GetAck() == nil { // After an ack deadline, the lease has expired anyway.
			timeout = max(min(timeout, k.ackDeadline), keptRetryMin)
		}
		k.mu.Unlock()
		settlements, err := k.client.settle(k.keptCtx, k.subscription, request, timeout)
		k.mu.Lock()
		for _, settlement := range settlements {
			k.settledRange(s, settlement, 0)
		}
		if err != nil {
			k.client.logger.Debug("quorate: kept leases are lost", "subscription", k.subscription, "error", err)
			break
		}
		k.dispatch()
	}
	delete(k.kept, partition)
	clear(s.keptPartitions)
	k.abandon(s)
}

// returnKept locks mu, and nacks the kept deliveries that are unsettled at the consumer's end. They would otherwise
// wait for their ack deadlines.
func (k *consumer) returnKept() {
	timeout := time.After(closeTimeout)
	k.mu.Lock()
	defer k.mu.Unlock()
	for _, s := range k.kept {
		for _, l := range s.leasesInOrder() {
			k.settle(l, &pb.Nack{Pause: durationpb.New(0)})
		}
	}
	k.await(func() bool { return len(k.kept) == 0 }, timeout)
}
