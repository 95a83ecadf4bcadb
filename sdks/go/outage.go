package quorate

import (
	"context"
	"errors"
	"strings"
	"time"
)

const (
	// outageQuiet is how long failures go without a warning, because an election is no outage.
	outageQuiet = 2 * time.Second
	// outageLogInterval separates the warnings of one consumer, reader or replier.
	outageLogInterval = 30 * time.Second
)

// outageLog limits the warnings about an outage.
type outageLog struct{ warnedAt time.Time }

func (o *outageLog) warn(c *Client, since time.Time, err *Error, kind, name string) {
	if lasted := time.Since(since); lasted >= outageQuiet && time.Since(o.warnedAt) >= outageLogInterval {
		o.warnedAt = time.Now()
		c.logger.Warn("quorate: waiting for the cluster", kind, name, "for", lasted.Round(time.Second), "error", err)
	}
}

// WaitForCluster makes [Connect] return only once it has reached a node, or with an error when its context ends.
func WaitForCluster() Option { return func(s *clientSettings) { s.waitsForCluster = true } }

// RetryDuringOutage repeats calls until they succeed, fail with an error that isn't temporary, or ctx ends. It logs
// warnings meanwhile. Use it for the idempotent calls that set up a worker, such as [Client.EnsureSubscription].
func (c *Client) RetryDuringOutage(ctx context.Context, calls func() error) error {
	return c.waitOut(ctx, "servers", strings.Join(c.router.seeds, ","), calls)
}

// isOutage reports whether the failure of a first connection may pass by itself. A TLS error shows a wrong setting, and
// gRPC reports it only as text.
func isOutage(err error) bool {
	failure, ok := errors.AsType[*Error](err)
	return ok && failure.Reason == ErrUnreachable && !strings.Contains(failure.Message, "tls: ")
}

func (c *Client) waitsOutOutages(s handlerSettings) bool {
	return s.waitsOutOutages || !c.hasLeaderTimeout
}

// prepare makes the calls that precede a consumer's streams, and repeats them if the consumer waits out outages.
func (c *Client) prepare(ctx context.Context, s handlerSettings, subscription string, calls func() error) error {
	if !c.waitsOutOutages(s) {
		return calls()
	}
	return c.waitOut(ctx, "subscription", subscription, calls)
}

func (c *Client) waitOut(ctx context.Context, kind, name string, calls func() error) error {
	var outage outageLog
	for since, pauses := time.Now(), (backoff{}); ; {
		err := calls()
		failure, ok := errors.AsType[*Error](err)
		if !ok || !failure.retryable && failure.Reason != ErrDeadlineExceeded {
			return err
		}
		outage.warn(c, since, failure, kind, name)
		if !sleep(ctx, pauses.after(failure)) {
			return contextError(ctx, failure)
		}
	}
}
