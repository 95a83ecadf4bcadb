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
	"slices"
	"sync"
	"sync/atomic"
	"time"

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
	workers       sync.WaitGroup
	starting      sync.Mutex // Held during Start.
	sagas         pb.SagaServiceClient
	hasSagas      atomic.Bool   // The topic of the sagas is known to exist.
	waiting       chan struct{} // Has an item for each call that waits for the end of a saga.
	checks        taskChecks

	mu         sync.Mutex
	handlers   []*handler
	publishers map[kind]*quorate.Publisher
	unfinished []error // The errors of handlers that didn't stop cleanly.
}

type settings struct {
	concurrency            int
	attempts, partitions   uint32
	backoffMin, backoffMax time.Duration
	shutdownTimeout        time.Duration
	orderedTasks           []string
	waitsOutOutages        bool
}

// Option configures a [Bus]. Topics and subscriptions that exist keep their settings.
type Option func(*settings)

// WithConcurrency limits the concurrent calls of each handler, 1 to 10,000. The default is 8.
func WithConcurrency(calls int) Option { return func(s *settings) { s.concurrency = calls } }

// WithAttempts sets the attempts after which an event or task goes to the topic BUS.failed. The default is 5.
func WithAttempts(attempts uint32) Option { return func(s *settings) { s.attempts = attempts } }

// WithBackoff sets the pause between attempts. It doubles from minimum to maximum: by default 0.1 s and 1 min.
func WithBackoff(minimum, maximum time.Duration) Option {
	return func(s *settings) { s.backoffMin, s.backoffMax = minimum, maximum }
}

// WithOrderedTasks runs the tasks of these names in order for each [WithKey], one at a time. Give it to senders and
// workers alike: if a task's subscription exists without order, they fail with [quorate.ErrSubscriptionExists].
func WithOrderedTasks(names ...string) Option {
	return func(s *settings) { s.orderedTasks = append(s.orderedTasks, names...) }
}

// WithPartitions sets the number of partitions of each topic. The default is 1.
func WithPartitions(count uint32) Option { return func(s *settings) { s.partitions = count } }

// WithShutdownTimeout sets how long [Bus.Close] waits for running handlers. The default is 30 s.
func WithShutdownTimeout(timeout time.Duration) Option {
	return func(s *settings) { s.shutdownTimeout = timeout }
}

// WaitOutOutages makes [Open] and [Bus.Start] wait for the cluster until their contexts end. Handlers that have started
// always wait.
func WaitOutOutages() Option { return func(s *settings) { s.waitsOutOutages = true } }

// Open opens a bus, and creates its topics if they are missing. The services of one system use the same bus name. The
// instances of one service use the same service name, and share its events. A new topic of tasks is a queue, if the
// cluster has queues.
func Open(ctx context.Context, client *quorate.Client, name, service string, options ...Option) (*Bus, error) {
	b := &Bus{
		settings:   settings{8, 5, 1, 100 * time.Millisecond, time.Minute, 30 * time.Second, nil, false},
		client:     client,
		log:        client.Logger().With("bus", name),
		sagas:      pb.NewSagaServiceClient(client.Conn()),
		waiting:    make(chan struct{}, waitingMax),
		name:       name,
		service:    service,
		publishers: map[kind]*quorate.Publisher{},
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
	if err := b.prepare(ctx, func() error { return b.ensureTopics(ctx) }); err != nil {
		return nil, err
	}
	b.ctx, b.cancel = context.WithCancel(context.Background())
	return b, nil
}

// prepare makes calls of Open or Start. With [WaitOutOutages], it repeats them during an outage.
func (b *Bus) prepare(ctx context.Context, calls func() error) error {
	if !b.waitsOutOutages {
		return calls()
	}
	return b.client.RetryDuringOutage(ctx, calls)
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

func (b *Bus) ensureTopics(ctx context.Context) error {
	partitions := quorate.WithPartitions(b.partitions)
	for _, topic := range []string{"events", "failed"} {
		if err := b.client.EnsureTopic(ctx, b.name+"."+topic, partitions); err != nil {
			return err
		}
	}
	// A queue keeps a task even while it has no subscription. A task's state can be looked up for seven days.
	kept := quorate.WithAcknowledgedRetention(7 * 24 * time.Hour)
	return b.client.EnsureTopic(ctx, b.topic(task), partitions, quorate.WithQueue(true), kept)
}

// kind is the kind of a handler. For an event or task, it is also the attribute that names a message's handler.
type kind string

const (
	request      kind = "request"
	event        kind = "event"
	task         kind = "task"
	action       kind = "action"
	compensation kind = "compensation"
)

func (b *Bus) topic(k kind) string { return b.name + "." + string(k) + "s" }

// ensureSubscription creates the subscription of an event or task unless it exists, and returns its name. It
// asks the broker every time: outside a queue, a task that is published while its subscription is missing would never
// be delivered.
func (b *Bus) ensureSubscription(
	ctx context.Context, k kind, name string, own ...quorate.SubscriptionOption,
) (string, error) {
	subscription := b.name + ".task." + name
	if k == event {
		subscription = b.name + "." + b.service + ".on." + name
	}
	options := append([]quorate.SubscriptionOption{
		quorate.WithFilter(fmt.Sprintf("attributes.%s == %q", k, name)),
		quorate.WithDeadLetters(b.name+".failed", b.attempts),
		quorate.WithBackoff(b.backoffMin, b.backoffMax),
	}, own...)
	if k == task && slices.Contains(b.orderedTasks, name) {
		options = append(options, quorate.Ordered())
	}
	ensure := func() error { return b.client.EnsureSubscription(ctx, subscription, b.topic(k), options...) }
	err := ensure()
	if errors.Is(err, quorate.ErrTopicNotFound) {
		if err = b.ensureTopics(ctx); err == nil {
			err = ensure()
		}
	}
	return subscription, err
}

// Start starts the handlers that were registered since the last call. When it returns, requests and messages reach
// them. They run until [Bus.Close]; ctx limits only the start.
func (b *Bus) Start(ctx context.Context) error {
	b.starting.Lock()
	defer b.starting.Unlock()
	b.mu.Lock()
	handlers := b.handlers
	b.mu.Unlock()
	for _, h := range handlers {
		if !h.isStarted {
			if err := b.prepare(ctx, func() error { return b.start(ctx, h) }); err != nil {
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
		quorate.WithPrefetch(*h.concurrency*4, 64<<20), // More would withhold work from idle processes.
		quorate.WithShutdownTimeout(b.shutdownTimeout),
	}
	if h.timeout != nil {
		options = append(options, quorate.WithHandlerTimeout(*h.timeout))
	}
	options = append(append(options, h.consumer...), quorate.OnReady(ready))
	if h.kind == request {
		return b.client.Serve(ctx, b.name+"."+h.name, h.answer, options...)
	}
	subscription, err := b.ensureSubscription(ctx, h.kind, h.name, b.retries(h)...)
	if err == nil {
		err = b.applyRetries(ctx, h, subscription)
	}
	if errors.Is(err, quorate.ErrCanceled) {
		return nil
	} else if err != nil {
		return err
	}
	return b.client.Consume(ctx, subscription, h.handle, append(options, quorate.WaitOutOutages())...)
}

// Close stops accepting work, and waits for running handlers, which can still send. It leaves the client open.
func (b *Bus) Close() error {
	b.mu.Lock()
	b.cancel()
	b.mu.Unlock()
	b.workers.Wait()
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
