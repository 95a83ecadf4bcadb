package bus

import (
	"context"
	"encoding/json"
	"errors"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// NoResult is the result type of a [Task] that stores no result.
type NoResult struct{}

// Task is the name of a task with the types of its argument and its result, which travel as JSON.
type Task[In, Out any] struct {
	bus  *Bus
	name string
}

// NewTask declares a task, for its senders and its workers. It makes no call.
func NewTask[In, Out any](b *Bus, name string) Task[In, Out] { return Task[In, Out]{b, name} }

// Name returns the task's name.
func (t Task[In, Out]) Name() string { return t.name }

func (t Task[In, Out]) hasResult() bool {
	_, hasNone := any(new(Out)).(*NoResult)
	return !hasNone
}

// Handle registers the task's handler, as [RegisterTaskHandlerWith] does. The result is stored before the task is
// acknowledged, and if the task runs twice, the first result stays. A result that can't be encoded, or has more than
// 1 MiB, makes the task a dead letter.
func (t Task[In, Out]) Handle(handle func(context.Context, In) (Out, error), options ...HandlerOption) error {
	h := &handler{kind: task, name: t.name, hasResult: t.hasResult()}
	h.handle = func(ctx context.Context, delivery *quorate.Delivery) error {
		var result *Out // Stays nil if a middleware skips the handler, or hides its error.
		run := decoding(t.bus, task, t.name, func(ctx context.Context, in In) error {
			out, err := handle(ctx, in)
			if err == nil {
				result = &out
			}
			return err
		})
		if err := run(ctx, delivery); err != nil || result == nil || !h.hasResult {
			return err
		}
		if !delivery.LiftTimeLimit() {
			return errors.New("the result is discarded, because the handler may have stopped at its lost lease")
		}
		return t.bus.storeResult(h, delivery, result)
	}
	return t.bus.register(h, options)
}

// Submit stores a task, as [Bus.SubmitTask] does.
func (t Task[In, Out]) Submit(ctx context.Context, in In, options ...TaskOption) (Submission[Out], error) {
	published, err := t.bus.publish(ctx, task, t.name, in, options)
	return Submission[Out]{published.ID, published.Duplicate, t.Result}, err
}

// Schedule submits the task at each occurrence of a schedule, as [Bus.ScheduleTask] does.
func (t Task[In, Out]) Schedule(
	ctx context.Context, schedule string, in In, timing quorate.Timing, options ...TaskOption,
) (*pb.Schedule, error) {
	return t.bus.ScheduleTask(ctx, schedule, t.name, in, timing, options...)
}

// Result waits for the end of the task with this id, which any process may have submitted, and returns its result. If
// ctx ends first, the task continues.
//
// A task that isn't done gives a [*TaskError]. [quorate.ErrResultNotFound] means that it is done, but that its result
// has expired, or that its worker stores none.
func (t Task[In, Out]) Result(ctx context.Context, id string) (out Out, _ error) {
	data, err := t.bus.awaitResult(ctx, id, t.hasResult())
	if err != nil || !t.hasResult() {
		return out, err
	}
	if err := json.Unmarshal(data, &out); err != nil {
		return out, failure(quorate.ErrInvalidJSON, "the result of task %s can't be decoded as %T: %v", id, out, err)
	}
	return out, nil
}

// Submission is a task that [Task.Submit] has stored.
type Submission[Out any] struct {
	// ID is the task's message id, for [Task.Result], [Bus.TaskStatus] and [Bus.CancelTask].
	ID string
	// Duplicate means that a task with the same name and deduplication id was already stored. ID is that task's.
	Duplicate bool

	result func(context.Context, string) (Out, error)
}

// Result is [Task.Result] for this task.
func (s Submission[Out]) Result(ctx context.Context) (Out, error) { return s.result(ctx, s.ID) }
