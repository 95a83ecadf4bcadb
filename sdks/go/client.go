// Package quorate is the Go SDK of the Quorate message broker.
//
// [Connect] returns a [Client], which finds the cluster's nodes and each partition's leader, and follows failovers.
// Publish with a [Publisher], handle a subscription's messages with [Client.Consume], and read a topic's log with a
// [Reader]. A [Store] holds values by key. Errors have the type [*Error]. Package bus adds named handlers with JSON,
// and package quoratetest starts nodes for tests.
package quorate

import (
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"log/slog"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
)

// Client is a connection to a cluster. It is safe for concurrent use; create one per program.
type Client struct {
	clientSettings
	router     *router
	waits      *waits
	values     valueBatches
	publishers sync.Map // Its keys are the open publishers.
	// doubtfulStates holds the types for which a skipped snapshot has been logged.
	doubtfulStates sync.Map
	// ctx ends when the client is closed.
	ctx    context.Context
	cancel context.CancelFunc
}

type clientSettings struct {
	key            *keySource
	tls            *tls.Config
	caFile         string
	requestTimeout time.Duration
	leaderTimeout  time.Duration
	idleTimeout    time.Duration
	logger         *slog.Logger
	inject         func(context.Context, map[string]string)
	extract        func(context.Context, map[string]string) context.Context
	hasTracing     bool // WithTracing has replaced inject and extract.
	startSpan      func(context.Context, Span) (context.Context, func(error))
	dialOptions    []grpc.DialOption

	waitsForCluster  bool
	hasLeaderTimeout bool
	consumerName     string
}

// Option configures a [Client].
type Option func(*clientSettings)

// WithKey authenticates with an API key. Without TLS, keys and tokens are sent only to loopback addresses.
func WithKey(key string) Option {
	fetch := func(context.Context) (string, error) { return key, nil }
	return func(s *clientSettings) { s.key = &keySource{fetch: fetch, isStatic: true} }
}

// WithKeyFile authenticates with the API key or token in a file. The file is reread every 5 s, and after a refusal.
func WithKeyFile(path string) Option {
	fetch := func(context.Context) (string, error) {
		key, err := os.ReadFile(path)
		return string(key), err
	}
	return func(s *clientSettings) { s.key = &keySource{fetch: fetch, isFile: true} }
}

// WithTokenSource authenticates with tokens that expire. The client calls token concurrently, for every gRPC call, so
// it should cache its result.
func WithTokenSource(token func(context.Context) (string, error)) Option {
	return func(s *clientSettings) { s.key = &keySource{fetch: token} }
}

// WithTLS connects with TLS. An empty configuration trusts the system's certificate authorities.
func WithTLS(config *tls.Config) Option {
	return func(s *clientSettings) { s.tls = cmp.Or(config, &tls.Config{}) }
}

// WithCAFile connects with TLS, and trusts only the authorities in a PEM file. Every new connection rereads the file.
func WithCAFile(path string) Option {
	return func(s *clientSettings) { s.caFile, s.tls = path, cmp.Or(s.tls, &tls.Config{}) }
}

// WithRequestTimeout limits a call and its retries if its context has no deadline. The default is 30 s. Publishing
// has [WithDeliveryTimeout] instead.
func WithRequestTimeout(timeout time.Duration) Option {
	return func(s *clientSettings) { s.requestTimeout = timeout }
}

// WithLeaderTimeout sets how long a partition may have no reachable leader before its consumers, readers and watches
// fail. By default, readers and watches wait for 60 s. Consumers and repliers wait without a limit, at their start too.
func WithLeaderTimeout(timeout time.Duration) Option {
	return func(s *clientSettings) { s.leaderTimeout, s.hasLeaderTimeout = timeout, true }
}

// WithLogger sets the logger for handler panics and final failures (level Error); other failed attempts, lost leases,
// outages, abandoned messages, skipped snapshots, ignored topic options and unusable TLS files (Warn); and retries
// (Debug). The default is [slog.Default].
func WithLogger(logger *slog.Logger) Option {
	return func(s *clientSettings) { s.logger = cmp.Or(logger, slog.Default()) }
}

// WithDialOptions adds options to the gRPC connection of every node, such as a dialer or interceptors.
func WithDialOptions(options ...grpc.DialOption) Option {
	return func(s *clientSettings) { s.dialOptions = append(s.dialOptions, options...) }
}

