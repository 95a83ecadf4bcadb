package quorate

import (
	"context"
	"errors"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// The attributes that the broker adds to the message of a schedule.
const (
	// ScheduleAttribute has the schedule's name.
	ScheduleAttribute = "quorate.schedule"
	// PlannedTimeAttribute has the time of the occurrence, in the layout [time.RFC3339].
	PlannedTimeAttribute = "quorate.planned_time"
	// ManualAttribute is "true" in a message of [Client.RunSchedule].
	ManualAttribute = "quorate.manual"
)

// Timing says when a schedule publishes. Get one from [Cron], [Every] or [EveryFrom].
//
// An occurrence is missed if downtime makes it more than a minute late. By default, the schedule then publishes only
// the newest occurrence, and counts the others in its status.
type Timing struct {
	cron, timeZone string
	interval       *durationpb.Duration
	start          *timestamppb.Timestamp
	missed         pb.MissedPolicy
	missedLimit    uint32
}

// Cron is the times that match an expression: five fields, as in "30 2 * * *", or a name such as "@daily". timeZone is
// a name of the IANA database, such as "Europe/Berlin". Empty means UTC.
func Cron(expression, timeZone string) Timing { return Timing{cron: expression, timeZone: timeZone} }

// Every is the multiples of an interval since 1970. It must be whole seconds, from 1 s to 366 days.
func Every(interval time.Duration) Timing { return Timing{interval: durationpb.New(interval)} }

// EveryFrom is start, and the times that follow it at an interval. Occurrences before the put are left out. Give a
// fixed time, because another start is another timing.
func EveryFrom(interval time.Duration, start time.Time) Timing {
	return Timing{interval: durationpb.New(interval), start: timestamppb.New(start)}
}

// SkipMissed returns a timing that publishes no missed occurrence.
func (t Timing) SkipMissed() Timing {
	t.missed, t.missedLimit = pb.MissedPolicy_MISSED_POLICY_SKIP, 0
	return t
}

// AllMissed returns a timing that publishes the newest 1 to 100 occurrences after downtime, the oldest of them first.
func (t Timing) AllMissed(limit uint32) Timing {
	t.missed, t.missedLimit = pb.MissedPolicy_MISSED_POLICY_ALL, limit
	return t
}

// ScheduleSpec defines a schedule, which publishes a message exactly once for each occurrence.
type ScheduleSpec struct {
	// Name needs the permissions of a subscription with this name.
	Name string
	// Topic can't change. The schedule is deleted with it.
	Topic  string
	Timing Timing
	// Message has at most 64 KiB, and no DeliverAt, ExpireAt or DeduplicationID. Its OrderingKey can't change.
	Message Message
	// Paused makes a new schedule publish nothing until [Client.ResumeSchedule]. An existing one ignores it.
	Paused bool
}

// scheduleService retries every call.
func (c *Client) scheduleService() pb.ScheduleServiceClient {
	return pb.NewScheduleServiceClient(retryingConn{client: c, isIdempotent: true})
}

// PutSchedule creates a schedule, or replaces its definition. A service can call it at each start: that changes
// nothing, and ends no pause. The schedule publishes with the permissions of the caller who has last changed it.
//
// It fails with [ErrInvalidArgument] for a wrong timing, whose field is in the error's Metadata["field"]. The result's
// Warnings say if a timing from before 0.6.0 is ambiguous. A new one is refused.
func (c *Client) PutSchedule(ctx context.Context, spec ScheduleSpec) (*pb.Schedule, error) {
	return c.putSchedule(ctx, spec, &pb.PutScheduleRequest{})
}

// CreateSchedule is [Client.PutSchedule], but fails with [ErrResourceExists] instead of replacing another definition.
func (c *Client) CreateSchedule(ctx context.Context, spec ScheduleSpec) (*pb.Schedule, error) {
	return c.putSchedule(ctx, spec, &pb.PutScheduleRequest{CreateOnly: true})
}

// PreviewSchedule returns the schedule as [Client.PutSchedule] would leave it, with its next times. It changes nothing.
func (c *Client) PreviewSchedule(ctx context.Context, spec ScheduleSpec) (*pb.Schedule, error) {
	return c.putSchedule(ctx, spec, &pb.PutScheduleRequest{ValidateOnly: true})
}

func (c *Client) putSchedule(
	ctx context.Context, spec ScheduleSpec, request *pb.PutScheduleRequest,
) (*pb.Schedule, error) {
	t := spec.Timing
	if t.missed == pb.MissedPolicy_MISSED_POLICY_ALL && t.missedLimit == 0 { // The broker would read it as 100.
		return nil, newError(ErrInvalidArgument, "the limit of AllMissed is 0; it must be 1 to 100").
			with("field", "missed_limit")
	}
	if err := spec.Message.check(); err != nil {
		return nil, err
	}
	request.Schedule = &pb.Schedule{
		Name: spec.Name, Topic: spec.Topic, Message: spec.Message.toWire(), Paused: spec.Paused,
		Cron: t.cron, TimeZone: t.timeZone, Interval: t.interval, StartTime: t.start,
		Missed: t.missed, MissedLimit: t.missedLimit,
	}
	response, err := c.scheduleService().PutSchedule(ctx, request)
	return response.GetSchedule(), err
}

// Schedule returns a schedule with its next times and its status. It fails with [ErrResourceNotFound] if there is none.
// Status is nil if the partition's leader didn't answer, and Message if the caller may not see it.
func (c *Client) Schedule(ctx context.Context, name string) (*pb.Schedule, error) {
	response, err := c.scheduleService().GetSchedule(ctx, &pb.GetScheduleRequest{Name: name})
	return response.GetSchedule(), err
}

// Schedules returns the schedules of a topic, or of all topics if topic is empty, sorted by name.
func (c *Client) Schedules(ctx context.Context, topic string) ([]*pb.Schedule, error) {
	var all []*pb.Schedule
	for request := (&pb.ListSchedulesRequest{Topic: topic, PageSize: 1000}); ; {
		page, err := c.scheduleService().ListSchedules(ctx, request)
		if err != nil {
			return nil, err
		}
		all = append(all, page.Schedules...)
		if request.PageToken = page.NextPageToken; request.PageToken == "" {
			return all, nil
		}
	}
}

// PauseSchedule pauses a schedule. The occurrences during a pause are neither published nor counted as missed. Those
// that were already due are kept: after the resume, the policy for missed occurrences applies to them.
func (c *Client) PauseSchedule(ctx context.Context, name string) (*pb.Schedule, error) {
	response, err := c.scheduleService().PauseSchedule(ctx, &pb.PauseScheduleRequest{Name: name})
	return response.GetSchedule(), err
}

// ResumeSchedule ends the pause of a schedule.
func (c *Client) ResumeSchedule(ctx context.Context, name string) (*pb.Schedule, error) {
	response, err := c.scheduleService().ResumeSchedule(ctx, &pb.ResumeScheduleRequest{Name: name})
	return response.GetSchedule(), err
}

// RunSchedule publishes a schedule's message once more, now, with the caller's permissions, and returns the message's
// id. It also works during a pause.
func (c *Client) RunSchedule(ctx context.Context, name string) (id string, _ error) {
	response, err := c.scheduleService().RunSchedule(ctx, &pb.RunScheduleRequest{Name: name})
	return response.GetMessageId(), err
}

// DeleteSchedule deletes a schedule. The messages that it has published stay.
func (c *Client) DeleteSchedule(ctx context.Context, name string) error {
	_, err := c.scheduleService().DeleteSchedule(ctx, &pb.DeleteScheduleRequest{Name: name})
	if errors.Is(err, ErrResourceNotFound) && fromRPC(err).Executed == MaybeExecuted {
		return nil // An attempt whose answer was lost has deleted it.
	}
	return err
}
