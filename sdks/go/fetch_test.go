package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"sync/atomic"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestFetchedBatchesAreExtendedAndSettled(t *testing.T) {
	var extensions atomic.Int64
	f := setUp(t, afterCalls(func(_ context.Context, response any) {
		if extended, ok := response.(*pb.ModifyAckDeadlineResponse); ok {
			extensions.Add(int64(len(extended.Settlements)))
		}
	}))
	f.topic()
	f.subscribe()
	f.fails(errorOf(f.client.Fetch(f.ctx, f.name, 1001, 0)), quorate.ErrInvalidSetting)
	empty := must(f.client.Fetch(f.ctx, f.name, 1000, 10*time.Millisecond))
	f.equal(len(empty.Deliveries), 0)
	f.ok(empty.AckRest(f.ctx))

	f.publish(numbered(4, 4)...)
	fetch := func() *quorate.Batch { return must(f.client.Fetch(f.ctx, f.name, 3, timeout)) }
	first := fetch()
	f.equal(len(first.Deliveries), 3)
	f.eventually("the leases are extended", func() bool { return extensions.Load() >= 3 })
	f.ok(first.Nack(f.ctx, errors.New("boom"), first.Deliveries[0]))
	f.ok(first.Nack(f.ctx, nil, first.Deliveries[1]))
	f.ok(first.AckRest(f.ctx))
	f.awaitBacklog(3)
	attempts := map[string]string{}
	for len(attempts) < 3 {
		for _, d := range fetch().Deliveries {
			attempts[string(d.Data)] = fmt.Sprint(d.Attempt, d.LastError)
		}
	}
	f.equal(attempts, map[string]string{"0": "2boom", "1": "1", "3": "1"})
	f.fails(first.Ack(f.ctx, first.Deliveries[0]), quorate.ErrDeliveryLost)
}

func TestAckRestRepeatsAnAckThatFailed(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Hour))
	f.publish(numbered(2, 2)...)
	batch := must(f.client.Fetch(f.ctx, f.name, 2, timeout))
	canceled, cancel := context.WithCancel(f.ctx)
	cancel()
	f.fails(batch.Nack(canceled, nil, batch.Deliveries[1]), quorate.ErrCanceled)
	f.fails(batch.AckRest(canceled), quorate.ErrCanceled)
	f.fails(batch.AckRest(canceled), quorate.ErrCanceled)
	f.ok(batch.AckRest(f.ctx))
	f.awaitBacklog(1) // A failed nack never becomes an ack.
}

// The situation of https://github.com/nats-io/nats.go/issues/1793.
func TestAnAckFailsAfterItsSubscriptionWasRecreated(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	f.publish(text("a"))
	batch := must(f.client.Fetch(f.ctx, f.name, 1, timeout))
	f.ok(f.client.DeleteSubscription(f.ctx, f.name))
	f.subscribe()
	f.awaitBacklog(1)
	f.fails(batch.AckRest(f.ctx), quorate.ErrDeliveryLost)
}
