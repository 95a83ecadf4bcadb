package quorate_test

import (
	"bufio"
	"context"
	"errors"
	"fmt"
	"os"
	"os/exec"
	"strconv"
	"strings"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
)

// crashingWorker is a child process that job 20 kills. Its arguments are a subscription and a concurrency.
func crashingWorker(arguments []string) {
	ctx := context.Background()
	concurrency := must(strconv.Atoi(arguments[1]))
	handle := func(_ context.Context, d *quorate.Delivery) error {
		if string(d.Data) == "20" {
			syscall.Kill(os.Getpid(), syscall.SIGKILL)
			select {}
		}
		time.Sleep(time.Duration(concurrency-1) * time.Millisecond) // Concurrent jobs overlap with the crash.
		return nil
	}
	panic(must(quorate.ConnectFromEnv(ctx)).Consume(ctx, arguments[0], handle, quorate.WithConcurrency(concurrency)))
}

func TestAJobThatCrashesItsWorkerIsTheOnlyDeadLetter(t *testing.T) {
	for _, concurrency := range []string{"1", "8"} {
		t.Run(concurrency, func(t *testing.T) {
			f := setUp(t)
			f.topic()
			f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead", quorate.WithReplicas(1)))
			f.subscribe(quorate.WithDeadLetters(f.name+"dead", 2))
			f.publish(numbered(40, 40)...)
			f.background(func(ctx context.Context) error {
				for ctx.Err() == nil {
					worker := exec.CommandContext(ctx, os.Args[0], "crashing-worker", f.name, concurrency)
					worker.Env, worker.Stderr = append(os.Environ(), cluster.Env()...), os.Stderr
					worker.Run()
				}
				return nil
			})
			f.awaitBacklog(0)
			f.equal(f.status().DeadLetteredTotal, uint64(1))
			f.eventually("the dead letter arrives", func() bool { return len(f.read(f.name+"dead")) > 0 })
			f.equal(dataOf(f.read(f.name+"dead")), "20")
		})
	}
}

// freezingWorker is a child process that prints the messages that it starts. Message 0 freezes it.
func freezingWorker(subscription string) {
	ctx := context.Background()
	handle := func(_ context.Context, d *quorate.Delivery) error {
		if fmt.Println(string(d.Data)); string(d.Data) == "0" {
			return exec.Command("sh", "-c", "kill -STOP $PPID").Run()
		}
		return nil
	}
	panic(must(quorate.ConnectFromEnv(ctx)).Consume(ctx, subscription, handle, quorate.WithPrefetch(2, 1<<20)))
}

func TestAFrozenWorkerDoesNotStartTheNextMessageOfALostKey(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(3 * time.Second))
	f.publish(numbered(2, 1)...)
	worker := exec.CommandContext(f.ctx, os.Args[0], "freezing-worker", f.name)
	worker.Env = append(os.Environ(), cluster.Env()...)
	started := bufio.NewReader(must(worker.StdoutPipe()))
	f.ok(worker.Start())
	defer worker.Wait()
	defer worker.Process.Kill()
	f.equal(must(started.ReadString('\n')), "0\n")

	f.equal(string(must(f.client.Fetch(f.ctx, f.name, 1, timeout)).Deliveries[0].Data), "0")
	f.ok(worker.Process.Signal(syscall.SIGCONT))
	f.publish(text("without a key"))
	f.equal(must(started.ReadString('\n')), "without a key\n")
}

func TestWaitingInThePrefetchDoesNotShortenAHandlersTime(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(3 * time.Second))
	f.publish(numbered(20, 20)...)
	f.consume(func(ctx context.Context, _ *quorate.Delivery) error {
		time.Sleep(200 * time.Millisecond) // Together, the jobs outlast a lease.
		return ctx.Err()
	}, quorate.WithConcurrency(1), quorate.WithMaxExtension(0))
	f.awaitBacklog(0)
	f.equal(f.status().RedeliveredTotal, uint64(0))
}

func TestALoweredAckDeadlineCostsNoAttempt(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Hour))
	ready := make(chan struct{})
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if d.Attempt == 1 {
			time.Sleep(4 * time.Second) // The job outlasts the new deadline.
		}
		return nil
	}, quorate.OnReady(func() { close(ready) }))
	next(f, ready)
	must(f.client.UpdateSubscription(f.ctx, f.name, quorate.WithAckDeadline(3*time.Second)))
	f.publish(text("a"))
	f.awaitBacklog(0)
	f.equal(f.status().RedeliveredTotal, uint64(0))
}

