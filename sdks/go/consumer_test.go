package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestConsumeRetriesIntoDeadLetters(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead"))
	// Only RetryAfter lets this test finish in time.
	f.subscribe(quorate.WithDeadLetters(f.name+"dead", 3), quorate.WithBackoff(time.Hour, time.Hour))
	f.publish(text("good"), text("bad"))
	lastErrors := make(chan string, 10)
	stop := f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if string(d.Data) == "good" {
			return nil
		}
		lastErrors <- d.LastError
		return quorate.RetryAfter(time.Millisecond, fmt.Errorf("%d:%s", d.Attempt, strings.Repeat("€", 500)))
	})
	f.equal(next(f, lastErrors), "")
	f.equal(next(f, lastErrors), "1:"+strings.Repeat("€", 170))
	f.eventually("the dead letter arrives", func() bool { return dataOf(f.read(f.name+"dead")) == "bad" })
	f.awaitBacklog(0)
	f.ok(stop())
}

func TestAPanicIsAFailedAttempt(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	f.publish(text("a"))
	lastErrors := make(chan string, 10)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if d.Attempt == 1 {
			panic("boom")
		}
		lastErrors <- d.LastError
		return nil
	})
	f.equal(next(f, lastErrors), "the handler panicked: boom")
}

func TestConsumeLimitsConcurrencyAndPrefetching(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	f.publish(numbered(100, 100)...)
	wait, open := f.gate()
	var started atomic.Int64
	stop := f.consume(func(context.Context, *quorate.Delivery) error {
		started.Add(1)
		wait()
		return nil
	}, quorate.WithConcurrency(3), quorate.WithPrefetch(10, 1<<20))
	f.awaitInFlight(10)
	f.eventually("three handlers run", func() bool { return started.Load() >= 3 })
	f.awaitInFlight(10)
	f.equal(started.Load(), int64(3))
	open()
	f.awaitBacklog(0)
	f.ok(stop())
}

func TestAWorkerThatSlowsDownReturnsWhatItHasPrefetched(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	f.publish(make([]quorate.Message, 500)...)
	wait, open := f.gate()
	defer open()
	attempts := make(chan int, 1000)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if d.Data != nil {
			wait()
		}
		attempts <- d.Attempt
		return nil
	}, quorate.WithConcurrency(1))
	f.awaitBacklog(0)

	f.publish(numbered(100, 100)...)
	f.eventually("the worker holds few", func() bool { _, held := f.counts(); return held >= 4 && held <= 5 })
	open()
	for range 600 {
		f.equal(next(f, attempts), 1)
	}
}

func TestASubscriptionIsOrderedUnlessItOptsOut(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.equal(must(f.client.CreateSubscription(f.ctx, f.name, f.name)).Ordered, true)
	other := f.name + "other"
	f.equal(must(f.client.CreateSubscription(f.ctx, other, f.name, quorate.Unordered())).Ordered, false)
	f.ok(f.client.EnsureSubscription(f.ctx, other, f.name))
	f.fails(f.client.EnsureSubscription(f.ctx, other, f.name, quorate.Ordered()), quorate.ErrSubscriptionExists)
}

func TestShutdownFinishesHandlersAndChargesNoPrefetchedMessage(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Hour))
	f.publish(numbered(20, 20)...)
	wait, open := f.gate()
	started := make(chan context.Context, 20)
	stop := f.consume(func(ctx context.Context, _ *quorate.Delivery) error {
		started <- ctx
		wait()
		return nil
	}, quorate.WithConcurrency(1), quorate.WithPrefetch(20, 1<<20))
	handlerCtx := next(f, started)
	f.awaitInFlight(20)
	stopped := make(chan error, 1)
	go func() { stopped <- stop() }()
	f.awaitInFlight(1)
	f.ok(handlerCtx.Err())
	open()
	f.ok(next(f, stopped))
	f.equal(len(started), 0)
	f.awaitBacklog(19)

	attempts := make(chan int, 100)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		attempts <- d.Attempt
		return nil
	})
	for range 19 {
		f.equal(next(f, attempts), 1)
	}
}

func TestACrashChargesOnlyTheRunningMessage(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Hour))
	f.publish(numbered(5, 5)...)
	worker, started := cluster.Connect(t), make(chan string, 5)
	stop := f.background(func(ctx context.Context) error {
		return worker.Consume(ctx, f.name, func(ctx context.Context, d *quorate.Delivery) error {
			started <- string(d.Data)
			<-ctx.Done()
			return ctx.Err()
		}, quorate.WithConcurrency(1), quorate.WithPrefetch(5, 1<<20), quorate.WithShutdownTimeout(0))
	})
	running := next(f, started)
	f.awaitInFlight(5)
	worker.Close()
	deliveries := make(chan *quorate.Delivery, 100)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		deliveries <- d
		return nil
	})
	charged := 0
	for range 5 {
		if d := next(f, deliveries); string(d.Data) != running {
			charged += d.Attempt - 1
		}
	}
	// If the report of the running message was lost, the broker charges the oldest prefetched one.
	f.equal(charged <= 1, true)
	f.equal(stop() != nil, true)
}

