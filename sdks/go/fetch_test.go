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
