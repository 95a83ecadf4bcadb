package main

// The loads of the features that only the Go SDK is measured with.

import (
	"bytes"
	"context"
	"crypto/ed25519"
	"errors"
	"io"
	"net/http"
	"net/http/httptest"
	"strconv"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// The most messages of one fetch or pull.
const fetchedMax = 500

var errRefused = errors.New("refused")

func filledTopic() *sdkTopic {
	t := newSDKTopic()
	t.fill()
	return t
}

func fetch() {
	t := filledTopic()
	t.subscribe()
	drain(func(all *tally) {
		for all.Err() == nil {
			batch := must(t.Fetch(ctx, name, fetchedMax, time.Second))
			for _, delivery := range batch.Deliveries {
				all.take(delivery.Data)
			}
			check(batch.AckRest(ctx))
		}
	})
}

// retry fails the first attempt of each message.
func retry() {
	t := filledTopic()
	t.subscribe()
	drain(func(all *tally) {
		check(t.Consume(all, name, func(_ context.Context, delivery *quorate.Delivery) error {
			if delivery.Attempt == 1 {
				return quorate.RetryAfter(time.Millisecond, errRefused)
			}
			all.take(delivery.Data)
			return nil
		}))
	})
}

func push() {
	t := filledTopic()
	drain(func(all *tally) {
		endpoint := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, request *http.Request) {
			all.take(must(io.ReadAll(request.Body)))
		}))
		t.subscribeWith(quorate.WithPush(&pb.PushConfig{Url: endpoint.URL, Format: pb.PushFormat_PUSH_FORMAT_RAW}))
		<-all.Done()
	})
	check(t.DeleteSubscription(ctx, name, quorate.Force()))
}

// transfer measures how fast messages arrive in a second topic, and then checks them. begin starts moving them.
func transfer(begin func(t *sdkTopic, target string)) {
	t, target := filledTopic(), name+".target"
	must(t.CreateTopic(ctx, target))
	moved := measure(func() (moved int) {
		end := time.Now().Add(overtime * duration)
		begin(t, target)
		for moved < count && (moved == 0 || time.Now().Before(end)) {
			time.Sleep(10 * time.Millisecond)
			moved = int(partition(t.Client, target).EndOffset)
		}
		return moved
	})
	all := newTally()
	readTopic(t.Client, target, all)
	expect("all moved messages can be read", int(all.taken.Load()) >= moved, true)
	check(t.DeleteSubscription(ctx, name, quorate.Force()))
}

func route() {
	transfer(func(t *sdkTopic, target string) {
		t.subscribeWith(quorate.WithRoute(&pb.Route{To: []*pb.RouteDestination{{Topic: target}}}))
	})
}

// forward is the plain path beside a route: it consumes each message, and publishes it again.
func forward() {
	transfer(func(t *sdkTopic, target string) {
		t.subscribeWith()
		publisher := must(t.NewPublisher(ctx, target))
		go t.Consume(ctx, name, func(_ context.Context, delivery *quorate.Delivery) error {
			_, err := publisher.Send(ctx, quorate.Message{Data: delivery.Data})
			return err
		})
	})
}

func refuseAll(running context.Context, t *sdkTopic) error {
	return t.Consume(running, name, func(context.Context, *quorate.Delivery) error {
		return quorate.DeadLetter(errRefused)
	})
}

func deadLetter() {
	transfer(func(t *sdkTopic, target string) {
		t.subscribeWith(quorate.WithDeadLetters(target, 5))
		go refuseAll(ctx, t)
	})
}

// redrive measures from the redrive of dead letters until a consumer has acknowledged them.
func redrive() {
	t, failed := filledTopic(), name+".failed"
	must(t.CreateTopic(ctx, failed))
	t.subscribeWith(quorate.WithDeadLetters(failed, 5))
	running, stop := context.WithCancel(ctx)
	go func() {
		for int(partition(t.Client, failed).EndOffset) < count {
			time.Sleep(50 * time.Millisecond)
		}
		stop()
	}()
	check(refuseAll(running, t))
	drain(func(all *tally) {
		go func() { must(t.Redrive(ctx, name, quorate.DeadLetters{})) }()
		t.consume(all)
	})
}

// transaction commits one message to each of two topics.
func transaction() {
	t, second := newSDKTopic(), name+".second"
	must(t.CreateTopic(ctx, second))
	count = repeat(func(number int) {
		both := t.NewTransaction()
		both.Publish(name, t.message(number))
		both.Publish(second, t.message(number))
		must(both.Commit(ctx))
	})
	all := newTally()
	for message, err := range must(t.NewReader(ctx, second)).Messages(ctx) {
		if all.take(must(message, err).Data); all.Err() != nil {
			return
		}
	}
}