func TestShutdownCancelsHandlersAfterItsTimeout(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	f.publish(text("a"))
	started := make(chan context.Context, 10)
	stop := f.consume(func(ctx context.Context, _ *quorate.Delivery) error {
		started <- ctx
		<-ctx.Done()
		return ctx.Err()
	}, quorate.WithShutdownTimeout(10*time.Millisecond))
	handlerCtx := next(f, started)
	f.fails(stop(), quorate.ErrDeadlineExceeded)
	next(f, handlerCtx.Done())
}

// extensionCounter counts the lease extensions that the broker has confirmed.
type extensionCounter struct {
	grpc.ClientStream
	count *atomic.Int64
}

func (s extensionCounter) RecvMsg(m any) error {
	err := s.ClientStream.RecvMsg(m)
	if response, ok := m.(*pb.SubscribeResponse); ok && err == nil {
		for _, settled := range response.GetSettlementRanges().GetRanges() {
			settlement := settled.First
			if settlement.Action == pb.Action_ACTION_EXTEND && settlement.Outcome == pb.Outcome_OUTCOME_DONE {
				s.count.Add(1)
			}
		}
	}
	return err
}

func TestLeasesAreExtendedWhileAHandlerRuns(t *testing.T) {
	var extensions atomic.Int64
	f := setUp(t, quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		stream, err := open(ctx, desc, conn, method, options...)
		return extensionCounter{stream, &extensions}, err
	})))
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Second))
	f.publish(text("a"))
	wait, open := f.gate()
	stop := f.consume(func(context.Context, *quorate.Delivery) error {
		wait()
		return nil
	})
	f.eventually("the lease has outlived the ack deadline", func() bool { return extensions.Load() > 3 })
	open()
	f.awaitBacklog(0)
	f.ok(stop())
}

func TestWorkContinuesWhenEverySlotHasAHungHandler(t *testing.T) {
	for spare := range 2 {
		t.Run(fmt.Sprint(spare, " spare slots"), func(t *testing.T) {
			f := setUp(t)
			f.topic()
			f.subscribe(quorate.WithAckDeadline(time.Second), quorate.WithPauses(time.Hour))
			f.publish(text("hangs"), text("good"))
			wait, open := f.gate()
			defer open()
			started := make(chan string, 100)
			handle := func(_ context.Context, d *quorate.Delivery) error {
				if started <- fmt.Sprintf("%s %d", d.Data, d.Attempt); string(d.Data) == "hangs" {
					wait()
				}
				return nil
			}
			f.consume(handle, quorate.WithConcurrency(1), quorate.WithPrefetch(2, 1<<20),
				quorate.WithHandlerTimeout(time.Millisecond), quorate.WithSpareSlots(spare))
			f.equal(next(f, started), "hangs 1")
			if spare == 0 {
				f.consume(handle) // Only another worker can continue.
			}
			f.equal(next(f, started), "good 1")
		})
	}
}

func TestALastAttemptWaitsForOtherHandlersOnlyUntilTheIsolationTimeout(t *testing.T) {
	const isolation = 300 * time.Millisecond
	f := setUp(t)
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead", quorate.WithReplicas(1)))
	f.subscribe(quorate.WithDeadLetters(f.name+"dead", 2))
	f.publish(text("long"), text("fails once"))
	wait, open := f.gate()
	defer open()
	began, retried := time.Now(), make(chan time.Duration, 10)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if string(d.Data) == "long" {
			wait()
		} else if d.Attempt == 1 {
			return errors.New("try again")
		}
		retried <- time.Since(began)
		return nil
	}, quorate.WithIsolationTimeout(isolation))
	f.equal(next(f, retried) >= isolation, true)
}

func TestLastRetriesRunAloneOnlyWithAnExplicitIsolationTimeout(t *testing.T) {
	for name, test := range map[string]struct {
		options  []quorate.HandlerOption
		wait     time.Duration
		together bool
	}{
		"default":  {nil, 10 * time.Second, true},
		"off":      {[]quorate.HandlerOption{quorate.WithIsolationTimeout(0)}, 10 * time.Second, true},
		"explicit": {[]quorate.HandlerOption{quorate.WithIsolationTimeout(30 * time.Second)}, time.Second, false},
	} {
		t.Run(name, func(t *testing.T) {
			f := setUp(t)
			f.topic()
			f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead", quorate.WithReplicas(1)))
			f.subscribe(quorate.WithDeadLetters(f.name+"dead", 2))
			f.publish(numbered(2, 2)...)
			meeting, met := make(chan struct{}), make(chan bool, 10)
			f.consume(func(_ context.Context, d *quorate.Delivery) error {
				if d.Attempt == 1 {
					return errors.New("the database is away")
				}
				select {
				case meeting <- struct{}{}:
					met <- true
				case <-meeting:
					met <- true
				case <-time.After(test.wait):
					met <- false
				}
				return nil
			}, test.options...)
			f.equal([]bool{next(f, met), next(f, met)}, []bool{test.together, test.together})
		})
	}
}

