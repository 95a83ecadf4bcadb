package quorate

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// Reason is the stable name of an error. Test for one with errors.Is(err, quorate.ErrTopicNotFound).
type Reason string

// Error returns the reason's name.
func (r Reason) Error() string { return string(r) }

// Reasons that only the client reports.
const (
	ErrConnectionLost Reason = "CONNECTION_LOST" // The connection broke before the response arrived.
	ErrCanceled       Reason = "CANCELED"        // The call's context was canceled.
	ErrClientClosed   Reason = "CLIENT_CLOSED"   // The client or publisher is closed.
	ErrInvalidSetting Reason = "INVALID_SETTING" // An option or argument is invalid. Nothing was sent.
	ErrInvalidJSON    Reason = "INVALID_JSON"    // A value can't be encoded or decoded as JSON.
	ErrIO             Reason = "IO_ERROR"        // The source or target of a blob failed. The error wraps the cause.
	ErrKeyPaused      Reason = "KEY_PAUSED"      // An earlier message of the ordering key has failed.
	ErrUnrecognised   Reason = "UNRECOGNISED"    // A gRPC error has no reason, such as one from a proxy.
)

// Executed reports whether a failed request may have taken effect.
type Executed int

const (
	// NotExecuted means that the request had no effect. Repeating it is safe.
	NotExecuted Executed = iota
	// MaybeExecuted means that the request may have taken effect, or may still do so.
	MaybeExecuted
)

// String returns "no" or "maybe".
func (e Executed) String() string {
	if e == NotExecuted {
		return "no"
	}
	return "maybe"
}

// Error is the type of this package's errors. Get it with [errors.As].
type Error struct {
	Reason     Reason
	Message    string            // A description for people.
	Metadata   map[string]string // Details by name, such as "limit".
	Executed   Executed
	RetryAfter time.Duration // The pause that the broker asked for, if any.

	retryable bool
	cause     error
}

// Error returns the reason and the message.
func (e *Error) Error() string { return string(e.Reason) + ": " + e.Message }

// Retryable reports whether the same request may succeed later. The client has already retried it where that was safe.
func (e *Error) Retryable() bool { return e.retryable }

// ErrorType returns the reason, which OpenTelemetry then records as the attribute error.type.
func (e *Error) ErrorType() string { return string(e.Reason) }

// Is matches the error's [Reason]. DEADLINE_EXCEEDED also matches [context.DeadlineExceeded].
func (e *Error) Is(target error) bool {
	return target == error(e.Reason) || target == context.DeadlineExceeded && e.Reason == ErrDeadlineExceeded
}

// Unwrap returns the underlying error, such as that of a context.
func (e *Error) Unwrap() error { return e.cause }

func newError(reason Reason, format string, args ...any) *Error {
	cause := fmt.Errorf(format, args...)
	return &Error{Reason: reason, Message: cause.Error(), cause: errors.Unwrap(cause)}
}

func connectionLost(format string, args ...any) *Error {
	return &Error{
		Reason: ErrConnectionLost, Message: fmt.Sprintf(format, args...), Executed: MaybeExecuted, retryable: true,
	}
}

func unreachable(format string, args ...any) *Error {
	return &Error{Reason: ErrUnreachable, Message: fmt.Sprintf(format, args...), retryable: true}
}

// with adds metadata to a new error.
func (e *Error) with(name, value string) *Error {
	if e.Metadata == nil {
		e.Metadata = map[string]string{}
	}
	e.Metadata[name] = value
	return e
}

// withExecuted returns a copy, because the messages of a batch share one error.
func (e *Error) withExecuted(maybe bool) *Error {
	changed := *e
	changed.Executed = NotExecuted
	if maybe {
		changed.Executed = MaybeExecuted
	}
	return &changed
}

// contextError converts the error of an ended context. After a timeout, it keeps the reason of the last attempt.
func contextError(ctx context.Context, last *Error) *Error {
	switch {
	case errors.Is(ctx.Err(), context.Canceled):
		return newError(ErrCanceled, "%w", ctx.Err())
	case last == nil:
		return newError(ErrDeadlineExceeded, "%w", context.DeadlineExceeded)
	}
	timedOut := *last
	timedOut.cause = context.DeadlineExceeded
	return &timedOut
}

// fromRPC converts the error of a gRPC call.
func fromRPC(err error) *Error {
	var converted *Error
	if errors.As(err, &converted) {
		return converted
	}
	s := status.Convert(err)
	var retryAfter time.Duration
	for _, detail := range s.Details() {
		switch detail := detail.(type) {
		case *errdetails.ErrorInfo:
			if detail.Domain == "quorate" {
				converted = fromBroker(Reason(detail.Reason), s.Code(), s.Message(), detail.Metadata)
			}
		case *errdetails.RetryInfo:
			retryAfter = detail.RetryDelay.AsDuration()
		}
	}
	if converted == nil {
		switch s.Code() {
		case codes.Unavailable, codes.Canceled, codes.Unknown, codes.Internal:
			converted = connectionLost("%s", s.Message())
		case codes.DeadlineExceeded:
			converted = fromBroker(ErrDeadlineExceeded, s.Code(), s.Message(), nil)
		case codes.Unimplemented, codes.Unauthenticated, codes.PermissionDenied, codes.InvalidArgument,
			codes.OutOfRange:
			converted = newError(ErrUnrecognised, "%s: %s", s.Code(), s.Message())
			if s.Code() == codes.OutOfRange && strings.Contains(s.Message(), "message length too large") {
				converted.Reason = ErrBatchTooLarge // The node's gRPC library has refused the request.
			}
		default:
			converted = fromBroker(ErrUnrecognised, s.Code(), s.Message(), nil)
		}
	}
	converted.RetryAfter, converted.cause = retryAfter, err
	return converted
}

// fromResult converts the error of one message, batch or partition within a successful call.
func fromResult(e *pb.PublishError) *Error {
	converted := fromBroker(Reason(e.GetReason()), codes.Code(e.GetCode()), e.GetMessage(), e.GetMetadata())
	converted.RetryAfter = time.Duration(e.GetRetryAfterMs()) * time.Millisecond
	return converted
}

func fromBroker(reason Reason, code codes.Code, message string, metadata map[string]string) *Error {
	executed, known := executedByReason[reason]
	if !known {
		executed = MaybeExecuted
	}
	transient := code == codes.Unavailable || code == codes.ResourceExhausted || code == codes.DeadlineExceeded
	retryable := transient && reason != ErrNoReplier && reason != ErrReplierLost
	return &Error{Reason: reason, Message: message, Metadata: metadata, Executed: executed, retryable: retryable}
}