// Connect connects to a cluster. servers lists one or more nodes as host:port, separated by commas; one reachable node
// is enough. ctx limits only the connecting.
//
// If no node is reachable, Connect logs a warning, and returns a client that connects when one is. So a worker can
// start during an outage, while other calls fail with [ErrUnreachable]. See also [WaitForCluster].
func Connect(ctx context.Context, servers string, options ...Option) (*Client, error) {
	c := &Client{waits: newWaits(), clientSettings: clientSettings{
		requestTimeout: 30 * time.Second,
		leaderTimeout:  time.Minute,
		idleTimeout:    readerIdleTimeout,
		logger:         slog.Default(),
		inject:         injectTrace,
		extract:        extractTrace,
		consumerName:   defaultConsumerName(),
	}}
	c.values.queues = map[valueQueue][]*queuedValue{}
	for _, option := range options {
		option(&c.clientSettings)
	}
	if c.requestTimeout <= 0 || c.leaderTimeout <= 0 {
		return nil, newError(ErrInvalidSetting, "the request timeout is %s and the leader timeout %s; both must be "+
			"positive", c.requestTimeout, c.leaderTimeout)
	}
	if err := checkConsumerName(c.consumerName); err != nil {
		return nil, err
	}
	var seeds []string
	for address := range strings.SplitSeq(servers, ",") {
		address = strings.TrimSpace(address)
		if host, port, err := net.SplitHostPort(address); err != nil || host == "" || port == "" {
			return nil, newError(ErrInvalidSetting, "the server address %q must have the form host:port", address)
		}
		if !c.mayConnectTo(address) {
			return nil, newError(ErrInvalidSetting, "the API key would be sent to %s unencrypted; use WithTLS or "+
				"WithCAFile", address)
		}
		seeds = append(seeds, address)
	}
	transport, err := c.transport()
	if err != nil {
		return nil, err
	}
	c.ctx, c.cancel = context.WithCancel(context.Background())
	c.router = newRouter(c, seeds, transport)
	start := func() error {
		if err := c.router.start(ctx); err != nil {
			return err
		}
		return nil
	}
	if c.waitsForCluster {
		err = c.RetryDuringOutage(ctx, start)
	} else if err = start(); isOutage(err) && ctx.Err() == nil {
		c.logger.Warn("quorate: connecting in the background", "error", err)
		c.router.startWatchers()
		err = nil
	}
	if err != nil {
		c.Close()
		return nil, err
	}
	return c, nil
}

// ConnectFromEnv connects as these environment variables say. Options take precedence.
//
//	QUORATE_SERVER         addresses of nodes; 127.0.0.1:50051 by default
//	QUORATE_KEY_FILE       as WithKeyFile
//	QUORATE_CA_FILE        as WithCAFile
//	QUORATE_SERVER_NAME    with QUORATE_CA_FILE: the name to expect in certificates
//	QUORATE_CERT_FILE      with QUORATE_CA_FILE: a client certificate, which every new connection rereads
//	QUORATE_CERT_KEY_FILE  its private key
func ConnectFromEnv(ctx context.Context, options ...Option) (*Client, error) {
	var all []Option
	if path := os.Getenv("QUORATE_KEY_FILE"); path != "" {
		all = append(all, WithKeyFile(path))
	}
	if path := os.Getenv("QUORATE_CA_FILE"); path != "" {
		given := clientSettings{logger: slog.Default()}
		for _, option := range options {
			option(&given)
		}
		config, err := tlsFromEnv(given.logger)
		if err != nil {
			return nil, err
		}
		all = append(all, WithTLS(config), WithCAFile(path))
	}
	return Connect(ctx, cmp.Or(os.Getenv("QUORATE_SERVER"), "127.0.0.1:50051"), append(all, options...)...)
}

// Close sends what the publishers have buffered, which their delivery timeouts limit, and closes the connections. It
// returns an error if a message from [Publisher.Send] has failed, and neither its receipt nor its publisher has
// reported that. Other unfinished calls fail with [ErrClientClosed], so stop consumers first.
func (c *Client) Close() error {
	var failures []error
	for publisher := range c.publishers.Range {
		failures = append(failures, publisher.(*Publisher).closeWithClient())
	}
	c.cancel()
	c.router.close()
	return errors.Join(failures...)
}

// Logger returns the logger of [WithLogger].
func (c *Client) Logger() *slog.Logger { return c.logger }

// RequestTimeout returns the timeout of [WithRequestTimeout].
func (c *Client) RequestTimeout() time.Duration { return c.requestTimeout }

func (c *Client) mayConnectTo(address string) bool {
	return c.key == nil || c.tls != nil || isLoopback(address)
}

func (c *Client) transport() (credentials.TransportCredentials, error) {
	switch {
	case c.tls == nil:
		return insecure.NewCredentials(), nil
	case c.caFile == "":
		return credentials.NewTLS(c.tls), nil
	}
	first, err := trusting(c.tls, c.caFile)
	return reloadingTLS{first, c.tls, c.caFile, c.logger}, err
}

// withTimeout applies a timeout unless the context has a deadline.
func withTimeout(ctx context.Context, timeout time.Duration) (context.Context, context.CancelFunc) {
	if _, ok := ctx.Deadline(); ok {
		return context.WithCancel(ctx)
	}
	return context.WithTimeout(ctx, timeout)
}

func clientClosed() *Error { return newError(ErrClientClosed, "the client is closed") }
