package quorate_test

import (
	"slices"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// finishJobs acknowledges this many jobs of a subscription, and returns their data, sorted.
func (f *fixture) finishJobs(subscription string, count int) (data []string) {
	f.Helper()
	for len(data) < count {
		batch := must(f.client.Fetch(f.ctx, subscription, count-len(data), time.Second))
		for _, delivery := range batch.Deliveries {
			data = append(data, string(delivery.Data))
		}
		f.ok(batch.AckRest(f.ctx))
	}
	slices.Sort(data)
	return data
}

func TestASubscriptionWithoutAStartGetsTheUnhandledJobsOfAQueue(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithQueue(true))
	f.publish(text("a"), text("b"), text("c"))
	f.ok(f.client.EnsureSubscription(f.ctx, f.name, f.name))
	f.equal(f.finishJobs(f.name, 3), []string{"a", "b", "c"})

	f.publish(text("d"))
	f.ok(f.client.DeleteSubscription(f.ctx, f.name))
	must(f.client.CreateSubscription(f.ctx, f.name, f.name))
	f.equal(f.finishJobs(f.name, 1), []string{"d"})
	f.awaitBacklog(0)

	f.publish(text("skipped"))
	f.ok(f.client.DeleteSubscription(f.ctx, f.name))
	must(f.client.CreateSubscription(f.ctx, f.name, f.name, quorate.StartingAt(quorate.Latest())))
	f.publish(text("e"))
	f.equal(f.finishJobs(f.name, 1), []string{"e"})
}

func TestOnlyForceDropsABacklog(t *testing.T) {
	f := setUp(t)
	second := f.name + "second"
	f.topic(quorate.WithQueue(true))
	f.subscribe()
	must(f.client.CreateSubscription(f.ctx, second, f.name))
	f.publish(text("a"), text("b"))
	f.fails(f.client.DeleteSubscription(f.ctx, second), quorate.ErrWouldDropMessages)
	f.ok(f.client.DeleteSubscription(f.ctx, second, quorate.Force()))

	later := quorate.AtTime(time.Now().Add(time.Hour))
	f.ok(f.client.SeekSubscription(f.ctx, f.name, later))
	f.awaitBacklog(2)
	f.ok(f.client.SeekSubscription(f.ctx, f.name, later, quorate.Force()))
	f.awaitBacklog(0)
}

func TestARouteGetsWaitingJobsAndIsNamedWhenItsTopicIsDeleted(t *testing.T) {
	f := setUp(t)
	route, destination := f.name+"route", f.name+"out"
	f.topic(quorate.WithQueue(true))
	f.ok(f.client.EnsureTopic(f.ctx, destination, quorate.WithReplicas(1)))
	f.publish(text("waiting"))
	to := quorate.WithRoute(&pb.Route{To: []*pb.RouteDestination{{Topic: destination}}})
	must(f.client.CreateSubscription(f.ctx, route, f.name, to))
	f.eventually("the job is routed", func() bool { return dataOf(f.read(destination)) == "waiting" })

	f.subscribe()
	want := quorate.DeletedTopic{Subscriptions: []string{f.name}, Routes: []string{route}}
	f.equal(must(f.client.DeleteTopicAndList(f.ctx, f.name)), want)
	f.fails(errorOf(f.client.DeleteTopicAndList(f.ctx, f.name)), quorate.ErrTopicNotFound)
}

func TestUnhandledJobsStayUntilTheQueueDropsThem(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithQueue(true), quorate.WithAcknowledgedRetention(0), quorate.WithUnhandled(quorate.UnhandledKeep))
	f.equal(must(f.client.Topic(f.ctx, f.name)).Unhandled, "keep")
	f.fails(errorOf(f.client.UpdateTopic(f.ctx, f.name, quorate.WithUnhandled("other"))), quorate.ErrInvalidArgument)
	f.subscribe(quorate.WithFilter(`attributes.kind == "mail"`))
	other := quorate.Message{Attributes: map[string]string{"kind": "fax"}}
	f.publish(other, other)
	f.eventually("the jobs are reported", func() bool { return f.cleanup().GetUnhandled().GetMessages() == 2 })

	f.equal(must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithUnhandled(quorate.UnhandledDrop))).Unhandled, "drop")
	f.eventually("the jobs are removed", func() bool {
		return must(f.client.Topic(f.ctx, f.name)).PartitionStatus[0].GetLogStartOffset() == 2
	})

	due := time.Now().Add(time.Hour).Truncate(time.Second)
	f.publish(quorate.Message{Attributes: map[string]string{"kind": "mail"}, DeliverAt: due})
	f.eventually("the due time is shown", func() bool { return f.cleanup().GetOldestDueTime().AsTime().Equal(due) })
}

func TestTheBusKeepsWaitingTasksAndRepeatsNoFinishedOne(t *testing.T) {
	f := setUp(t)
	f.ok(f.client.EnsureTopic(f.ctx, f.name+".tasks", quorate.WithReplicas(1), quorate.WithQueue(true)))
	b, subscription := f.openBus("worker", bus.WithConcurrency(1)), f.name+".task.mail"
	f.ok(b.SubmitTask(f.ctx, "mail", "finished"))
	f.finishJobs(subscription, 1)
	f.ok(b.SubmitTask(f.ctx, "mail", "waiting"))
	f.ok(f.client.DeleteSubscription(f.ctx, subscription))

	done := make(chan string, 10)
	f.ok(bus.RegisterTaskHandler(b, "mail", into(done)))
	f.ok(b.Start(f.ctx))
	f.equal(next(f, done), "waiting")
}
