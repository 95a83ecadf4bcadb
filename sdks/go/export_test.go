package quorate

import "time"

// WithLagMax replaces replicaLagMax.
func WithLagMax(lag time.Duration) ReaderOption { return func(s *readerSettings) { s.lagMax = lag } }

// WithIdleTimeout replaces readerIdleTimeout.
func WithIdleTimeout(timeout time.Duration) Option {
	return func(s *clientSettings) { s.idleTimeout = timeout }
}
