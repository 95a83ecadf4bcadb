package quorate

import "time"

// WithIdleTimeout replaces readerIdleTimeout.
func WithIdleTimeout(timeout time.Duration) Option {
	return func(s *clientSettings) { s.idleTimeout = timeout }
}
