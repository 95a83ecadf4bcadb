package quorate_test

import (
	"bytes"
	"context"
	"crypto/rand"
	"fmt"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestPublishStoresEveryField(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3), quorate.WithMaxMessageBytes(6<<20))
	random := make([]byte, 5<<20)
	rand.Read(random)
	later := time.Now().Add(time.Hour).Truncate(time.Millisecond).UTC()
	p, sent := f.publisher(quorate.WithBufferBytes(1<<20)), map[string]quorate.Message{}
	for _, message := range []quorate.Message{
		{},
		{Data: bytes.Repeat([]byte("compressible "), 1000)},
		{Data: random},
		{Data: []byte("a"), OrderingKey: "größe", Attributes: map[string]string{"b": "2", "a": "1", "ü": ""}},
		{Data: []byte("b"), Priority: 9, DeliverAt: later},
		{Data: []byte("c"), ExpireAt: later},
	} {
		sent[must(p.Publish(f.ctx, message)).ID] = message
	}
	stored := f.read(f.name)
	f.equal(len(stored), len(sent))
	for _, message := range stored {
		f.equal(message.Message, sent[message.ID])
	}
}

func TestPublishChoosesPartitionsAsTheBrokerDoes(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3))
	p := f.publisher()
	for _, message := range numbered(8, 8) {
		request := &pb.PublishRequest{Topic: f.name, Messages: []*pb.Message{{OrderingKey: message.OrderingKey}}}
		var byBroker *pb.Published
		f.eventually("the broker publishes", func() bool {
			response, _ := pb.NewPublisherServiceClient(f.client.Conn()).Publish(f.ctx, request)
			for _, result := range response.GetResults() {
				byBroker = result.GetPublished()
			}
			return byBroker != nil
		})
		f.equal(must(p.Publish(f.ctx, message)).Partition, byBroker.Partition)
	}
	used := map[uint32]bool{}
	f.eventually("messages without a key have used all partitions", func() bool {
		used[must(p.Publish(f.ctx, text("a"))).Partition] = true
		return len(used) == 3
	})
}

func TestPublishRefusesInvalidMessagesAndSettings(t *testing.T) {
	f := setUp(t)
	f.fails(errorOf(f.client.NewPublisher(f.ctx, f.name)), quorate.ErrTopicNotFound)
	f.topic(quorate.WithMaxMessageBytes(10))
	f.fails(errorOf(f.client.NewPublisher(f.ctx, f.name, quorate.WithBatchSize(0, 1))), quorate.ErrInvalidSetting)
	p, now := f.publisher(), time.Now()
	for _, c := range []struct {
		reason  quorate.Reason
		message quorate.Message
	}{
		{quorate.ErrMessageTooLarge, text("eleven byte")},
		{quorate.ErrInvalidOrderingKey, quorate.Message{OrderingKey: "\xff"}},
		{quorate.ErrInvalidOrderingKey, quorate.Message{OrderingKey: strings.Repeat("k", 1025)}},
		{quorate.ErrInvalidAttribute, quorate.Message{Attributes: map[string]string{"": "a"}}},
		{quorate.ErrInvalidAttribute, quorate.Message{Attributes: map[string]string{"a": strings.Repeat("v", 1025)}}},
		{quorate.ErrInvalidArgument, quorate.Message{Priority: 10}},
		{quorate.ErrInvalidArgument, quorate.Message{DeliverAt: now, ExpireAt: now}},
		{quorate.ErrInvalidArgument, quorate.Message{DeliverAt: time.Unix(-1, 0)}},
	} {
		f.equal(f.fails(errorOf(p.Send(f.ctx, c.message)), c.reason).Executed, quorate.NotExecuted)
	}
	must(p.Publish(f.ctx, quorate.Message{Data: []byte("ten bytes."), OrderingKey: strings.Repeat("k", 1024)}))
	f.ok(p.Close(f.ctx))
	f.fails(errorOf(p.Send(f.ctx, text("late"))), quorate.ErrClientClosed)
}

func TestPublishKeepsOrderAroundDeduplicationIDs(t *testing.T) {
	f := setUp(t)
	f.topic()
	first := quorate.Message{Data: []byte("b"), DeduplicationID: "once"}
	f.publish(text("a"), first, text("c"), first, text("d"))
	again := must(f.publisher().Publish(f.ctx, first))
	f.equal([]any{again.Duplicate, again.Offset}, []any{true, uint64(1)})
	f.equal(dataOf(f.read(f.name)), "a b c d")
}

