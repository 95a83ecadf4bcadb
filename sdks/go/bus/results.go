package bus

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"strings"

	quorate "example.com/quorate/sdks/go"
)

// TaskError says why a task has no result. It wraps a [*quorate.Error] with the reason [quorate.ErrTaskFailed].
type TaskError struct {
	ID    string
	State quorate.MessageState // Dead, cancelled, expired or unknown.
	Cause string               // The error of the last attempt, if there is one.
}

// Error returns the reason, the state and the cause.
func (e *TaskError) Error() string { return e.Unwrap().Error() }

// Unwrap returns the error in the form of the SDK's other errors.
func (e *TaskError) Unwrap() error {
	state := strings.ToLower(strings.TrimPrefix(e.State.String(), "MESSAGE_STATE_"))
	text := fmt.Sprintf("task %s is %s", e.ID, state)
	if e.Cause != "" {
		text += ": " + e.Cause
	}
	metadata := map[string]string{"state": state, "cause": e.Cause}
	return &quorate.Error{Reason: quorate.ErrTaskFailed, Message: text, Metadata: metadata}
}

func (b *Bus) results() *quorate.Store { return b.client.Store(b.name + ".results") }

// storeResult waits out an outage, also beyond the handler's timeout, because failing would repeat finished work.
func (b *Bus) storeResult(h *handler, delivery *quorate.Delivery, result any) error {
	data, err := json.Marshal(result)
	if err != nil {
		return Permanent(fmt.Errorf("the result can't be encoded as JSON: %w", err))
	}
	ctx := b.working
	put := func() error { return b.putFirstResult(ctx, delivery, data) }
	if err = b.client.RetryDuringOutage(ctx, put); isDeleted(err) {
		if _, err = b.joinAsHandler(ctx, h); err == nil {
			err = b.client.RetryDuringOutage(ctx, put)
		}
	}
	switch {
	case errors.Is(err, quorate.ErrMessageTooLarge), errors.Is(err, quorate.ErrBatchTooLarge):
		return Permanent(fmt.Errorf("the result of %d bytes is too large: %w", len(data), err))
	case err != nil:
		return fmt.Errorf("the result can't be stored: %w", err)
	}
	return nil
}

// putFirstResult leaves the result of an earlier attempt as it is, because a reader may have seen it.
func (b *Bus) putFirstResult(ctx context.Context, delivery *quorate.Delivery, data []byte) error {
	store := b.results()
	_, err := store.PutIf(ctx, delivery.ID, data, quorate.NoVersion)
	if !errors.Is(err, quorate.ErrVersionMismatch) {
		return err
	}
	stored, err := store.Get(ctx, delivery.ID)
	if err != nil && !errors.Is(err, quorate.ErrValueNotFound) {
		return err
	}
	// After a restore, a new task can have the id of an earlier one.
	if !stored.UpdateTime.Before(delivery.PublishTime) {
		return nil
	}
	if _, err = store.PutIf(ctx, delivery.ID, data, stored.Revision); errors.Is(err, quorate.ErrVersionMismatch) {
		return nil
	}
	return err
}

// awaitResult waits for a task's end, and returns its result as JSON.
func (b *Bus) awaitResult(ctx context.Context, id string, hasResult bool) ([]byte, error) {
	status, err := b.WaitForTask(ctx, id)
	if err != nil {
		return nil, err
	}
	// The state of a finished task is unknown once the queue has removed it, which can precede its result's expiry.
	isDone := status.State == quorate.StateDone
	if hasResult && (isDone || status.State == quorate.StateUnknown) {
		var entry quorate.Entry
		err := b.client.RetryDuringOutage(ctx, func() (err error) {
			entry, err = b.results().Get(ctx, id)
			return err
		})
		if !errors.Is(err, quorate.ErrValueNotFound) && !errors.Is(err, quorate.ErrTopicNotFound) {
			return entry.Value, err
		}
	}
	switch {
	case !isDone:
		return nil, &TaskError{ID: id, State: status.State, Cause: status.LastError}
	case hasResult:
		return nil, failure(quorate.ErrResultNotFound, "task %s is done, but its result has expired, or its worker "+
			"stores none", id)
	}
	return nil, nil
}
