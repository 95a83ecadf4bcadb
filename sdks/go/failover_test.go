package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/keepalive"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// leader returns the id of the node that leads partition 0 of the test's topic.
func (f *fixture) leader() (id uint64) {
	f.eventually("the partition has a leader", func() bool {
		id = must(f.client.Topic(f.ctx, f.name)).PartitionStatus[0].LeaderNodeId
		return id != 0
	})
	return id
}

// disrupt applies a command of `quorate dev` to a node, and undoes it when the test ends.
func (f *fixture) disrupt(node uint64, command, undo string) {
	must(cluster.Run("dev", command, fmt.Sprint(node)))
	f.Cleanup(func() {
		must(cluster.Run("dev", undo, fmt.Sprint(node)))
		service := pb.NewClusterServiceClient(f.client.Conn())
		f.eventually("the cluster has recovered", func() bool {
			status, err := service.GetStatus(f.ctx, &pb.GetStatusRequest{})
			return err == nil && len(status.Conditions) == 0
		})
	})
}

// underTraffic calls fail while a publisher, a consumer and a reader are at work. Their client is given only the
// address of a leader. Nothing may be lost, stored twice or reordered.
func underTraffic(t *testing.T, fail func(f *fixture, leader uint64)) {
	const keys = 7
	f := setUp(t)
	f.topic(quorate.WithPartitions(3), quorate.WithReplicas(3))
	f.subscribe(quorate.Ordered())
	leader := f.leader()
	client := must(quorate.Connect(f.ctx, strings.Split(cluster.Servers, ",")[leader-1],
		quorate.WithLeaderTimeout(timeout), quorate.WithLogger(slog.New(slog.DiscardHandler))))
	defer client.Close()

	order := f.checkOrder(keys)
	stopConsumer := f.background(func(ctx context.Context) error {
		return client.Consume(ctx, f.name, func(_ context.Context, d *quorate.Delivery) error {
			return order.handle(d, func(int) error { return nil })
		}, quorate.WithShutdownTimeout(timeout))
	})
	var read atomic.Int64
	reader := must(client.NewReader(f.ctx, f.name))
	stopReader := f.background(func(ctx context.Context) error {
		offsets := map[uint32]uint64{}
		for message, err := range reader.Messages(ctx) {
			if err != nil {
				return err
			}
			if message.Offset != offsets[message.Partition] {
				t.Errorf("the reader got offset %d, want %d", message.Offset, offsets[message.Partition])
			}
			offsets[message.Partition]++
			read.Add(1)
		}
		return nil
	})
	// The small buffer keeps batches in flight without flooding the nodes.
	p := must(client.NewPublisher(f.ctx, f.name, quorate.WithDeliveryTimeout(timeout),
		quorate.WithBatchSize(4, 1<<20), quorate.WithBufferBytes(8<<10)))
	var receipts []*quorate.Receipt
	var sent atomic.Int64
	stopPublisher := f.background(func(ctx context.Context) error {
		for i := 0; ctx.Err() == nil; i++ {
			message := quorate.Message{Data: fmt.Append(nil, i), OrderingKey: fmt.Sprint("k", i%keys)}
			if i%60 >= 40 { // These use another call.
				message.DeduplicationID = fmt.Sprint(i)
			}
			receipt, err := p.Send(f.ctx, message)
			if err != nil {
				return err
			}
			receipts = append(receipts, receipt)
			sent.Add(1)
		}
		return p.Close(f.ctx)
	})

	f.eventually("messages flow", func() bool { return order.count() > 100 && read.Load() > 100 })
	fail(f, leader)
	before := sent.Load()
	f.eventually("the publisher continues", func() bool { return sent.Load() > before+200 })
	f.ok(stopPublisher())
	f.eventually("all messages are handled and read", func() bool {
		return order.count() == len(receipts) && int(read.Load()) == len(receipts)
	})
	f.awaitBacklog(0)
	f.ok(stopConsumer())
	f.fails(stopReader(), quorate.ErrCanceled)

	stored := map[string]string{}
	for _, message := range f.read(f.name) {
		stored[message.ID] = string(message.Data)
	}
	f.equal(len(stored), len(receipts))
	for i, receipt := range receipts {
		f.equal(stored[must(receipt.Wait(f.ctx)).ID], fmt.Sprint(i))
	}
}