func TestPublisherNeverReachesARecreatedTopic(t *testing.T) {
	f := setUp(t)
	f.topic()
	old := f.publisher()
	f.ok(f.client.DeleteTopic(f.ctx, f.name))
	f.topic()
	f.fails(errorOf(old.Publish(f.ctx, text("old"))), quorate.ErrTopicNotFound)
	f.publish(text("new"))
	f.equal(dataOf(f.read(f.name)), "new")
}

// interceptBatches lets a test change or drop the responses to a publisher's batches, and change its requests.
func interceptBatches(
	send func(*pb.PublishStreamRequest), receive func(*pb.PublishStreamResponse) error,
) quorate.Option {
	return quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		if err == nil && method == pb.PublisherService_PublishStream_FullMethodName {
			stream = interceptedStream{stream, send, receive}
		}
		return stream, err
	}))
}

type interceptedStream struct {
	grpc.ClientStream
	send    func(*pb.PublishStreamRequest)
	receive func(*pb.PublishStreamResponse) error
}

func (s interceptedStream) SendMsg(m any) error {
	if s.send != nil {
		s.send(m.(*pb.PublishStreamRequest))
	}
	return s.ClientStream.SendMsg(m)
}

func (s interceptedStream) RecvMsg(m any) error {
	if err := s.ClientStream.RecvMsg(m); err != nil || s.receive == nil {
		return err
	}
	return s.receive(m.(*pb.PublishStreamResponse))
}

func TestLostResponsesStoreNothingTwice(t *testing.T) {
	var responses atomic.Int64
	f := setUp(t, interceptBatches(nil, func(*pb.PublishStreamResponse) error {
		if responses.Add(1)%7 == 0 {
			return status.Error(codes.Unavailable, "dropped by the test")
		}
		return nil
	}))
	f.topic()
	p := f.publisher(quorate.WithBatchSize(3, 1<<20))
	var receipts []*quorate.Receipt
	for _, message := range numbered(200, 1) {
		receipts = append(receipts, must(p.Send(f.ctx, message)))
	}
	f.ok(p.Close(f.ctx))
	stored, duplicates := f.read(f.name), 0
	f.equal(len(stored), len(receipts))
	for i, receipt := range receipts {
		published := must(receipt.Wait(f.ctx))
		f.equal([]string{stored[i].ID, string(stored[i].Data)}, []string{published.ID, fmt.Sprint(i)})
		if published.Duplicate {
			duplicates++
		}
	}
	f.equal(duplicates > 0, true)
}

func TestARefusedBatchFailsAlone(t *testing.T) {
	f := setUp(t, interceptBatches(func(request *pb.PublishStreamRequest) {
		request.Batch = bytes.Replace(request.Batch, []byte("damage me"), []byte("damaged!!"), 1)
	}, nil))
	f.topic()
	p := f.publisher(quorate.WithBatchSize(1, 1<<20))
	var receipts []*quorate.Receipt
	for _, data := range []string{"a", "damage me", "b", "c", "d"} {
		receipts = append(receipts, must(p.Send(f.ctx, text(data))))
	}
	f.fails(p.Flush(f.ctx), quorate.ErrCorruptBatch)
	f.fails(errorOf(receipts[1].Wait(f.ctx)), quorate.ErrCorruptBatch)
	f.ok(p.Close(f.ctx))
	f.equal(dataOf(f.read(f.name)), "a b c d")
}

func TestAnUnconfirmedMessageMayBeStored(t *testing.T) {
	var isDropping atomic.Bool
	isDropping.Store(true)
	f := setUp(t, interceptBatches(nil, func(*pb.PublishStreamResponse) error {
		if isDropping.Load() {
			return status.Error(codes.Unavailable, "dropped by the test")
		}
		return nil
	}))
	f.topic()
	p := f.publisher(quorate.WithDeliveryTimeout(time.Second))
	// On a slow machine, a message can time out before it is sent, and is then reported as not stored.
	f.eventually("a message is unconfirmed", func() bool {
		err := f.fails(errorOf(p.Publish(f.ctx, text("unconfirmed"))), quorate.ErrDeadlineExceeded)
		return err.Executed == quorate.MaybeExecuted
	})
	isDropping.Store(false)
	f.eventually("the publisher recovers", func() bool { return errorOf(p.Publish(f.ctx, text("next"))) == nil })
	stored := dataOf(f.read(f.name))
	f.equal([]bool{strings.Count(stored, "unconfirmed") <= 1, strings.HasSuffix(stored, "next")}, []bool{true, true})
}