func TestAHandlerKeepsItsMessageThroughALeadersCrash(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithReplicas(3))
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"out", quorate.WithReplicas(3)))
	f.subscribe()
	f.publish(text("plain"), text("early"), text("late"))
	wait, open := f.gate()
	defer open()
	started := make(chan string, 100)
	f.consume(func(ctx context.Context, d *quorate.Delivery) error {
		job, tx := string(d.Data), f.client.NewTransaction()
		if job == "early" { // This transaction has an ack id of the former leader.
			tx.Ack(d)
		}
		started <- job
		wait()
		if job == "late" {
			tx.Ack(d)
		} else if job != "early" {
			return nil
		}
		tx.Publish(f.name+"out", text(job))
		if _, err := tx.Commit(ctx); !errors.Is(err, quorate.ErrDeliveryLost) {
			return err
		}
		return nil
	})
	for range 3 {
		next(f, started)
	}
	f.disrupt(f.leader(), "kill", "restart")
	f.awaitInFlight(3)
	f.publish(text("behind the redeliveries"))
	f.equal(next(f, started), "behind the redeliveries")
	open()
	f.awaitBacklog(0)
	f.eventually("both transactions are committed", func() bool { return len(f.read(f.name+"out")) == 2 })
}

func TestASeekRepeatsARunningMessageAfterItsHandler(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option())
	f.topic()
	f.subscribe(quorate.WithAckDeadline(3 * time.Second))
	f.publish(text("a"))
	wait, open := f.gate()
	defer open()
	started := make(chan string, 100)
	f.consume(func(_ context.Context, d *quorate.Delivery) error {
		if started <- string(d.Data); string(d.Data) == "a" {
			wait()
		}
		return nil
	})
	next(f, started)
	f.ok(f.client.PauseSubscription(f.ctx, f.name))
	f.ok(f.client.SeekSubscription(f.ctx, f.name, quorate.Earliest()))
	log.await(f, "has lost its lease")
	f.ok(f.client.ResumeSubscription(f.ctx, f.name))
	f.awaitInFlight(1)
	f.publish(text("b"))
	f.equal(next(f, started), "b")
	open()
	f.equal(next(f, started), "a")
}

func TestAHungHandlerIsCanceledAndNeverRunsTwice(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option())
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"dead", quorate.WithReplicas(1)))
	f.subscribe(quorate.Ordered(), quorate.WithAckDeadline(time.Second), quorate.WithDeadLetters(f.name+"dead", 2))
	f.publish(numbered(2, 1)...)
	wait, open := f.gate()
	defer open()
	hung, handled := make(chan context.Context, 1), make(chan string, 100)
	var hasHung atomic.Bool
	f.consume(func(ctx context.Context, d *quorate.Delivery) error {
		if !hasHung.Swap(true) {
			hung <- ctx
			wait()
		}
		handled <- string(d.Data)
		return nil
	}, quorate.WithMaxExtension(0))
	next(f, next(f, hung).Done())
	f.eventually("the message is a dead letter", func() bool { return f.status().DeadLetteredTotal == 1 })
	log.await(f, "ignores its canceled context")
	open()
	f.equal(next(f, handled)+next(f, handled), "01")
}

func TestAFailedAttemptIsLogged(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option())
	f.topic()
	f.subscribe(quorate.WithPauses(time.Hour))
	f.publish(text("a"))
	f.consume(func(context.Context, *quorate.Delivery) error { return errors.New("boom") })
	f.eventually("the attempt has failed", func() bool { return f.status().RedeliveredTotal == 1 })
	want := fmt.Sprintf("message_id=%s attempt=1 error=boom", f.read(f.name)[0].ID)
	f.equal(strings.Contains(log.String(), want), true)
}

func TestAHandlerThatLiftsItsTimeLimitKeepsItsLease(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.subscribe(quorate.WithAckDeadline(time.Second), quorate.WithPauses(time.Hour))
	f.publish(text("lifted"), text("limited"))
	wait, open := f.gate()
	defer open()
	lifted, limited := make(chan context.Context, 1), make(chan context.Context, 1)
	f.consume(func(ctx context.Context, d *quorate.Delivery) error {
		if string(d.Data) == "lifted" && d.LiftTimeLimit() {
			lifted <- ctx
		} else {
			limited <- ctx
		}
		wait()
		return nil
	}, quorate.WithMaxExtension(0))
	next(f, next(f, limited).Done()) // This handler has started after the other one.
	f.ok(next(f, lifted).Err())
}
