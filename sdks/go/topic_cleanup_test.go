package quorate_test

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// aroundCalls lets a test replace unary calls, or their outcomes.
func aroundCalls(each func(request any, invoke func() error) error) quorate.Option {
	return quorate.WithDialOptions(grpc.WithUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		return each(in, func() error { return invoke(ctx, method, in, out, conn, options...) })
	}))
}

type editedStream struct {
	grpc.ClientStream
	edit func(response any) error
}

func (s editedStream) RecvMsg(response any) error {
	if err := s.ClientStream.RecvMsg(response); err != nil {
		return err
	}
	return s.edit(response)
}

// afterResponses lets a test change the responses of streams, or replace them with an error.
func afterResponses(edit func(response any) error) quorate.Option {
	return quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		return editedStream{stream, edit}, err
	}))
}

func refusal(code codes.Code, reason quorate.Reason) error {
	info := &errdetails.ErrorInfo{Domain: "quorate", Reason: string(reason)}
	return must(status.New(code, "refused by the test").WithDetails(info)).Err()
}

func (f *fixture) cleanup() *pb.CleanupStatus {
	return must(f.client.Topic(f.ctx, f.name)).PartitionStatus[0].GetCleanup()
}

// compact compacts the only partition of the test's topic, and waits for the end.
func (f *fixture) compact() {
	before := f.cleanup().GetRewrites()
	f.ok(f.client.CompactTopic(f.ctx, f.name))
	f.eventually("the partition is compacted", func() bool {
		cleanup := f.cleanup()
		return cleanup.GetRewrites() > before && !cleanup.GetRequested()
	})
}

func TestCleanupOptionsAreSetAndUndone(t *testing.T) {
	f := setUp(t)
	update := func(options ...quorate.TopicOption) *pb.Topic {
		return must(f.client.UpdateTopic(f.ctx, f.name, options...))
	}
	topic := must(f.client.CreateTopic(f.ctx, f.name, quorate.WithQueue(true), quorate.WithAcknowledgedRetention(0)))
	f.equal([]any{topic.Queue, topic.AcknowledgedRetention != nil}, []any{true, true})
	f.equal(update(quorate.WithAcknowledgedRetention(time.Minute)).AcknowledgedRetention.AsDuration(), time.Minute)
	topic = update(quorate.WithQueue(false), quorate.WithDefaultAcknowledgedRetention())
	f.equal([]any{topic.Queue, topic.AcknowledgedRetention != nil}, []any{false, false})

	f.fails(f.client.CompactTopic(f.ctx, f.name), quorate.ErrInvalidArgument)
	f.fails(f.client.CompactTopic(f.ctx, f.name+"missing"), quorate.ErrTopicNotFound)
	negative := quorate.WithAcknowledgedRetention(-time.Second)
	f.fails(errorOf(f.client.UpdateTopic(f.ctx, f.name, negative)), quorate.ErrInvalidArgument)

	want := quorate.Compaction{TombstoneRetention: time.Hour, MinLag: time.Second, MaxLag: time.Minute}
	got := update(quorate.WithCompaction(want)).Compaction
	f.equal(quorate.Compaction{
		TombstoneRetention: got.TombstoneRetention.AsDuration(),
		MinLag:             got.MinLag.AsDuration(),
		MaxLag:             got.MaxLag.AsDuration(),
	}, want)
	f.equal(update(quorate.WithoutCompaction()).Compaction == nil, true)
}

func TestAPublisherWaitsForAFullQueue(t *testing.T) {
	const count = 40
	f := setUp(t)
	f.topic(quorate.WithQueue(true), quorate.WithRetention(0, 1<<20), quorate.WithAcknowledgedRetention(0))
	f.subscribe(quorate.Ordered())
	impatient := f.publisher(quorate.WithDeliveryTimeout(3 * time.Second))
	filler := make([]byte, 200<<10)
	must(rand.Read(filler))
	var err error
	for i := 0; err == nil && i < 100; i++ {
		_, err = impatient.Publish(f.ctx, quorate.Message{Data: filler})
	}
	f.equal(f.cleanup().GetFull(), true)
	withID := errorOf(impatient.Publish(f.ctx, quorate.Message{Data: filler, DeduplicationID: "a"}))
	for _, err := range []error{err, withID} {
		failure := f.fails(err, quorate.ErrQueueFull)
		f.equal([]any{failure.Reason, failure.Retryable()}, []any{quorate.ErrDeadlineExceeded, true})
		f.equal(strings.Contains(failure.Message, "QUEUE_FULL"), true)
	}

	patient := f.publisher(quorate.WithBatchSize(3, 1<<20))
	var first *quorate.Receipt
	for _, message := range numbered(count, 1) {
		first = cmp.Or(first, must(patient.Send(f.ctx, message)))
	}
	brief, cancel := context.WithTimeout(f.ctx, time.Second)
	defer cancel()
	f.equal(errors.Is(errorOf(first.Wait(brief)), context.DeadlineExceeded), true)
	handled := make(chan string, count)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if d.OrderingKey != "" {
			handled <- string(d.Data)
		}
		return nil
	})
	f.ok(patient.Close(f.ctx))
	for i := range count {
		f.equal(next(f, handled), fmt.Sprint(i))
	}
}

func TestStopAtEndExtendsToTheCompactedOffset(t *testing.T) {
	var compacted atomic.Uint64
	f := setUp(t, afterResponses(func(response any) error {
		if read, ok := response.(*pb.ReadResponse); ok && read.GetDeleted() != nil {
			read.GetDeleted().CompactedOffset = compacted.Load()
		}
		return nil
	}))
	f.topic(quorate.WithCompaction(quorate.Compaction{}))
	messages := numbered(6, 3)
	f.publish(messages[:3]...)
	extended := must(f.client.NewReader(f.ctx, f.name, quorate.StopAtEnd()))
	fixed := must(f.client.NewReader(f.ctx, f.name, quorate.StopAtEnd()))
	f.publish(messages[3:]...)
	f.compact()
	f.publish(quorate.Message{Data: []byte("later"), OrderingKey: "other"})

	// A gap without a compacted offset leaves the end in place.
	for message, err := range fixed.Messages(f.ctx) {
		t.Fatalf("got %v, %v", message, err)
	}
	// Every call takes one message, so the reader has to keep the new end between them.
	compacted.Store(f.cleanup().CompactedOffset)
	var got []quorate.ReceivedMessage
	for range 5 {
		for message, err := range extended.Messages(f.ctx) {
			f.ok(err)
			got = append(got, message)
			break
		}
	}
	f.equal(dataOf(got), "3 4 5")
	f.equal(extended.Offsets(), map[uint32]uint64{0: 6})
}