func TestSendWaitsWhileTheBufferIsFull(t *testing.T) {
	var wait, open func()
	f := setUp(t, interceptBatches(func(*pb.PublishStreamRequest) { wait() }, nil))
	wait, open = f.gate()
	f.topic()
	p := f.publisher(quorate.WithBufferBytes(1))
	must(p.Send(f.ctx, text("a")))
	brief, cancel := context.WithTimeout(f.ctx, 50*time.Millisecond)
	defer cancel()
	f.equal(f.fails(errorOf(p.Send(brief, text("b"))), quorate.ErrDeadlineExceeded).Executed, quorate.NotExecuted)
	open()
	must(p.Publish(f.ctx, text("c")))
	f.equal(dataOf(f.read(f.name)), "a c")
}

func TestAFailureFailsTheBufferedMessagesOfItsKey(t *testing.T) { checkKeyAfterAFailure(t, false) }

func TestAFailurePausesItsKeyOnRequest(t *testing.T) { checkKeyAfterAFailure(t, true) }

func checkKeyAfterAFailure(t *testing.T, pauses bool) {
	queued := make(chan struct{})
	f := setUp(t, interceptBatches(func(request *pb.PublishStreamRequest) {
		<-queued
		request.Batch = bytes.Replace(request.Batch, []byte("damage me"), []byte("damaged!!"), 1)
	}, nil))
	f.topic()
	options := []quorate.PublisherOption{quorate.WithBatchSize(1, 1<<20)}
	if pauses {
		options = append(options, quorate.PauseKeysOnFailure())
	}
	p := f.publisher(options...)
	messages := numbered(12, 2)
	messages[2].Data = []byte("damage me")
	var receipts []*quorate.Receipt
	for _, message := range messages {
		receipts = append(receipts, must(p.Send(f.ctx, message)))
	}
	close(queued)
	f.fails(p.Flush(f.ctx), quorate.ErrCorruptBatch)
	f.equal(f.fails(errorOf(receipts[4].Wait(f.ctx)), quorate.ErrKeyPaused).Executed, quorate.NotExecuted)
	if pauses {
		f.fails(errorOf(p.Send(f.ctx, messages[4])), quorate.ErrKeyPaused)
		p.ResumeKeys("k0")
	}
	must(p.Publish(f.ctx, messages[4]))
	f.equal(dataOf(f.read(f.name)), "0 1 3 5 7 9 11 4")
}

func TestClosingWithUnconfirmedMessagesIsLogged(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option(), interceptBatches(func(*pb.PublishStreamRequest) { <-t.Context().Done() }, nil))
	f.topic()
	p := f.publisher()
	must(p.Send(f.ctx, text("a")))
	canceled, cancel := context.WithCancel(f.ctx)
	cancel()
	f.fails(p.Close(canceled), quorate.ErrCanceled)
	f.ok(f.client.Close())
	f.equal(strings.Count(log.String(), "closed with messages that may not be stored"), 1)
}

func TestClosingAClientSendsItsBuffersAndReturnsUnseenFailures(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithRetention(time.Hour, 0))
	for _, isSeen := range []bool{false, true} {
		client := cluster.Connect(t, new(logRecorder).option())
		p := must(client.NewPublisher(f.ctx, f.name))
		refused := must(p.Send(f.ctx, quorate.Message{DeliverAt: time.Now().Add(2 * time.Hour)}))
		if isSeen {
			f.fails(errorOf(refused.Wait(f.ctx)), quorate.ErrInvalidArgument)
		}
		for _, message := range numbered(100, 1) {
			must(p.Send(f.ctx, message))
		}
		if !isSeen {
			f.fails(client.Close(), quorate.ErrInvalidArgument)
		}
		f.ok(client.Close())
	}
	f.equal(len(f.read(f.name)), 200)
}
