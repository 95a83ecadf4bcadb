package quorate_test

import (
	"context"
	"errors"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
)

func TestTheTaskOfAScheduleReachesAWorker(t *testing.T) {
	f := setUp(t)
	sender, worker := f.openBus("sender"), f.openBus("worker")
	schedule := must(sender.ScheduleTask(f.ctx, "often", "report", map[string]string{"of": "sales"},
		quorate.Every(time.Second), bus.WithPriority(3), bus.WithKey("shop")))
	f.equal([]string{schedule.Name, schedule.Topic}, []string{f.name + ".schedule.often", f.name + ".tasks"})

	// The first task is stored before a worker exists.
	var first string
	f.eventually("a task is submitted", func() bool {
		if tasks := f.read(schedule.Topic); len(tasks) > 0 {
			first = tasks[0].ID
		}
		return first != ""
	})
	must(f.client.PauseSchedule(f.ctx, schedule.Name))
	f.equal(must(sender.TaskStatus(f.ctx, first)), in(quorate.StateWaiting))

	handled := make(chan quorate.Message, 1)
	f.ok(bus.RegisterTaskHandler(worker, "report", func(ctx context.Context, _ map[string]string) error {
		if delivery := bus.DeliveryOf(ctx); delivery.ID == first {
			handled <- delivery.Message
		}
		return nil
	}))
	f.ok(worker.Start(f.ctx))
	message := next(f, handled)
	delete(message.Attributes, quorate.PlannedTimeAttribute)
	f.equal(message, quorate.Message{
		Data: []byte(`{"of":"sales"}`), OrderingKey: "shop", Priority: 3,
		Attributes: map[string]string{"task": "report", quorate.ScheduleAttribute: schedule.Name},
	})
	f.equal(must(sender.WaitForTask(f.ctx, first)), in(quorate.StateDone))
}

func TestAHandlerSeesThePlannedTimeOfItsTask(t *testing.T) {
	f := setUp(t)
	type call struct {
		attribute string
		planned   time.Time
		ok        bool
	}
	b, calls := f.openBus("worker"), make(chan call, 1)
	f.ok(bus.RegisterTaskHandler(b, "report", func(ctx context.Context, _ string) error {
		planned, ok := bus.PlannedTime(ctx)
		calls <- call{bus.DeliveryOf(ctx).Attributes[quorate.PlannedTimeAttribute], planned, ok}
		return nil
	}))
	f.ok(b.Start(f.ctx))

	schedule := must(b.ScheduleTask(f.ctx, "yearly", "report", "sales", seldom()))
	must(f.client.RunSchedule(f.ctx, schedule.Name))
	got := next(f, calls)
	f.equal([]any{got.planned.Format(time.RFC3339), got.ok}, []any{got.attribute, true})
	f.equal(got.planned.Location(), time.UTC)

	f.ok(b.SubmitTask(f.ctx, "report", "sales"))
	f.equal(next(f, calls), call{})

	_, ok := bus.PlannedTime(f.ctx)
	f.equal(ok, false)
}

func TestAWrongScheduleOfATaskIsRefused(t *testing.T) {
	f := setUp(t)
	b := f.openBus("sender")
	f.fails(errorOf(b.ScheduleTask(f.ctx, "", "report", nil, seldom())), quorate.ErrInvalidName)
	f.fails(errorOf(b.ScheduleTask(f.ctx, "nightly", `"`, nil, seldom())), quorate.ErrInvalidName)
	f.fails(errorOf(b.ScheduleTask(f.ctx, "nightly", "report", func() {}, seldom())), quorate.ErrInvalidJSON)
	_, err := b.ScheduleTask(f.ctx, "nightly", "report", nil, quorate.Cron("at night", ""))
	f.failsAt(err, quorate.ErrInvalidArgument, "cron")
	_, err = b.ScheduleTask(f.ctx, "nightly", "report", nil, seldom(), bus.WithDelay(time.Minute))
	f.failsAt(err, quorate.ErrInvalidArgument, "message.deliver_at")
	f.equal(len(must(f.client.Schedules(f.ctx, f.name+".tasks"))), 0)
}

func TestATaskIsCancelledUntilAWorkerHasIt(t *testing.T) {
	f := setUp(t)
	b, started := f.openBus("worker"), make(chan string, 10)
	wait, open := f.gate()
	defer open()
	f.ok(bus.RegisterTaskHandler(b, "mail", func(_ context.Context, to string) error {
		started <- to
		wait()
		if to == "nobody" {
			return bus.Permanent(errors.New("no such user"))
		}
		return nil
	}))
	submit := func(to string) string { return must(b.Submit(f.ctx, "mail", to, bus.WithKey("k"))) }
	cancelled := quorate.Cancellation{Cancelled: true, Status: in(quorate.StateCancelled)}
	early, running, doomed := submit("early"), submit("running"), submit("nobody")
	f.equal(must(b.CancelTask(f.ctx, early)), cancelled)

	f.ok(b.Start(f.ctx))
	f.equal(next(f, started), "running")
	tooLate := must(b.CancelTask(f.ctx, running))
	f.equal([]any{tooLate.Cancelled, tooLate.Status.State}, []any{false, quorate.StateRunning})
	open()
	f.equal(must(b.WaitForTask(f.ctx, running)), in(quorate.StateDone))
	f.equal(must(b.WaitForTask(f.ctx, early)), cancelled.Status)
	f.equal(must(b.WaitForTask(f.ctx, doomed)),
		quorate.MessageStatus{State: quorate.StateDead, Attempts: 1, LastError: "no such user"})
	f.equal([]any{next(f, started), len(started)}, []any{"nobody", 0})
}
