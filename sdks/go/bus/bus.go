// Package bus connects services through requests, events, tasks and sagas, with named handlers and JSON payloads.
//
// A request goes to one program that handles its name, at once. An event goes to every service that handles it. A task
// goes to one worker, until it is done. A saga runs its steps in order, and undoes them if one fails. Programs in other
// languages can share a bus: docs/clients/bus-protocol.md.
package bus

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"regexp"
	"sync"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

var validName = regexp.MustCompile(`^[A-Za-z][A-Za-z0-9._-]{0,248}$`)

// Bus is one service's access to a bus. It is safe for concurrent use.
type Bus struct {
	settings
	client        *quorate.Client
	log           *slog.Logger
	name, service string
	ctx           context.Context // Ends with Close.
	cancel        context.CancelFunc
	working       context.Context // Ends once Close has waited for the handlers.
	abandon       context.CancelFunc
	workers       sync.WaitGroup
	starting      sync.Mutex // Held during Start.
	sagas         pb.SagaServiceClient
	waiting       chan struct{} // Has an item for each call that waits for the end of a saga.
	joins         joinCache

	mu         sync.Mutex
	handlers   []*handler
	middleware []Middleware
	publishers map[string]*quorate.Publisher // By topic.
	unfinished []error                       // The errors of handlers that didn't stop cleanly.
}

type settings struct {
	concurrency     int
	shutdownTimeout time.Duration
	defaults        *pb.BusDefaults
}

// Option configures a [Bus]. Topics and subscriptions that exist keep their settings.
type Option func(*settings)

// WithConcurrency limits the concurrent calls of each handler, 1 to 10,000. The default is 8.
func WithConcurrency(calls int) Option { return func(s *settings) { s.concurrency = calls } }

// WithAttempts sets the attempts after which an event or task goes to the topic BUS.failed. The default is 5.
func WithAttempts(attempts uint32) Option {
	return func(s *settings) { s.defaults.Attempts = attempts }
}

// WithBackoff sets the backoff between attempts. It doubles from minimum to maximum: by default 1 s and 10 min.
func WithBackoff(minimum, maximum time.Duration) Option {
	return func(s *settings) { s.defaults.RetryPolicy = exponential(minimum, maximum) }
}

// WithResultRetention sets how long the result of a [Task] is kept. The default is a day.
func WithResultRetention(retention time.Duration) Option {
	return func(s *settings) { s.defaults.ResultRetention = durationpb.New(retention) }
}

// WithPartitions sets the number of partitions of each topic. The default is 1.
func WithPartitions(count uint32) Option { return func(s *settings) { s.defaults.Partitions = count } }

// WithShutdownTimeout sets how long [Bus.Close] waits for running handlers. The default is 30 s.
func WithShutdownTimeout(timeout time.Duration) Option {
	return func(s *settings) { s.shutdownTimeout = timeout }
}

// WaitOutOutages has no effect.
//
// Deprecated: [Bus.Start] always waits for the cluster, until its context ends.
func WaitOutOutages() Option { return func(*settings) {} }

// Open opens a bus. It makes no call: the broker creates topics and subscriptions when they are first needed. The
// services of one system use the same bus name. The instances of one service use the same service name, and share its
// events.
func Open(_ context.Context, client *quorate.Client, name, service string, options ...Option) (*Bus, error) {
	b := &Bus{
		settings:   settings{concurrency: 8, shutdownTimeout: 30 * time.Second, defaults: &pb.BusDefaults{}},
		client:     client,
		log:        client.Logger().With("bus", name),
		sagas:      pb.NewSagaServiceClient(client.Conn()),
		waiting:    make(chan struct{}, waitingMax),
		name:       name,
		service:    service,
		publishers: map[string]*quorate.Publisher{},
	}
	for _, option := range options {
		option(&b.settings)
	}
	if b.concurrency < 1 || b.concurrency > 10_000 {
		return nil, failure(quorate.ErrInvalidSetting, "the concurrency is %d; it must be 1 to 10000", b.concurrency)
	}
	if b.shutdownTimeout < 0 {
		return nil, failure(quorate.ErrInvalidSetting, "the shutdown timeout is %s; it must be at least 0",
			b.shutdownTimeout)
	}
	if err := cmp.Or(checkName(name), checkName(service)); err != nil {
		return nil, err
	}
	b.working, b.abandon = context.WithCancel(context.Background())
	b.ctx, b.cancel = context.WithCancel(b.working)
	return b, nil
}

