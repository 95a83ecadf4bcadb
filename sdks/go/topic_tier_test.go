package quorate_test

import (
	"context"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestLocalRetentionIsSetChangedAndRemoved(t *testing.T) {
	f := setUp(t)
	hour := quorate.WithLocalRetention(time.Hour, 0)
	for _, wrong := range []quorate.TopicOption{
		quorate.WithLocalRetention(0, 0), quorate.Keyed(), quorate.WithCompaction(quorate.Compaction{}),
	} {
		f.fails(errorOf(f.client.CreateTopic(f.ctx, f.name, hour, wrong)), quorate.ErrInvalidArgument)
	}
	limits := must(f.client.CreateTopic(f.ctx, f.name, hour)).LocalRetention
	f.equal([]any{limits.Age.AsDuration(), limits.Bytes == nil}, []any{time.Hour, true})
	limits = must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithLocalRetention(0, 1<<30))).LocalRetention
	f.equal([]any{limits.Age == nil, limits.GetBytes()}, []any{true, uint64(1 << 30)})
	f.equal(must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithoutLocalRetention())).LocalRetention == nil, true)
}

func TestMessagesStayReadableInTheTier(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithLocalRetention(time.Millisecond, 0))
	f.publish(numbered(3, 1)...)
	f.eventually("the messages have moved", func() bool { return f.cleanup().GetTier().GetLocalStartOffset() == 3 })
	f.equal(dataOf(f.read(f.name)), "0 1 2")
}

func TestReadersAndConsumersOutlastATierOutage(t *testing.T) {
	var reads, deliveries atomic.Int64
	f := setUp(t, afterResponses(func(response any) error {
		read, _ := response.(*pb.ReadResponse)
		_, isDelivery := response.(*pb.SubscribeResponse)
		if read.GetMessages() != nil && reads.Add(1) <= 2 || isDelivery && deliveries.Add(1) <= 2 {
			return refusal(codes.Unavailable, "TIER_UNAVAILABLE")
		}
		return nil
	}))
	f.topic()
	f.publish(numbered(3, 1)...)
	f.equal(dataOf(f.read(f.name)), "0 1 2")
	f.subscribe()
	f.consume(func(context.Context, *quorate.Delivery) error { return nil })
	f.awaitBacklog(0)
}
