package quorate

import (
	"testing"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestThePrefetchWindowFollowsTheHandlersSpeed(t *testing.T) {
	sizes := func(options ...HandlerOption) (sizes [4]int) {
		settings, _ := handlerSettingsWith(options)
		w := newPrefetchWindow(settings)
		for i, took := range []time.Duration{time.Second, time.Microsecond, 10 * time.Millisecond, time.Second} {
			for range 2000 {
				w.handlerFinished(took)
			}
			w.tick(0)
			sizes[i] = w.size
		}
		return sizes
	}
	for want, got := range map[[4]int][4]int{
		{32, 1000, 80, 32}:       sizes(),
		{2000, 2000, 2000, 2000}: sizes(WithConcurrency(500)),
		{50, 50, 50, 50}:         sizes(WithPrefetch(50, 1)),
	} {
		if got != want {
			t.Errorf("got the sizes %v, want %v", got, want)
		}
	}
}

func TestABusyKeyLeavesItsStreamCreditForTheIdleHandlers(t *testing.T) {
	settings, _ := handlerSettingsWith([]HandlerOption{WithConcurrency(8)})
	w := newPrefetchWindow(settings)
	// One of three streams has a running handler and nine more messages of its key, which is all of its credit.
	if got := [2]int{w.share(3, 0), w.share(3, 9)}; got != [2]int{10, 10 + 7} {
		t.Errorf("got the shares %v", got)
	}
}

func TestDeliveriesThatWaitedInTheSocketOfAFrozenProcessDoNotStart(t *testing.T) {
	s, now := newSubscribeStream(), time.Now()
	k := &consumer{ackDeadline: time.Hour, awakeAt: now.Add(-2 * time.Hour)}
	k.streams = map[*assignedStream]*subscribeStream{nil: s}
	arrive := func() *lease {
		k.noticeFreeze(now)
		return k.admit(s, &Delivery{}, pb.KeyOrder_KEY_ORDER_UNSPECIFIED, now)
	}
	first, second := arrive(), arrive()
	if first.isStartable() || second.isStartable() {
		t.Error("a delivery from before the freeze may start")
	}
	k.release(first)
	k.settled(first, &pb.Settlement{Action: pb.Action_ACTION_NACK, Outcome: pb.Outcome_OUTCOME_LEASE_LOST})
	if !arrive().isStartable() {
		t.Error("a delivery behind the node's response may not start")
	}
}