// appendEvents begins an event stream with each operation, and expects that it is new.
func appendEvents() {
	client := connect()
	must(client.CreateTopic(ctx, name, quorate.Keyed()))
	appended := repeat(func(number int) {
		must(client.Stream(name, key(number)).Append(ctx, quorate.NoVersion, quorate.Message{Data: payload(number)}))
	})
	expect("stored events", int(partition(client, name).EndOffset), appended)
}

func blob() {
	t := newSDKTopic()
	published := repeat(func(number int) {
		must(t.PublishBlob(ctx, name, quorate.Message{}, bytes.NewReader(payload(number))))
	})
	expect("stored messages", t.stored(), published)
}

func createSchedule(t *sdkTopic, number int, timing quorate.Timing) {
	spec := quorate.ScheduleSpec{Name: name + key(number), Topic: name, Timing: timing, Message: t.message(number)}
	must(t.CreateSchedule(ctx, spec))
}

// schedule creates schedules.
func schedule() {
	t := newSDKTopic()
	created := repeat(func(number int) { createSchedule(t, number, quorate.Cron("30 2 1 1 *", "Europe/Berlin")) })
	expect("schedules", len(must(t.Schedules(ctx, name))), created)
	check(t.DeleteTopic(ctx, name))
}

// occurrence measures the messages of count schedules that are due every second.
func occurrence() {
	t := newSDKTopic()
	for number := range count {
		createSchedule(t, number, quorate.Every(time.Second))
	}
	measure(func() int {
		before := t.stored()
		time.Sleep(max(2*duration, time.Second))
		return t.stored() - before
	})
	check(t.DeleteTopic(ctx, name))
}

func echo(_ context.Context, text string) (string, error) { return text, nil }

// submit submits tasks while no worker runs.
func submit() {
	client := connect()
	task := bus.NewTask[string, string](must(bus.Open(ctx, client, name, "survey")), "echo")
	submitted := repeat(func(number int) { must(task.Submit(ctx, string(payload(number)))) })
	stored := 0
	for _, status := range must(client.Topic(ctx, name+".tasks")).PartitionStatus {
		stored += int(status.EndOffset)
	}
	expect("stored tasks", stored, submitted)
}

// result submits a task, and waits for its result.
func result() {
	shop := must(bus.Open(ctx, connect(), name, "survey"))
	task := bus.NewTask[string, string](shop, "echo")
	check(task.Handle(echo))
	check(shop.Start(ctx))
	repeat(func(number int) {
		text := must(must(task.Submit(ctx, string(payload(number)))).Result(ctx))
		expect("a task's result", numberOf([]byte(text)), number)
	})
}

// saga runs a saga of one step.
func saga() {
	shop := must(bus.Open(ctx, connect(), name, "survey"))
	check(bus.RegisterActionHandler(shop, "echo", func(_ context.Context, text string, _ bus.SagaCall) (string, error) {
		return text, nil
	}))
	steps := must(shop.CreateSaga("echoes", bus.Step{Action: "echo"}))
	check(shop.Start(ctx))
	repeat(func(number int) {
		var text string
		check(must(shop.ExecuteSaga(ctx, steps, key(number), string(payload(number)))).Result("echo", &text))
		expect("a saga's result", numberOf([]byte(text)), number)
	})
}

// startReplier answers requests on a connection of its own.
func startReplier() {
	isReady := make(chan struct{})
	reply := func(_ context.Context, request quorate.Payload) (quorate.Payload, error) { return request, nil }
	go func() { check(connect().Serve(ctx, name, reply, quorate.OnReady(func() { close(isReady) }))) }()
	<-isReady
}

func sdkRequest() {
	startReplier()
	client := connect()
	repeat(func(number int) {
		reply := must(client.Request(ctx, name, quorate.Payload{Data: payload(number)}))
		expect("a reply", numberOf(reply.Data), number)
	})
}

func bareSignature() {
	private := ed25519.NewKeyFromSeed(make([]byte, ed25519.SeedSize))
	measure(func() int {
		for number := range count {
			ed25519.Sign(private, payload(number))
		}
		return count
	})
}

// provision measures create, which makes count topics with a subscription each.
func provision(create func(client *quorate.Client, names []string)) {
	client, names := connect(), make([]string, count)
	for number := range names {
		names[number] = name + "." + strconv.Itoa(number)
	}
	measure(func() int { create(client, names); return count })
	expect("subscriptions", len(must(client.Subscriptions(ctx, ""))), count)
}

// createResources is the plain path beside `quorate apply`: one call after the other.
func createResources() {
	provision(func(client *quorate.Client, names []string) {
		for _, each := range names {
			must(client.CreateTopic(ctx, each))
			must(client.CreateSubscription(ctx, each, each))
		}
	})
}