func TestAKilledLeader(t *testing.T) {
	underTraffic(t, func(f *fixture, leader uint64) { f.disrupt(leader, "kill", "restart") })
}

func TestAHungLeader(t *testing.T) {
	underTraffic(t, func(f *fixture, leader uint64) { f.disrupt(leader, "pause", "resume") })
}

func TestConsumersLeaveAHungLeaderWithoutWaitingForItsStreams(t *testing.T) {
	f := setUp(t)
	f.ok(f.client.EnsureStore(f.ctx, f.name, quorate.WithReplicas(3)))
	f.subscribe()
	leader := f.leader()
	var previous atomic.Pointer[context.Context]
	overlaps := make(chan bool, 100)
	noKeepalives := grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: time.Hour})
	noteOverlaps := grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method == pb.SubscriberService_Subscribe_FullMethodName {
			before := previous.Swap(&ctx)
			overlaps <- before != nil && (*before).Err() == nil
		}
		return open(ctx, desc, conn, method, options...)
	})
	// The watch goes to the first address.
	client := must(quorate.Connect(f.ctx, strings.Split(cluster.Servers, ",")[leader-1],
		quorate.WithDialOptions(noKeepalives, noteOverlaps), new(logRecorder).option()))
	defer client.Close()
	handled := make(chan string, 100)
	f.background(func(ctx context.Context) error {
		return client.Consume(ctx, f.name, func(_ context.Context, d *quorate.Delivery) error {
			handled <- d.OrderingKey
			return nil
		})
	})
	w := f.watch(client.Store(f.name).Watch(f.ctx, ""))
	w.yields("caught up")
	f.equal(next(f, overlaps), false)

	f.disrupt(leader, "pause", "resume")
	must(client.Store(f.name).Put(f.ctx, "a", []byte("1")))
	f.equal([]any{next(f, handled), next(f, overlaps)}, []any{"a", true})
	w.yields("put a 1")
}

func TestATransferredLeader(t *testing.T) {
	underTraffic(t, func(f *fixture, _ uint64) {
		service := pb.NewClusterServiceClient(f.client.Conn())
		for partition := range uint32(3) {
			f.eventually("the leader has moved", func() bool {
				request := &pb.TransferLeaderRequest{Topic: f.name, Partition: partition}
				return errorOf(service.TransferLeader(f.ctx, request)) == nil
			})
		}
	})
}

func TestServeMovesToAnotherNode(t *testing.T) {
	f := setUp(t)
	f.serve(func(_ context.Context, request quorate.Payload) (quorate.Payload, error) { return request, nil })
	reply := must(pb.NewRequestServiceClient(f.client.Conn()).SendRequest(f.ctx, &pb.SendRequestRequest{Name: f.name}))
	f.disrupt(reply.NodeId, "kill", "restart")
	f.eventually("requests are answered again", func() bool { return errorOf(f.request("a")) == nil })
}

func TestAPartitionWithoutALeaderTimesOut(t *testing.T) {
	f := setUp(t)
	f.topic()
	hurried := cluster.Connect(t, quorate.WithLeaderTimeout(100*time.Millisecond))
	reader := must(hurried.NewReader(f.ctx, f.name))
	f.subscribe()
	p := f.publisher(quorate.WithDeliveryTimeout(500 * time.Millisecond))
	f.disrupt(f.leader(), "kill", "restart")

	var failure *quorate.Error
	f.equal(errors.As(errorOf(p.Publish(f.ctx, text("a"))), &failure) && failure.Retryable(), true)
	for _, err := range reader.Messages(f.ctx) {
		f.equal(errors.As(err, &failure) && failure.Retryable(), true)
	}
	f.equal(errors.As(hurried.Consume(f.ctx, f.name, nil), &failure) && failure.Retryable(), true)
	f.ok(f.ctx.Err())
}

func TestConsumeFailsWhileNoNodeIsReachable(t *testing.T) {
	node := quoratetest.Start(t)
	ctx, cancel := context.WithTimeout(t.Context(), timeout)
	defer cancel()
	f := &fixture{t, ctx, node.Connect(t, quorate.WithLeaderTimeout(100*time.Millisecond)), "jobs"}
	f.topic()
	f.subscribe()
	err := f.client.Consume(ctx, f.name, nil, quorate.OnReady(func() { must(node.Run("dev", "kill", "all")) }))
	var failure *quorate.Error
	f.equal(errors.As(err, &failure) && failure.Retryable(), true)
}
