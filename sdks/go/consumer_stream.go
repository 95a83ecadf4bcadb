package quorate

import (
	"cmp"
	"context"
	"io"
	"maps"
	"math"
	"slices"
	"time"

	"google.golang.org/protobuf/proto"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// closeTimeout limits the wait for a node to end a stream that the client has closed. If the call were cut off
	// instead, the node would assume a crash, and count a delivery in transit as an attempt.
	closeTimeout = 2 * time.Second
	// moveGrace is the part of closeTimeout in which a former leader can still report that it has kept the leases.
	moveGrace = time.Second
	// chainMemory is how long a revoked chain is remembered, because more of its deliveries may be in transit.
	chainMemory = time.Minute
	// busyWritePause separates the writes of a consumer with prefetched messages. Larger acks cost the broker less.
	busyWritePause = time.Millisecond
)

// subscribeStream is one Subscribe call, or takes its place for [keptLeases]. The consumer's mutex guards its fields.
type subscribeStream struct {
	isOpen          bool
	endedPartitions map[uint32]bool
	keptPartitions  map[uint32]bool
	leases          map[batch.AckID]*lease
	chains          map[keyRef]*keyChain
	arrived         uint64
	isUnary         bool // It queues the requests of kept leases for unary calls, which take no ranges.

	// granted is the credit in messages: unused at the node, used by unsettled deliveries, or about to be returned.
	granted int
	// frozenFor is how much older than their arrival deliveries may be. The node's response to a request about a
	// delivery after arrivedBeforeFreeze shows that the stream has caught up.
	frozenFor           time.Duration
	arrivedBeforeFreeze uint64

	// The writer sends these next.
	wake     signal
	requests []*pb.SubscribeRequest
	credit   *pb.Credit
	isUrgent bool // A handler waits for the response to one of the requests.
	// The newest ack, and the number of acks in its request.
	lastAck batch.AckID
	acks    int
}

// keyChain is the consecutive deliveries of one ordering key. When one is nacked or loses its lease, the broker revokes
// the later ones.
type keyChain struct {
	end       uint64 // Deliveries from this number on are revoked.
	leases    int
	revokedAt time.Time
}

func (l *lease) revokeChain() { l.revokeFrom(l.number) }

func (l *lease) revokeFrom(number uint64) {
	if l.chain != nil {
		l.chain.end, l.chain.revokedAt = min(l.chain.end, number), time.Now()
	}
}

func newSubscribeStream() *subscribeStream {
	return &subscribeStream{
		isOpen:          true,
		endedPartitions: map[uint32]bool{},
		keptPartitions:  map[uint32]bool{},
		leases:          map[batch.AckID]*lease{},
		chains:          map[keyRef]*keyChain{},
		wake:            newSignal(),
		credit:          &pb.Credit{},
	}
}

// serve runs one Subscribe call.
func (k *consumer) serve(ctx context.Context, assigned *assignedStream) *Error {
	s := newSubscribeStream()
	k.mu.Lock()
	s.granted = k.window.share(k.assignment.streamCount(), k.waiting)
	s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Open_{Open: &pb.SubscribeRequest_Open{
		Subscription:    k.subscription,
		Partitions:      assigned.partitions,
		ConsumerName:    k.client.consumerName,
		HasStore:        true,
		Ranges:          true,
		OrderedRanges:   true,
		PartitionErrors: true,
		KeepsLeases:     true,
		Recalls:         true,
		Credit: &pb.Credit{
			Messages: uint32(s.granted),
			Bytes:    uint64(max(k.prefetchBytes/int64(k.assignment.streamCount()), 1)),
		},
	}}})
	isStopping := k.isStopping
	if !isStopping {
		k.streams[assigned] = s
	}
	k.mu.Unlock()
	if isStopping {
		<-ctx.Done()
		return nil
	}
	defer k.streamEnded(assigned, s)

	callCtx, cutOff := context.WithCancel(k.client.ctx)
	defer cutOff()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(closeTimeout, cutOff) })()
	call, failure := k.client.begin(callCtx, assigned.route)
	if failure != nil {
		return failure
	}
	stream, err := pb.NewSubscriberServiceClient(assigned.route.node.conn).Subscribe(call.ctx)
	if err != nil {
		return call.failed(err)
	}
	writing, stopWriting := context.WithCancel(k.ctx)
	defer stopWriting()
	defer context.AfterFunc(ctx, func() {
		if assigned.route.direct { // The cluster map may show the next leader before the stream does.
			sleep(writing, moveGrace)
		}
		stopWriting()
	})()
	go k.write(writing, s, stream)
	for {
		response, err := stream.Recv()
		if err == io.EOF && ctx.Err() != nil {
			return nil
		} else if err != nil {
			return call.failed(err)
		}
		if err := k.receive(s, response); err != nil {
			return err
		}
		if ended := response.GetEnded(); ended != nil {
			assigned.lose(ended.Partition, fromResult(ended.Error))
		}
	}
}

