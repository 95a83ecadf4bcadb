package quorate

import (
	"cmp"
	"errors"
	"fmt"
	"math"
	"runtime/debug"
	"strings"
	"time"
)

type handlerSettings struct {
	concurrency      int
	prefetchMessages int
	prefetchBytes    int64
	maxExtension     time.Duration
	shutdownTimeout  time.Duration
	onReady          func()
	opener           *Opener
}

// HandlerOption configures [Client.Consume], [Client.Project] or [Client.Serve].
type HandlerOption func(*handlerSettings)

// WithConcurrency limits the calls of the handler that run at the same time, 1 to 10,000. The default is 8.
func WithConcurrency(calls int) HandlerOption {
	return func(s *handlerSettings) { s.concurrency = calls }
}

// WithPrefetch limits the messages that a consumer has fetched and not yet settled. The defaults are 1,000 and 64 MiB.
// The limits are divided among the nodes that lead the topic's partitions; each can deliver at least one message.
func WithPrefetch(messages int, bytes int64) HandlerOption {
	return func(s *handlerSettings) { s.prefetchMessages, s.prefetchBytes = messages, bytes }
}

// WithMaxExtension sets how long a consumer extends the lease of a message. The default is 1 h. When the lease has
// ended, the handler's context is canceled, and the message is redelivered.
func WithMaxExtension(extension time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.maxExtension = extension }
}

// WithShutdownTimeout sets how long running handlers may take once the context has ended. The default is 30 s.
func WithShutdownTimeout(timeout time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.shutdownTimeout = timeout }
}

// WithOpener opens each message before a consumer's handler gets it. A message that can't be opened has a failed
// attempt instead. To decide that yourself, call [Opener.Open] in the handler. [Client.Serve] refuses this option.
func WithOpener(opener Opener) HandlerOption {
	return func(s *handlerSettings) { s.opener = &opener }
}

// OnReady calls ready once: when requests can reach the handler, or when a consumer has found its subscription.
func OnReady(ready func()) HandlerOption {
	return func(s *handlerSettings) { s.onReady = ready }
}

func handlerSettingsWith(options []HandlerOption) (handlerSettings, *Error) {
	s := handlerSettings{8, 1000, 64 << 20, time.Hour, 30 * time.Second, func() {}, nil}
	for _, option := range options {
		option(&s)
	}
	return s, cmp.Or(
		checkRange("the concurrency", s.concurrency, 1, 10_000),
		checkRange("the prefetch limit in messages", s.prefetchMessages, 1, prefetchMessagesMax),
		checkRange("the prefetch limit in bytes", s.prefetchBytes, 1, math.MaxInt64),
		checkRange("the maximum extension", s.maxExtension, 0, durationMax),
		checkRange("the shutdown timeout", s.shutdownTimeout, 0, durationMax),
	)
}

var errGoexit = errors.New("the handler exited its goroutine")

// runHandler passes the handler's error to done, also if the handler panics or exits its goroutine.
func (c *Client) runHandler(name string, handler func() error, done func(error)) {
	err := errGoexit
	defer func() {
		if cause := recover(); cause != nil {
			c.logger.Error("quorate: handler panicked", "name", name, "panic", cause, "stack", string(debug.Stack()))
			err = fmt.Errorf("the handler panicked: %v", cause)
		}
		done(err)
	}()
	err = handler()
}

// errorText returns a handler's error as UTF-8 that isn't empty and has at most limit bytes.
func errorText(err error, limit int) string {
	text := fmt.Sprint(err) // Unlike Error, this survives a nil pointer in the interface.
	return cmp.Or(strings.ToValidUTF8(text[:min(len(text), limit)], ""), "the handler failed")
}

func shutdownTimedOut(timeout time.Duration) *Error {
	err := newError(ErrDeadlineExceeded, "handlers or their results were still pending %s after the shutdown", timeout)
	return err.withExecuted(true)
}