// orderChecker verifies the handling of numbered messages. A message may repeat, but none may be skipped.
type orderChecker struct {
	*fixture
	keys    int
	mu      sync.Mutex
	running map[string]bool
	done    map[int]bool
}

func (f *fixture) checkOrder(keys int) *orderChecker {
	return &orderChecker{fixture: f, keys: keys, running: map[string]bool{}, done: map[int]bool{}}
}

func (c *orderChecker) handle(d *quorate.Delivery, work func(number int) error) error {
	number := must(strconv.Atoi(string(d.Data)))
	c.mu.Lock()
	if c.running[d.OrderingKey] || number >= c.keys && !c.done[number-c.keys] {
		c.Errorf("message %d started before its predecessor had succeeded", number)
	}
	c.running[d.OrderingKey] = true
	c.mu.Unlock()
	err := work(number)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.running[d.OrderingKey] = false
	if err == nil {
		c.done[number] = true
	}
	return err
}

func (c *orderChecker) count() int {
	c.mu.Lock()
	defer c.mu.Unlock()
	return len(c.done)
}

func TestKeysStayInOrderThroughFailures(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3))
	f.subscribe()
	f.publish(numbered(400, 5)...)
	order := f.checkOrder(5)
	stop := f.consume(func(_ context.Context, d *quorate.Delivery) error {
		return order.handle(d, func(number int) error {
			time.Sleep(time.Millisecond) // Lets a wrongly started handler overlap.
			if number%13 == 0 && d.Attempt == 1 {
				return errors.New("try again")
			}
			return nil
		})
	}, quorate.WithPrefetch(60, 1<<20))
	f.awaitBacklog(0)
	f.ok(stop())
	f.equal(order.count(), 400)
}

func TestConsumeFollowsAddedPartitionsAndEndsWithItsSubscription(t *testing.T) {
	f := setUp(t)
	f.fails(f.client.Consume(f.ctx, f.name, nil), quorate.ErrSubscriptionNotFound)
	f.fails(f.client.Consume(f.ctx, f.name, nil, quorate.WithConcurrency(0)), quorate.ErrInvalidSetting)
	f.topic()
	f.subscribe()
	partitions, ready, ended := make(chan uint32, 1000), make(chan struct{}), make(chan error, 1)
	go func() {
		ended <- f.client.Consume(f.ctx, f.name, func(_ context.Context, d *quorate.Delivery) error {
			partitions <- d.Partition
			return nil
		}, quorate.OnReady(func() { close(ready) }))
	}()
	next(f, ready)
	must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithPartitions(2)))
	f.publish(numbered(10, 10)...)
	for next(f, partitions) != 1 {
	}
	f.ok(f.client.DeleteSubscription(f.ctx, f.name))
	f.fails(next(f, ended), quorate.ErrSubscriptionNotFound)
}

func TestHandlersPassOnTheTrace(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithFilter("size == 0"))
	trace := map[string]string{
		"traceparent": "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01", "tracestate": "a=b", "baggage": "c=d",
	}
	f.publish(quorate.Message{Attributes: trace})
	p := f.publisher()
	f.consume(func(ctx context.Context, _ *quorate.Delivery) error { return errorOf(p.Publish(ctx, text("child"))) })
	f.eventually("the handler has published", func() bool { return len(f.read(f.name)) > 1 })
	f.equal(f.read(f.name)[1].Attributes, trace)
}

func TestATracingLibraryReplacesTheDefault(t *testing.T) {
	type span struct{}
	f := setUp(t, quorate.WithTracing(
		func(ctx context.Context, attributes map[string]string) {
			attributes["span"], _ = ctx.Value(span{}).(string)
		},
		func(ctx context.Context, attributes map[string]string) context.Context {
			return context.WithValue(ctx, span{}, attributes["span"])
		}))
	f.serve(func(ctx context.Context, _ quorate.Payload) (quorate.Payload, error) {
		return quorate.Payload{Data: []byte(ctx.Value(span{}).(string))}, nil
	})
	reply := must(f.client.Request(context.WithValue(f.ctx, span{}, "checkout"), f.name, quorate.Payload{}))
	f.equal(string(reply.Data), "checkout")
}
