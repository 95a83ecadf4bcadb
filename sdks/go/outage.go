package quorate

import (
	"context"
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

// prepare makes the calls that precede a consumer's streams. With [WaitOutOutages], it repeats them during an outage.
func (c *Client) prepare(ctx context.Context, s handlerSettings, subscription string, calls func() error) error {
	var outage outageLog
	for since, pauses := time.Now(), (backoff{}); ; {
		err := calls()
		if err == nil || !s.waitsOutOutages {
			return err
		}
		failure := fromRPC(err)
		if !failure.retryable && failure.Reason != ErrDeadlineExceeded {
			return err
		}
		outage.warn(c, since, failure, "subscription", subscription)
		if !sleep(ctx, pauses.after(failure)) {
			return contextError(ctx, failure)
		}
	}
}
