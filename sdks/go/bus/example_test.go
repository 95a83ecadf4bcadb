package bus_test

import (
	"context"
	"fmt"
	"time"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/bus"
	"example.com/quorate/sdks/go/quoratetest"
)

// A shop schedules its nightly report, waits for one run of it, and cancels a reminder.
func ExampleBus_ScheduleTask() {
	node, err := quoratetest.NewCluster()
	check(err)
	defer node.Stop()
	ctx, cancel := context.WithTimeout(context.Background(), 3*time.Minute)
	defer cancel()
	client, err := quorate.Connect(ctx, node.Servers)
	check(err)
	defer client.Close()
	shop, err := bus.Open(ctx, client, "shop", "office")
	check(err)
	defer shop.Close()
	check(bus.RegisterTaskHandler(shop, "report", func(ctx context.Context, subject string) error { return nil }))
	check(shop.Start(ctx))

	nightly, err := shop.ScheduleTask(ctx, "nightly", "report", "sales", quorate.Cron("30 2 * * *", "Europe/Berlin"))
	check(err)
	report, err := client.RunSchedule(ctx, nightly.Name) // Once more, now.
	check(err)
	status, err := shop.WaitForTask(ctx, report)
	check(err)
	fmt.Println(nightly.Name, "done:", status.State == quorate.StateDone)

	reminder, err := shop.Submit(ctx, "remind", "order-17", bus.WithDelay(24*time.Hour))
	check(err)
	status, err = shop.TaskStatus(ctx, reminder)
	check(err)
	fmt.Println("reminder due in", time.Until(status.NextTime).Round(time.Hour))
	cancellation, err := shop.CancelTask(ctx, reminder)
	check(err)
	fmt.Println("cancelled in time:", cancellation.Cancelled)
	// Output:
	// shop.schedule.nightly done: true
	// reminder due in 24h0m0s
	// cancelled in time: true
}

func check(err error) {
	if err != nil {
		panic(err)
	}
}
