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
	name             string
	concurrency      int
	prefetchMessages int
	prefetchBytes    int64
	maxExtension     time.Duration
	handlerTimeout   time.Duration
	isolationTimeout time.Duration
	spareSlots       int
	shutdownTimeout  time.Duration
	waitsOutOutages  bool
	onReady          func()
	opener           *Opener

	isolatesLastRetries bool // The application has set the isolation timeout.
	hasFixedPrefetch    bool
}

// HandlerOption configures [Client.Consume], [Client.Project] or [Client.Serve].
type HandlerOption func(*handlerSettings)

// WithConcurrency limits the calls of the handler that run at the same time, 1 to 10,000. The default is 8.
func WithConcurrency(calls int) HandlerOption {
	return func(s *handlerSettings) { s.concurrency = calls }
}

// WithPrefetch sets fixed limits on the messages that a consumer has fetched and not yet settled. They are divided
// among the nodes that lead the topic's partitions; each can deliver at least one message.
//
// By default, a consumer fetches up to 64 MiB, and as many messages as its handlers finish in 100 ms: at least four
// times its concurrency, and beyond that at most 1,000.
func WithPrefetch(messages int, bytes int64) HandlerOption {
	return func(s *handlerSettings) {
		s.prefetchMessages, s.prefetchBytes, s.hasFixedPrefetch = messages, bytes, true
	}
}

// WithHandlerName names a consumer's handler in logs and spans. The bus passes the name of the task or event.
func WithHandlerName(name string) HandlerOption { return func(s *handlerSettings) { s.name = name } }

// WithMaxExtension sets how long a consumer extends the lease of a message, from the start of its handler. The default
// is 1 h. One ack deadline later, the handler's context is canceled, and the message is redelivered.
func WithMaxExtension(extension time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.maxExtension = extension }
}

// WithHandlerTimeout gives the context of each call of the handler a deadline, and replaces [WithMaxExtension]. The
// default is 0: none.
func WithHandlerTimeout(timeout time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.handlerTimeout = timeout }
}

// WithSpareSlots lets a consumer exceed its concurrency by one for each hung handler, up to this count: 0 to 10,000. A
// handler is hung if it still runs one ack deadline after its lease has ended. The default is 0.
func WithSpareSlots(count int) HandlerOption {
	return func(s *handlerSettings) { s.spareSlots = count }
}

// WithIsolationTimeout limits how long one handler delays others for the sake of isolation. The default is 30 s, and 0
// turns isolation off. With a dead-letter policy, a message runs alone after a sign of a crash, so that no other
// message's crash makes it a dead letter. With this option, every last retry runs alone too.
func WithIsolationTimeout(timeout time.Duration) HandlerOption {
	return func(s *handlerSettings) { s.isolationTimeout, s.isolatesLastRetries = timeout, true }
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

// WaitOutOutages exempts a consumer or replier from the limit that [WithLeaderTimeout] has given its client.
func WaitOutOutages() HandlerOption {
	return func(s *handlerSettings) { s.waitsOutOutages = true }
}

// OnReady calls ready once: when requests can reach the handler, or when a consumer has found its subscription.
func OnReady(ready func()) HandlerOption {
	return func(s *handlerSettings) { s.onReady = ready }
}

func handlerSettingsWith(options []HandlerOption) (handlerSettings, *Error) {
	s := handlerSettings{
		concurrency: 8, prefetchMessages: 1000, prefetchBytes: 64 << 20, maxExtension: time.Hour,
		isolationTimeout: 30 * time.Second, shutdownTimeout: 30 * time.Second, onReady: func() {},
	}
	for _, option := range options {
		option(&s)
	}
	s.maxExtension = cmp.Or(s.handlerTimeout, s.maxExtension)
	return s, cmp.Or(
		checkRange("the concurrency", s.concurrency, 1, 10_000),
		checkRange("the prefetch limit in messages", s.prefetchMessages, 1, prefetchMessagesMax),
		checkRange("the prefetch limit in bytes", s.prefetchBytes, 1, math.MaxInt64),
		checkRange("the handler timeout", s.handlerTimeout, 0, durationMax),
		checkRange("the isolation timeout", s.isolationTimeout, 0, durationMax),
		checkRange("the number of spare slots", s.spareSlots, 0, 10_000),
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
