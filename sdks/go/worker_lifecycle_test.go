package quorate_test

import (
	"context"
	"testing"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

// The situation of https://github.com/googleapis/google-cloud-go/issues/1173.
func TestAShutdownWithALargeBacklogCostsNoAttempt(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	messages := numbered(1500, 1500)
	for i := range messages {
		messages[i].Data = make([]byte, 2000)
	}
	f.publish(messages...)
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	handle := func(_ context.Context, d *quorate.Delivery) error {
		if cancel(); d.Attempt != 1 {
			t.Errorf("offset %d has attempt %d", d.Offset, d.Attempt)
		}
		return nil
	}
	f.ok(f.client.Consume(ctx, f.name, handle, quorate.WithShutdownTimeout(timeout)))
	f.consume(handle)
	f.awaitBacklog(0)
}

// The situation of https://github.com/googleapis/google-cloud-go/issues/1156.
func TestClosingTheClientEndsWorkersThatWaitOutOutages(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe()
	ready, ended := make(chan bool, 2), make(chan error, 3)
	options := []quorate.HandlerOption{quorate.OnReady(func() { ready <- true })}
	handle := func(context.Context, *quorate.Delivery) error { return nil }
	go func() { ended <- f.client.Consume(f.ctx, f.name, handle, options...) }()
	go func() { ended <- f.client.Serve(f.ctx, f.name, echo, options...) }()
	go func() { ended <- errorOf(f.client.Fetch(f.ctx, f.name, 1, timeout)) }()
	next(f, ready)
	next(f, ready)
	f.client.Close()
	for range 3 {
		f.fails(next(f, ended), quorate.ErrClientClosed)
	}
	f.fails(f.client.Consume(f.ctx, f.name, handle, options...), quorate.ErrClientClosed)
}

// The situation of https://github.com/centrifugal/centrifugo/pull/1166.
func TestARunningHandlerOfTheBusOutlivesItsSubscription(t *testing.T) {
	f := setUp(t)
	b, done := f.openBus("worker"), make(chan string, 10)
	f.ok(bus.RegisterTaskHandler(b, "mail", into(done)))
	f.ok(b.Start(f.ctx))
	for _, task := range []string{"before", "after"} {
		if task == "after" {
			f.ok(f.client.DeleteSubscription(f.ctx, f.name+".task.mail"))
		}
		f.ok(b.SubmitTask(f.ctx, "mail", task))
		f.equal(next(f, done), task)
	}
}