func failure(reason quorate.Reason, format string, args ...any) error {
	return &quorate.Error{Reason: reason, Message: fmt.Sprintf(format, args...)}
}

func checkName(name string) error {
	if !validName.MatchString(name) {
		return failure(quorate.ErrInvalidName, "the name %q must be a letter followed by up to 248 letters, digits, "+
			"dots, underscores and hyphens", name)
	}
	return nil
}

func closed() error { return failure(quorate.ErrClientClosed, "the bus is closed") }

// kind is the kind of a handler. For an event or task, it is also the attribute that names a message's handler.
type kind string

const (
	request      kind = "request"
	event        kind = "event"
	task         kind = "task"
	action       kind = "action"
	compensation kind = "compensation"
)

// Start starts the handlers that were registered since the last call. When it returns, requests and messages reach
// them. It waits out an outage until ctx ends. The handlers run until [Bus.Close].
func (b *Bus) Start(ctx context.Context) error {
	b.starting.Lock()
	defer b.starting.Unlock()
	b.mu.Lock()
	handlers := b.handlers
	b.mu.Unlock()
	for _, h := range handlers {
		if !h.isStarted {
			if err := b.start(ctx, h); err != nil {
				return err
			}
			h.isStarted = true
		}
	}
	return nil
}

// start runs a handler, and waits until it is ready. From then on, the handler is restarted after every failure.
func (b *Bus) start(ctx context.Context, h *handler) error {
	b.mu.Lock()
	if b.ctx.Err() != nil {
		b.mu.Unlock()
		return closed()
	}
	b.workers.Add(1)
	b.mu.Unlock()
	running, cancel := context.WithCancel(b.ctx)
	started := make(chan error, 1)
	go func() {
		defer b.workers.Done()
		defer cancel()
		isReady := false
		ready := sync.OnceFunc(func() {
			isReady = true
			started <- nil
		})
		for running.Err() == nil {
			err := b.run(running, h, ready)
			switch {
			case !isReady:
				started <- cmp.Or(err, closed())
				return
			case running.Err() != nil || errors.Is(err, quorate.ErrClientClosed):
				b.mu.Lock()
				b.unfinished = append(b.unfinished, err)
				b.mu.Unlock()
				return
			}
			b.log.Warn("quorate: restarting a handler", string(h.kind), h.name, "error", err)
			select {
			case <-time.After(time.Second):
			case <-running.Done():
			}
		}
	}()
	select {
	case err := <-started:
		return err
	case <-b.ctx.Done():
		return closed()
	case <-ctx.Done():
		cancel()
		return fmt.Errorf("starting the handler of the %s %q: %w", h.kind, h.name, ctx.Err())
	}
}

func (b *Bus) run(ctx context.Context, h *handler, ready func()) error {
	if h.step != nil {
		return b.takeSteps(ctx, h, ready)
	}
	options := []quorate.HandlerOption{
		quorate.WithConcurrency(*h.concurrency),
		quorate.WithHandlerName(h.name),
		quorate.WaitOutOutages(),
		quorate.WithShutdownTimeout(b.shutdownTimeout),
	}
	if h.timeout != nil {
		options = append(options, quorate.WithHandlerTimeout(*h.timeout))
	}
	options = append(append(options, h.consumer...), quorate.OnReady(ready))
	if h.kind == request {
		return b.client.Serve(ctx, b.name+"."+h.name, h.answer, options...)
	}
	subscription, err := b.joinAsHandler(ctx, h)
	if errors.Is(err, quorate.ErrCanceled) {
		return nil
	} else if err != nil {
		return err
	}
	return b.client.Consume(ctx, subscription, h.handle, options...)
}

// Close stops accepting work, and waits for running handlers, which can still send. It leaves the client open.
func (b *Bus) Close() error {
	b.mu.Lock()
	b.cancel()
	b.mu.Unlock()
	b.workers.Wait()
	b.abandon()
	b.mu.Lock()
	publishers, failures := b.publishers, b.unfinished
	b.publishers, b.unfinished = nil, nil
	b.mu.Unlock()
	ctx, cancel := context.WithTimeout(context.Background(), b.shutdownTimeout)
	defer cancel()
	for _, publisher := range publishers {
		failures = append(failures, publisher.Close(ctx))
	}
	return errors.Join(failures...)
}
