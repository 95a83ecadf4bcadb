package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
)

// keepsLeases calls change while a worker runs two messages and has prefetched a third. The ack deadline and the retry
// pause outlast the test.
func keepsLeases(t *testing.T, change func(f *fixture, leader uint64)) {
	f := setUp(t)
	f.topic(quorate.WithReplicas(3))
	f.subscribe(quorate.WithAckDeadline(10*time.Minute), quorate.WithBackoff(10*time.Minute, 10*time.Minute))
	f.publish(text("acked"), text("failed"), text("prefetched"))
	leader := f.leader()
	var log logRecorder
	holder := must(quorate.Connect(f.ctx, strings.Split(cluster.Servers, ",")[leader-1], log.option()))
	defer holder.Close()

	wait, open := f.gate()
	defer open()
	started, others := make(chan string, 100), make(chan string, 100)
	holding, stopHolder := context.WithCancel(f.ctx)
	defer stopHolder()
	ended := make(chan error, 1)
	go func() {
		ended <- holder.Consume(holding, f.name, func(_ context.Context, d *quorate.Delivery) error {
			started <- string(d.Data)
			if wait(); string(d.Data) == "failed" {
				return quorate.RetryAfter(0, errors.New("boom"))
			}
			return nil
		}, quorate.WithConcurrency(2), quorate.WithShutdownTimeout(timeout))
	}()
	next(f, started)
	next(f, started)
	f.awaitInFlight(3)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		others <- fmt.Sprintf("%s %d %s", d.Data, d.Attempt, d.LastError)
		return nil
	}, quorate.WithConcurrency(1))
	f.eventually("both workers are attached", func() bool { return f.status().ConsumerCount == 2 })

	change(f, leader)
	stopHolder()
	f.equal(next(f, others), "prefetched 1 ") // Redeliveries of the earlier messages would come first.
	open()
	f.equal(next(f, others), "failed 2 boom")
	f.ok(next(f, ended))
	f.awaitBacklog(0)
	f.equal(len(others)+len(started), 0)
	f.equal(strings.Contains(log.String(), "lost its lease"), false)
}

func TestAWorkerKeepsItsLeasesThroughATransfer(t *testing.T) {
	keepsLeases(t, func(f *fixture, _ uint64) { must(cluster.Run("partition", "transfer-leader", f.name, "0")) })
}

func TestAWorkerKeepsItsLeasesThroughAGracefulRestart(t *testing.T) {
	keepsLeases(t, func(_ *fixture, leader uint64) { must(cluster.Run("dev", "restart", fmt.Sprint(leader))) })
}
