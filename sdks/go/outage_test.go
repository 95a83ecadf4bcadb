package quorate_test

import (
	"context"
	"errors"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/protobuf/types/known/durationpb"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func echo(_ context.Context, request quorate.Payload) (quorate.Payload, error) { return request, nil }

// setUpImpatient gives the test a client whose request timeout may be too short to connect on a busy machine.
func setUpImpatient(t *testing.T, on *quoratetest.Cluster, limit time.Duration, options ...quorate.Option) *fixture {
	f := setUpOn(t, on)
	f.client = must(quorate.Connect(f.ctx, on.Servers, append(options, quorate.WithRequestTimeout(limit))...))
	t.Cleanup(func() { f.client.Close() })
	return f
}

func TestWorkersWaitOutAnOutageAndLogIt(t *testing.T) {
	var log logRecorder
	node := quoratetest.Start(t)
	f := setUpImpatient(t, node, time.Second, log.option(), quorate.WithLeaderTimeout(time.Millisecond))
	f.topic()
	f.subscribe()
	f.serve(echo)
	handled, ready := make(chan string, 10), make(chan struct{})
	handle := func(_ context.Context, d *quorate.Delivery) error {
		handled <- string(d.Data)
		return nil
	}
	f.consume(handle, quorate.WaitOutOutages(), quorate.OnReady(func() { close(ready) }))
	next(f, ready)
	must(node.Run("dev", "kill", "all"))
	f.background(func(ctx context.Context) error {
		withoutDeadline, cancel := context.WithCancel(context.Background())
		context.AfterFunc(ctx, cancel)
		return f.client.Project(withoutDeadline, f.name+"late", f.name, handle, quorate.WaitOutOutages())
	})
	for _, kind := range []string{"topic", "replier", "subscription"} {
		log.await(f, `waiting for the cluster" `+kind)
	}
	must(node.Run("dev", "restart", "all"))
	f.publish(text("a"))
	f.equal(next(f, handled)+next(f, handled), "aa")
	f.eventually("requests are answered again", func() bool { return errorOf(f.request("a")) == nil })
}

// afterCalls lets a test see or change the responses of unary calls.
func afterCalls(each func(ctx context.Context, response any)) quorate.Option {
	return quorate.WithDialOptions(grpc.WithUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		defer each(ctx, out)
		return invoke(ctx, method, in, out, conn, options...)
	}))
}

func TestSlowClaimsAndHungHandlersOfTheBusAreLogged(t *testing.T) {
	var log logRecorder
	var wasSlow atomic.Bool
	f := setUp(t, log.option(), afterCalls(func(_ context.Context, response any) {
		if taken, ok := response.(*pb.TakeSagaStepResponse); ok && taken.Attempt != nil && !wasSlow.Swap(true) {
			taken.Attempt.Lease = durationpb.New(0)
		}
	}))
	b := f.openBus("orders")
	wait, open := f.gate()
	defer open()
	hang := func(context.Context, any) (any, error) {
		wait()
		return nil, errors.New("too late")
	}
	f.ok(bus.RegisterRequestHandler(b, "price", hang))
	f.ok(bus.RegisterActionHandler(b, "ship", func(ctx context.Context, in any, _ bus.SagaCall) (any, error) {
		return hang(ctx, in)
	}))
	f.ok(b.Start(f.ctx))
	f.ok(b.StartSaga(f.ctx, must(b.CreateSaga("order", bus.Step{Action: "ship", Timeout: time.Second})), "o", nil))
	f.eventually("the hung replier is logged", func() bool {
		ctx, cancel := context.WithTimeout(f.ctx, time.Second)
		defer cancel()
		return b.SendRequest(ctx, "price", nil, nil) != nil && strings.Contains(log.String(), `context" replier`)
	})
	log.await(f, "taking it used up its lease")
	log.await(f, `ignores its canceled context" bus`)
	open()
	log.await(f, `error="too late"`)
}

func TestSagaCallsObeyTheRequestTimeout(t *testing.T) {
	var left time.Duration
	f := setUpImpatient(t, cluster, 2*time.Second, afterCalls(func(ctx context.Context, response any) {
		if _, ok := response.(*pb.RetrySagaResponse); ok {
			deadline, _ := ctx.Deadline()
			left = time.Until(deadline)
		}
	}))
	_, err := f.openBus("orders").RetrySaga(context.Background(), bus.SagaState{}, "")
	f.equal(err != nil && left != 0 && left <= 2*time.Second, true)
}

func TestATaskWaitsForTheClusterBeyondTheRequestTimeout(t *testing.T) {
	f := setUpImpatient(t, cluster, time.Millisecond, beforeCalls(func(request any) {
		if _, ok := request.(*pb.JoinBusRequest); ok {
			time.Sleep(20 * time.Millisecond)
		}
	}))
	b := f.openBus("sender")
	f.ok(b.SubmitTask(f.ctx, "mail", "a"))
	f.ok(b.SubmitTask(context.Background(), "mail", "b"))
}

// beforeCalls lets a test delay unary calls.
func beforeCalls(each func(request any)) quorate.Option {
	return quorate.WithDialOptions(grpc.WithUnaryInterceptor(func(
		ctx context.Context, method string, in, out any, conn *grpc.ClientConn, invoke grpc.UnaryInvoker,
		options ...grpc.CallOption,
	) error {
		each(in)
		return invoke(ctx, method, in, out, conn, options...)
	}))
}

func TestWorkersStartDuringAnOutageByDefault(t *testing.T) {
	var log logRecorder
	node := quoratetest.Start(t)
	f := setUpOn(t, node)
	f.topic()
	f.subscribe()
	f.publish(text("message"))
	must(node.Run("dev", "kill", "all"))
	late := node.Connect(t, log.option())
	b, started, done := must(bus.Open(f.ctx, late, f.name, "late")), make(chan error, 1), make(chan string, 2)
	defer b.Close()
	f.ok(bus.RegisterTaskHandler(b, "mail", into(done)))
	go func() { started <- b.Start(t.Context()) }()
	f.background(func(ctx context.Context) error {
		return late.Consume(ctx, f.name, func(ctx context.Context, d *quorate.Delivery) error {
			return into(done)(ctx, string(d.Data))
		})
	})
	f.eventually("both log the outage", func() bool { return strings.Count(log.String(), "waiting for the") >= 2 })
	must(node.Run("dev", "restart", "all"))
	f.ok(next(f, started))
	f.equal(next(f, done), "message")
	f.ok(b.SubmitTask(f.ctx, "mail", "task"))
	f.equal(next(f, done), "task")
}

func TestSlowClaimsPauseTheWorkerAndCostNoAttempt(t *testing.T) {
	claims := make(chan time.Time, 100)
	f := setUp(t, afterCalls(func(_ context.Context, response any) {
		if taken, ok := response.(*pb.TakeSagaStepResponse); ok && taken.Attempt != nil {
			if claims <- time.Now(); len(claims) <= 3 {
				taken.Attempt.Lease = durationpb.New(0)
			}
		}
	}))
	b := f.openBus("orders")
	f.ok(bus.RegisterActionHandler(b, "ship", func(context.Context, any, bus.SagaCall) (any, error) { return 1, nil }))
	f.ok(b.Start(f.ctx))
	saga := must(b.CreateSaga("order", bus.Step{Action: "ship", Attempts: 1}))
	f.equal(must(b.ExecuteSaga(f.ctx, saga, "o", nil)).GetStatus(), bus.Completed)
	// A poll that is under way may bring the step back once.
	f.equal(time.Since(<-claims) >= 2*time.Second, true)
}
