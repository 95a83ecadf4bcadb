package quorate

import (
	"slices"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	// prefetchSpan is the work that a consumer fetches ahead. More would withhold messages from idle consumers.
	prefetchSpan = 100 * time.Millisecond
	// prefetchPerSlot messages for each handler slot keep the slots busy during a round trip.
	prefetchPerSlot = 4
)

// prefetchWindow decides how many unsettled messages a consumer holds. It follows the time that handlers take, not the
// rate of messages, because a small window would itself keep that rate low on a slow network.
type prefetchWindow struct {
	size, least, most int
	concurrency       int
	isFixed           bool

	// Since the last tick:
	finished int
	busy     time.Duration // The time of all slots that had a handler.
}

func newPrefetchWindow(s handlerSettings) prefetchWindow {
	least := prefetchPerSlot * s.concurrency
	if s.hasFixedPrefetch {
		least = s.prefetchMessages
	}
	most := max(least, s.prefetchMessages)
	return prefetchWindow{
		size: least, least: least, most: most, concurrency: s.concurrency, isFixed: s.hasFixedPrefetch,
	}
}

// capacity returns how many messages the handlers can finish in prefetchSpan, within the window's limits.
func (w *prefetchWindow) capacity() int {
	messages := float64(w.finished*w.concurrency) * float64(prefetchSpan) / float64(max(w.busy, 1))
	return max(int(min(messages, float64(w.most))), w.least)
}

// handlerFinished grows the window by at most one message. It thus doubles with each round trip, and a few quick
// messages among slow ones hardly change it.
func (w *prefetchWindow) handlerFinished(took time.Duration) {
	w.finished++
	w.busy += min(took, leaseTick)
	if w.size < w.capacity() {
		w.size++
	}
}

// tick shrinks the window if handlers have slowed down. unfinished is the time of the running ones since the last tick.
func (w *prefetchWindow) tick(unfinished time.Duration) {
	if w.busy += unfinished; w.busy > 0 {
		w.size = min(w.size, w.capacity())
	}
	w.finished, w.busy = 0, 0
}

// share returns one stream's part of the window. By default it fills all slots, because the other streams may be empty.
// The deliveries that wait for a busy key fill none.
func (w *prefetchWindow) share(streams, waiting int) int {
	if w.isFixed {
		return max(w.size/streams, 1)
	}
	return max(w.size/streams, min(w.concurrency+waiting, w.size))
}

// fitCredit changes the credit that is about to be returned, so that the stream's total approaches its share.
func (s *subscribeStream) fitCredit(credit *pb.Credit, share int) {
	outstanding := s.granted - int(credit.Messages)
	s.granted = max(share, outstanding)
	credit.Messages = uint32(s.granted - outstanding)
}

// shrinkPrefetch returns the newest messages if the window has become too small for them, so that other consumers can
// have them. Credit can't be taken back, so a burst of slow messages may still use that of a larger window. The caller
// holds mu.
func (k *consumer) shrinkPrefetch(now time.Time) {
	var unfinished time.Duration
	for _, r := range k.running {
		unfinished += min(now.Sub(r.startedAt), leaseTick)
	}
	if k.window.tick(unfinished); k.window.isFixed {
		return
	}
	streams := k.assignment.streamCount()
	k.prefetched = k.releaseFrom(k.prefetched, k.window.share(streams, k.waiting)*streams)
	for key, queue := range k.busyKeys {
		excess := max(k.waiting-k.window.size/2, 0)
		k.busyKeys[key] = k.releaseFrom(queue, max(len(queue)-excess, 1))
		k.waiting -= len(queue) - len(k.busyKeys[key])
	}
}

// releaseFrom releases the deliveries of a queue from an index on, and returns the others.
func (k *consumer) releaseFrom(queue []*lease, index int) []*lease {
	if index >= len(queue) {
		return queue
	}
	for _, l := range queue[index:] {
		k.release(l)
	}
	return slices.Delete(queue, index, len(queue))
}
