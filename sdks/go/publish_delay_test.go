package quorate_test

import (
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestADelayBeyondTheRetentionFailsAlone(t *testing.T) {
	for _, size := range []int{1, 7, 1000} {
		for _, hasIDs := range []bool{false, true} {
			for _, pauses := range []bool{false, true} {
				t.Run(fmt.Sprintf("batch=%d,ids=%t,pauses=%t", size, hasIDs, pauses), func(t *testing.T) {
					checkRefusedDelays(setUp(t), size, hasIDs, pauses)
				})
			}
		}
	}
}

func checkRefusedDelays(f *fixture, batchSize int, hasIDs, pauses bool) {
	f.topic(quorate.WithRetention(time.Hour, 0))
	options := []quorate.PublisherOption{quorate.WithBatchSize(batchSize, 1<<20)}
	if pauses {
		options = append(options, quorate.PauseKeysOnFailure())
	}
	p, messages := f.publisher(options...), numbered(40, 4)
	isTooLate := map[int]bool{12: true, 13: true, 39: true}
	receipts, errs := make([]*quorate.Receipt, len(messages)), make([]error, len(messages))
	for i, message := range messages {
		if isTooLate[i] {
			message.DeliverAt = time.Now().Add(2 * time.Hour)
		} else if i%5 == 0 {
			message.DeliverAt = time.Now().Add(59 * time.Minute)
		}
		if hasIDs {
			message.DeduplicationID = fmt.Sprint(i)
		}
		receipts[i], errs[i] = p.Send(f.ctx, message)
	}
	f.fails(p.Flush(f.ctx), quorate.ErrInvalidArgument)
	stored := dataOf(f.read(f.name))
	var want []string
	for i, err := range errs {
		var published quorate.Published
		if err == nil {
			published, err = receipts[i].Wait(f.ctx)
		}
		switch {
		case isTooLate[i]:
			f.equal(f.fails(err, quorate.ErrInvalidArgument).Executed, quorate.NotExecuted)
		case (pauses || err != nil) && i > 13 && i%4 < 2: // Without the option, only buffered messages fail.
			f.fails(err, quorate.ErrKeyPaused)
		default:
			f.ok(err)
			f.equal(published.Offset, uint64(len(want)))
			want = append(want, fmt.Sprint(i))
		}
	}
	f.equal(stored, strings.Join(want, " "))
	f.equal(must(p.Publish(f.ctx, text("next"))).Offset, uint64(len(want)))
}

func TestADelayRefusedAfterALostResponseStoresNothingTwice(t *testing.T) {
	var responses atomic.Int64
	due, queued := time.Now().Add(time.Hour), make(chan struct{})
	f := setUp(t, interceptBatches(nil, func(response *pb.PublishStreamResponse) error {
		switch responses.Add(1) {
		case 1:
			return status.Error(codes.Unavailable, "dropped by the test")
		case 2: // As if the retention had been shortened between the attempts.
			response.Outcome = &pb.PublishStreamResponse_Error{Error: &pb.PublishError{
				Reason:   string(quorate.ErrInvalidArgument),
				Metadata: map[string]string{"field": "deliver_at", "latest_ms": fmt.Sprint(due.UnixMilli() - 1)},
			}}
		}
		return nil
	}), beforeCalls(func(request any) {
		if _, ok := request.(*pb.PublishRequest); ok {
			<-queued
		}
	}))
	f.topic()
	p := f.publisher()
	// The other two messages wait behind this one, so they share a batch.
	must(p.Send(f.ctx, quorate.Message{Data: []byte("a"), DeduplicationID: "a"}))
	plain := must(p.Send(f.ctx, text("b")))
	must(p.Send(f.ctx, quorate.Message{Data: []byte("c"), DeliverAt: due}))
	close(queued)
	f.equal(f.fails(errorOf(plain.Wait(f.ctx)), quorate.ErrInvalidArgument).Executed, quorate.MaybeExecuted)
	f.equal(dataOf(f.read(f.name)), "a b c")
}

func TestADelayBeyondTheRetentionFailsATransactionOrAnAppend(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.Keyed(), quorate.WithRetention(time.Hour, 0))
	late := quorate.Message{Data: []byte("late"), DeliverAt: time.Now().Add(2 * time.Hour)}
	transaction := f.client.NewTransaction()
	transaction.Publish(f.name, text("valid"))
	transaction.Publish(f.name, late)
	appended := errorOf(f.client.Stream(f.name, "key").Append(f.ctx, quorate.AnyVersion, text("valid"), late))
	for _, err := range []error{errorOf(transaction.Commit(f.ctx)), appended} {
		failure := f.fails(err, quorate.ErrInvalidArgument)
		f.equal([]string{failure.Metadata["field"], failure.Metadata["position"]}, []string{"deliver_at", "1"})
	}
	f.equal(dataOf(f.read(f.name)), "")
}