// write sends the stream's requests. When ctx ends, it sends the remaining ones and closes the stream.
func (k *consumer) write(ctx context.Context, s *subscribeStream, stream pb.SubscriberService_SubscribeClient) {
	for isOpen := true; isOpen; {
		select {
		case <-s.wake:
		case <-ctx.Done():
		}
		k.mu.Lock()
		s.isOpen = s.isOpen && ctx.Err() == nil
		requests, credit := s.requests, s.credit
		isOpen, s.requests, s.credit = s.isOpen, nil, &pb.Credit{}
		s.fitCredit(credit, k.window.share(k.assignment.streamCount(), k.waiting))
		if k.isStopping || !isOpen {
			credit.Messages, credit.Bytes = 0, 0
		}
		isBusy := len(k.prefetched) > 0 && !s.isUrgent
		s.isUrgent = false
		k.mu.Unlock()
		if credit.Messages > 0 || credit.Bytes > 0 || credit.Taken > 0 {
			requests = append(requests, &pb.SubscribeRequest{Request: &pb.SubscribeRequest_Credit{Credit: credit}})
		}
		for _, request := range requests {
			if stream.Send(request) != nil {
				return // The receiver gets the error.
			}
		}
		if isBusy {
			time.Sleep(busyWritePause)
		}
	}
	stream.CloseSend()
}

func (k *consumer) receive(s *subscribeStream, response *pb.SubscribeResponse) *Error {
	k.mu.Lock()
	defer k.mu.Unlock()
	k.noticeFreeze(time.Now())
	if ended := response.GetEnded(); ended != nil {
		s.endedPartitions[ended.Partition] = true
		if ended.LeasesKept {
			k.keepPartition(s, ended.Partition)
		}
	}
	for _, wire := range response.GetDeliveryRanges().GetRanges() {
		if err := k.prefetch(s, wire); err != nil {
			return err
		}
	}
	for _, wire := range response.GetSettlementRanges().GetRanges() {
		k.settledRange(s, wire.GetFirst(), wire.Following)
	}
	for _, ackID := range response.GetRecall().GetAckIds() {
		k.returnRecalled(s, ackID)
	}
	k.dispatch()
	return nil
}

// returnRecalled returns a delivery that the node asks for, unless its message has a handler. The delivery stays in its
// queue, and is released like any lost one when its turn comes. It keeps its credit until then, so that the queue of a
// busy consumer can't grow without limit.
func (k *consumer) returnRecalled(s *subscribeStream, ackID string) {
	id, _ := batch.ParseAckID(ackID)
	l := s.leases[id]
	if l == nil || l.sent != pb.Action_ACTION_UNSPECIFIED || k.running[l.message()] != nil {
		return
	}
	l.isLost, l.nack = true, &pb.Nack{Untouched: true}
	l.revokeChain()
	s.nack(l)
}

func (k *consumer) settledRange(s *subscribeStream, first *pb.Settlement, following uint32) {
	id, _ := batch.ParseAckID(first.GetAckId())
	for range min(following, prefetchMessagesMax) + 1 {
		if l := s.leases[id]; l != nil {
			k.settled(l, first)
		}
		id = id.Next()
	}
	k.progress.raise()
}

