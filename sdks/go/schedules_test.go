package quorate_test

import (
	"fmt"
	"strings"
	"sync"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// seldom has no occurrence during a test.
func seldom() quorate.Timing {
	return quorate.Cron(fmt.Sprintf("30 2 15 %d *", (time.Now().Month()+5)%12+1), "")
}

func (f *fixture) schedule(timing quorate.Timing) quorate.ScheduleSpec {
	return quorate.ScheduleSpec{Name: f.name, Topic: f.name, Timing: timing, Message: text("report")}
}

func (f *fixture) failsAt(err error, reason quorate.Reason, field string) {
	f.Helper()
	f.equal(f.fails(err, reason).Metadata["field"], field)
}

// losingFirstAnswers executes the first request of each type, and then loses its answer. lost lists these types.
func losingFirstAnswers(suffix string) (_ quorate.Option, lost *sync.Map) {
	lost = new(sync.Map)
	return aroundCalls(func(request any, invoke func() error) error {
		name, err := fmt.Sprintf("%T", request), invoke()
		if err == nil && strings.HasSuffix(name, suffix) {
			if _, isRepeat := lost.LoadOrStore(name, true); !isRepeat {
				return status.Error(codes.Unavailable, "lost by the test")
			}
		}
		return err
	}), lost
}

func TestAScheduleIsPreviewedCreatedReplacedAndDeleted(t *testing.T) {
	f := setUp(t)
	f.topic()
	spec := f.schedule(quorate.Cron("30 2 * * *", "Asia/Tokyo").AllMissed(3))
	preview := must(f.client.PreviewSchedule(f.ctx, spec))
	f.equal(len(preview.NextTimes), 5)
	for _, next := range preview.NextTimes {
		f.equal(next.AsTime().Format(time.TimeOnly), "17:30:00")
	}
	f.fails(errorOf(f.client.Schedule(f.ctx, f.name)), quorate.ErrResourceNotFound)

	created := must(f.client.CreateSchedule(f.ctx, spec))
	f.equal([]any{created.Cron, created.TimeZone, created.Missed, created.MissedLimit, string(created.Message.Data)},
		[]any{"30 2 * * *", "Asia/Tokyo", pb.MissedPolicy_MISSED_POLICY_ALL, uint32(3), "report"})
	f.equal(must(f.client.CreateSchedule(f.ctx, spec)).CreateTime.AsTime(), created.CreateTime.AsTime())

	spec.Timing = quorate.Every(time.Hour).AllMissed(3).SkipMissed()
	f.fails(errorOf(f.client.CreateSchedule(f.ctx, spec)), quorate.ErrResourceExists)
	must(f.client.PutSchedule(f.ctx, spec))
	found := must(f.client.Schedule(f.ctx, f.name))
	f.equal([]any{found.Cron, found.Interval.AsDuration(), found.Missed},
		[]any{"", time.Hour, pb.MissedPolicy_MISSED_POLICY_SKIP})

	f.ok(f.client.DeleteSchedule(f.ctx, f.name))
	for _, err := range []error{
		errorOf(f.client.Schedule(f.ctx, f.name)), errorOf(f.client.PauseSchedule(f.ctx, f.name)),
		errorOf(f.client.ResumeSchedule(f.ctx, f.name)), errorOf(f.client.RunSchedule(f.ctx, f.name)),
		f.client.DeleteSchedule(f.ctx, f.name),
	} {
		f.fails(err, quorate.ErrResourceNotFound)
	}
}

func TestAnIntervalCountsFromItsStart(t *testing.T) {
	f := setUp(t)
	f.topic()
	start, interval := time.Date(2900, time.March, 1, 9, 0, 0, 0, time.UTC), 14*24*time.Hour
	next := must(f.client.PutSchedule(f.ctx, f.schedule(quorate.EveryFrom(interval, start)))).NextTimes
	f.equal([]time.Time{next[0].AsTime(), next[1].AsTime()}, []time.Time{start, start.Add(interval)})
}

func TestAScheduleOnceResumedPublishesEachOccurrence(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3))
	spec := f.schedule(quorate.Every(time.Second))
	spec.Paused, spec.Message.OrderingKey, spec.Message.Priority = true, "sales", 4
	spec.Message.Attributes = map[string]string{"region": "eu"}
	f.equal(len(must(f.client.PutSchedule(f.ctx, spec)).NextTimes), 0)
	spec.Paused = false
	f.equal(must(f.client.PutSchedule(f.ctx, spec)).Paused, true)

	f.equal(len(must(f.client.ResumeSchedule(f.ctx, f.name)).NextTimes), 5)
	f.eventually("three are published", func() bool { return len(f.read(f.name)) >= 3 })
	paused := must(f.client.PauseSchedule(f.ctx, f.name))
	f.equal(paused.Paused, true)

	var messages []quorate.ReceivedMessage
	f.eventually("the status counts all messages", func() bool {
		messages = f.read(f.name)
		counted := must(f.client.Schedule(f.ctx, f.name)).GetStatus()
		lastID := messages[len(messages)-1].ID
		return int(counted.GetPublishedTotal()) == len(messages) && counted.GetLastMessageId() == lastID
	})
	first := must(time.Parse(time.RFC3339, messages[0].Attributes[quorate.PlannedTimeAttribute]))
	for i, message := range messages {
		planned := first.Add(time.Duration(i) * time.Second).Format(time.RFC3339)
		want := spec.Message
		want.Attributes = map[string]string{
			"region": "eu", quorate.ScheduleAttribute: f.name, quorate.PlannedTimeAttribute: planned,
		}
		f.equal([]any{message.Message, message.Partition}, []any{want, paused.Partition})
	}
}

