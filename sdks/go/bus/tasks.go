package bus

import (
	"cmp"
	"context"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// ScheduleTask makes the broker submit a task at each occurrence of a schedule. It puts the schedule
// BUS.schedule.SCHEDULE with [quorate.Client.PutSchedule], so every instance of a service can call it at its start. To
// pause, run or delete the schedule, pass the result's Name to the client. The handler gets the time of each
// occurrence from [PlannedTime].
//
// Of the options, a schedule can have [WithPriority], [WithKey] and [WithAttributes]. The others fail with
// [quorate.ErrInvalidArgument].
func (b *Bus) ScheduleTask(
	ctx context.Context, schedule, name string, payload any, timing quorate.Timing, options ...TaskOption,
) (*pb.Schedule, error) {
	message, err := messageOf(task, name, payload, options)
	if err := cmp.Or(checkName(schedule), err); err != nil {
		return nil, err
	}
	joined, err := b.join(ctx, &pb.JoinBusRequest{Use: pb.BusUse_BUS_USE_SUBMIT_TASK, Name: name})
	if err != nil {
		return nil, err
	}
	return b.client.PutSchedule(ctx, quorate.ScheduleSpec{
		Name: b.name + ".schedule." + schedule, Topic: joined.Topic, Timing: timing, Message: message,
	})
}

// TaskStatus returns the status of a task, by the id from [Bus.Submit]. See [quorate.Client.MessageStatus].
func (b *Bus) TaskStatus(ctx context.Context, id string) (quorate.MessageStatus, error) {
	return b.client.MessageStatus(ctx, "", id)
}

// WaitForTask returns the status of a task once it has ended, which includes its failure. If ctx ends first, the task
// continues, and the results are those of [quorate.Client.WaitForMessage].
func (b *Bus) WaitForTask(ctx context.Context, id string) (quorate.MessageStatus, error) {
	return b.client.WaitForMessage(ctx, "", id)
}

// CancelTask cancels a task, unless its handler has started or it has ended. See [quorate.Client.CancelMessage].
// The task keeps its id from [WithDeduplicationID], so a task that replaces it needs a new one.
func (b *Bus) CancelTask(ctx context.Context, id string) (quorate.Cancellation, error) {
	return b.client.CancelMessage(ctx, "", id)
}

// CancelTaskEvenIfRunning cancels a task, unless it has ended. A running handler may still finish, and can check
// [quorate.Delivery.LeaseLost] of [DeliveryOf].
func (b *Bus) CancelTaskEvenIfRunning(ctx context.Context, id string) (quorate.Cancellation, error) {
	return b.client.CancelMessageEvenIfRunning(ctx, "", id)
}