func (k *consumer) settled(l *lease, settlement *pb.Settlement) {
	if settlement.Outcome == pb.Outcome_OUTCOME_LEASE_LOST || settlement.Outcome == pb.Outcome_OUTCOME_SEEKED {
		l.isLost = true
		l.revokeChain()
	}
	if settlement.Action == pb.Action_ACTION_EXTEND {
		l.extensionAnswered(settlement.Outcome)
	}
	if l.announcement > 0 && (l.extensionsAnswered >= l.announcement || settlement.Action == l.sent) {
		l.isLost = l.isLost || settlement.Outcome != pb.Outcome_OUTCOME_DONE
		k.announced(l)
	}
	isAnswer := settlement.Action == l.sent
	if l.number > l.stream.arrivedBeforeFreeze && (isAnswer || settlement.Outcome == pb.Outcome_OUTCOME_DONE) {
		l.stream.frozenFor = 0
	}
	if isAnswer {
		l.stream.forget(l)
	}
	switch {
	case settlement.Outcome != pb.Outcome_OUTCOME_UNKNOWN:
	case isAnswer && (l.sent == pb.Action_ACTION_NACK || l.isKept()):
		k.moveToUnaryCalls(l) // A stream with forwarding doesn't say whether the next leader has the lease.
	case isAnswer:
		k.ackElsewhere(l.ackID)
	case l.isKept():
		l.extendAt = time.Time{}
	}
}

// prefetch queues the deliveries of a range.
func (k *consumer) prefetch(s *subscribeStream, wire *pb.DeliveryRange) *Error {
	first, now := wire.GetFirst(), time.Now()
	d, err := delivered(first, k.subscription)
	if err != nil {
		return err
	}
	id := d.ackID
	k.enqueue(k.admit(s, d, first.KeyOrder, now), first.KeyOrder == pb.KeyOrder_KEY_ORDER_NEXT)
	for _, m := range wire.Following {
		next := *d
		d, id = &next, id.Next()
		d.Data, d.Attributes, d.OrderingKey = m.Data, m.Attributes, m.OrderingKey
		d.ID, d.Offset, d.ackID = id.MessageID(), d.Offset+1, id
		d.PublishTime = time.UnixMilli(int64(m.PublishTimeMs)).UTC()
		k.enqueue(k.admit(s, d, m.KeyOrder, now), m.KeyOrder == pb.KeyOrder_KEY_ORDER_NEXT)
	}
	return nil
}

// enqueue queues a delivery, unless a running handler adopts it. One that follows another of its key is never adopted:
// the earlier message runs again, so this one must run again after it.
func (k *consumer) enqueue(l *lease, followsItsKey bool) {
	if !l.stream.isOpen {
		return // The node takes it back, because it isn't reported as taken. If its lease is kept, it is released.
	}
	if r := k.running[l.message()]; r != nil && r.canceledAt.IsZero() && !followsItsKey {
		k.adopt(r, l)
		return
	}
	k.classify(l)
	k.prefetched = append(k.prefetched, l)
}

func (k *consumer) admit(s *subscribeStream, d *Delivery, order pb.KeyOrder, now time.Time) *lease {
	s.arrived++
	l := &lease{
		delivery: d, ackID: d.ackID, key: keyRef{d.Partition, d.OrderingKey}, bytes: len(d.Data),
		stream: s, number: s.arrived, arrivedAt: now, extendAt: now.Add(leaseTick),
		expiresAt: now.Add(k.ackDeadline - s.frozenFor), attempt: d.Attempt, isLastAttempt: d.AttemptsLeft == 0,
	}
	s.leases[l.ackID] = l
	if order == pb.KeyOrder_KEY_ORDER_UNSPECIFIED || d.OrderingKey == "" {
		return l
	}
	if l.chain = s.chains[l.key]; l.chain == nil || order == pb.KeyOrder_KEY_ORDER_FIRST {
		if l.chain != nil {
			l.chain.end = 0 // The node starts a chain only once the previous one is settled or revoked.
		}
		l.chain = &keyChain{end: math.MaxUint64}
		s.chains[l.key] = l.chain
	}
	l.chain.leases++
	return l
}

func (k *consumer) streamEnded(assigned *assignedStream, s *subscribeStream) {
	k.mu.Lock()
	defer k.mu.Unlock()
	delete(k.streams, assigned)
	k.abandon(s)
}