func TestAScheduleSurvivesLostAnswers(t *testing.T) {
	losing, lost := losingFirstAnswers("ScheduleRequest")
	f := setUp(t, losing)
	f.topic()
	must(f.client.CreateSchedule(f.ctx, f.schedule(seldom())))
	f.equal(must(f.client.PauseSchedule(f.ctx, f.name)).Paused, true)
	ids := []string{must(f.client.RunSchedule(f.ctx, f.name)), must(f.client.RunSchedule(f.ctx, f.name))}
	f.equal(must(f.client.ResumeSchedule(f.ctx, f.name)).Paused, false)
	f.ok(f.client.DeleteSchedule(f.ctx, f.name))

	messages := f.read(f.name)
	f.equal(dataOf(messages), "report report")
	f.equal([]string{messages[0].ID, messages[1].ID}, ids)
	f.equal(messages[0].Attributes[quorate.ManualAttribute], "true")
	for _, call := range []string{"Put", "Pause", "Run", "Resume", "Delete"} {
		_, wasLost := lost.Load("*quoratev1." + call + "ScheduleRequest")
		f.equal([]any{call, wasLost}, []any{call, true})
	}
}

func TestSchedulesAreListedInPagesAndEndWithTheirTopic(t *testing.T) {
	f := setUp(t, beforeCalls(func(request any) {
		if list, ok := request.(*pb.ListSchedulesRequest); ok {
			list.PageSize = 2
		}
	}))
	other := f.name + "other"
	f.topic()
	f.ok(f.client.EnsureTopic(f.ctx, other, quorate.WithReplicas(1)))
	for name, topic := range map[string]string{"a": f.name, "b": other, "c": f.name, "d": f.name} {
		must(f.client.PutSchedule(f.ctx, quorate.ScheduleSpec{Name: f.name + name, Topic: topic, Timing: seldom()}))
	}
	names := func(topic string) (all string) {
		for _, schedule := range must(f.client.Schedules(f.ctx, topic)) {
			if name, isOwn := strings.CutPrefix(schedule.Name, f.name); isOwn {
				all += name
			}
		}
		return all
	}
	f.equal([]string{names(""), names(f.name), names(other)}, []string{"abcd", "acd", "b"})
	f.ok(f.client.DeleteTopic(f.ctx, other))
	f.equal(names(""), "acd")
	f.fails(errorOf(f.client.Schedules(f.ctx, other)), quorate.ErrTopicNotFound)
}

func TestAWrongScheduleNamesItsField(t *testing.T) {
	f := setUp(t)
	f.topic()
	put := func(spec quorate.ScheduleSpec) error { return errorOf(f.client.PutSchedule(f.ctx, spec)) }
	for field, timings := range map[string][]quorate.Timing{
		"cron":         {{}, quorate.Cron("61 * * * *", ""), quorate.Cron("* * *", ""), quorate.Cron("0 0 30 2 *", "")},
		"time_zone":    {quorate.Cron("@daily", "Mars/Olympus")},
		"interval":     {quorate.Every(0), quorate.Every(-time.Hour), quorate.Every(1500 * time.Millisecond)},
		"missed_limit": {seldom().AllMissed(0), seldom().AllMissed(101)},
	} {
		for _, timing := range timings {
			f.failsAt(put(f.schedule(timing)), quorate.ErrInvalidArgument, field)
		}
	}
	with := func(message quorate.Message) error {
		return put(quorate.ScheduleSpec{Name: f.name, Topic: f.name, Timing: seldom(), Message: message})
	}
	later := time.Now().Add(time.Hour)
	for field, message := range map[string]quorate.Message{
		"message.deliver_at":       {DeliverAt: later},
		"message.expire_at":        {ExpireAt: later},
		"message.deduplication_id": {DeduplicationID: "once"},
		"message.attributes":       {Attributes: map[string]string{quorate.ScheduleAttribute: "other"}},
	} {
		f.failsAt(with(message), quorate.ErrInvalidArgument, field)
	}
	f.failsAt(with(quorate.Message{Data: make([]byte, 64<<10+1)}), quorate.ErrMessageTooLarge, "message")
	negative := f.fails(with(quorate.Message{Priority: -1}), quorate.ErrInvalidArgument)
	f.equal(negative.Message, "Priority is -1; it must be 0 to 9")
	f.fails(put(quorate.ScheduleSpec{Name: "no name", Topic: f.name, Timing: seldom()}), quorate.ErrInvalidName)
	f.fails(put(quorate.ScheduleSpec{Name: f.name, Topic: f.name + "x", Timing: seldom()}), quorate.ErrTopicNotFound)
	f.equal(len(must(f.client.Schedules(f.ctx, f.name))), 0)

	f.ok(with(quorate.Message{Data: make([]byte, 64<<10)}))
	f.ok(f.client.EnsureTopic(f.ctx, f.name+"x", quorate.WithReplicas(1)))
	moved := quorate.ScheduleSpec{Name: f.name, Topic: f.name + "x", Timing: seldom()}
	f.failsAt(put(moved), quorate.ErrInvalidArgument, "topic")
	f.failsAt(with(quorate.Message{OrderingKey: "new"}), quorate.ErrInvalidArgument, "message.ordering_key")
}