// abandon sends a stream's unconfirmed acks through another node. Its other deliveries are redelivered, unless their
// leases are kept.
func (k *consumer) abandon(s *subscribeStream) {
	s.isOpen = false
	k.prefetched = slices.DeleteFunc(k.prefetched, func(l *lease) bool { return l.stream == s })
	for _, l := range s.leasesInOrder() { // A key's acks must arrive in order.
		if l.announcement > 0 {
			k.announced(l)
		}
		if l.isKept() {
			k.moveToUnaryCalls(l)
		} else if l.sent == pb.Action_ACTION_ACK {
			k.ackElsewhere(l.ackID)
		}
	}
	k.dispatch()
	k.progress.raise()
}

// leaderMoved returns the deliveries that a former leader has sent and no handler has. Its stream stays open for a
// moment, but if that node hangs, the new leader is already delivering the same messages.
func (k *consumer) leaderMoved(assigned *assignedStream, partition uint32) {
	k.mu.Lock()
	defer k.mu.Unlock()
	if s := k.streams[assigned]; s != nil {
		k.releaseUnstarted(s, partition)
	}
}

// closeIfIdle stops accepting deliveries on a stream that has none in flight, so that closing it repeats no work.
func (k *consumer) closeIfIdle(assigned *assignedStream) bool {
	k.mu.Lock()
	defer k.mu.Unlock()
	s := k.streams[assigned]
	if s == nil || len(s.leases) > 0 {
		return false
	}
	s.isOpen = false
	return true
}

func (s *subscribeStream) leasesInOrder() []*lease {
	return slices.SortedFunc(maps.Values(s.leases), func(a, b *lease) int { return cmp.Compare(a.number, b.number) })
}

func (s *subscribeStream) send(request *pb.SubscribeRequest) {
	s.requests = append(s.requests, request)
	s.wake.raise()
}

func (s *subscribeStream) lastRequest() *pb.SubscribeRequest {
	if len(s.requests) == 0 {
		return nil
	}
	return s.requests[len(s.requests)-1]
}

// take reports that a delivery is no longer only prefetched. If the process crashes, it now counts as an attempt.
func (s *subscribeStream) take(l *lease) {
	s.credit.Taken = l.number
	s.wake.raise()
}

// ack joins the previous request if possible. The order of acks and nacks is kept: a nack revokes later deliveries.
func (s *subscribeStream) ack(l *lease) {
	l.sent = pb.Action_ACTION_ACK
	if s.isUnary {
		s.ackByID(l.ackID.String())
		return
	}
	last := s.lastRequest().GetAckRanges()
	if last == nil || s.acks == ackIDsMax {
		last, s.acks = &pb.AckRanges{}, 0
		s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_AckRanges{AckRanges: last}})
	}
	if s.acks > 0 && l.ackID == s.lastAck.Next() {
		last.Ranges[len(last.Ranges)-1].Following++
	} else {
		last.Ranges = append(last.Ranges, &pb.AckRange{AckId: l.ackID.String()})
	}
	s.lastAck, s.acks = l.ackID, s.acks+1
}

func (s *subscribeStream) ackByID(id string) {
	if last := s.lastRequest().GetAck(); last != nil && len(last.AckIds) < ackIDsMax {
		last.AckIds = append(last.AckIds, id)
		return
	}
	s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Ack{Ack: &pb.Ack{AckIds: []string{id}}}})
}

func (s *subscribeStream) nack(l *lease) {
	if last := s.lastRequest().GetNack(); last.GetUntouched() && l.nack.Untouched && len(last.AckIds) < ackIDsMax {
		last.AckIds = append(last.AckIds, l.ackID.String())
		return
	}
	nack := proto.Clone(l.nack).(*pb.Nack)
	nack.AckIds = []string{l.ackID.String()}
	s.send(&pb.SubscribeRequest{Request: &pb.SubscribeRequest_Nack{Nack: nack}})
}

// forget removes a settled delivery, and grants its credit again.
func (s *subscribeStream) forget(l *lease) {
	delete(s.leases, l.ackID)
	if chain := l.chain; chain != nil {
		if chain.leases--; chain.leases == 0 && chain.end == math.MaxUint64 && s.chains[l.key] == chain {
			delete(s.chains, l.key)
		}
	}
	s.credit.Messages++
	s.credit.Bytes += uint64(l.bytes)
	s.wake.raise()
}
