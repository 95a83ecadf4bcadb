package quorate

import (
	"cmp"
	"context"
	"crypto/rand"
	"io"
	mathrand "math/rand/v2"
	"path"
	"regexp"
	"strconv"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/peer"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"
)

// attemptTimeout limits one attempt of an idempotent call, after which another node is asked.
const attemptTimeout = 5 * time.Second

var idempotentMethod = regexp.MustCompile(
	`^(Get|List|Test|Plan|Snapshot|ReadStream|WhoAmI|Trace|Decode|Diagnose|JoinBus|PollSagaSteps)`)

// Conn returns a connection for the generated clients in package quoratev1, for calls that have no method here:
//
//	access := quoratev1.NewAccessServiceClient(client.Conn())
//
// Unary calls go to any node, and fail with an [*Error]. They are retried if they weren't executed, only read, or have
// a request_id, which is set if it is empty. Streaming calls get the client's credentials, and aren't retried.
func (c *Client) Conn() grpc.ClientConnInterface { return retryingConn{client: c} }

// retryingConn makes unary calls with retries, backoff and failover.
type retryingConn struct {
	client       *Client
	leaderOf     *partitionRef // The first attempt goes to this partition's leader, which saves a hop.
	isIdempotent bool
	inDoubt      *bool         // If not nil, records across calls that a failed attempt may have been executed.
	wait         time.Duration // How long the request asks the node to wait. It extends the timeouts.
	// firstAttempt, if not nil, replaces the first attempt, unless it returns false.
	firstAttempt func(context.Context, *node) (bool, *Error)
}

func (r retryingConn) Invoke(ctx context.Context, method string, in, out any, options ...grpc.CallOption) error {
	c, target := r.client, r.leaderOf
	ctx, cancel := withTimeout(ctx, max(c.requestTimeout, c.requestTimeout+r.wait)) // The sum can overflow.
	defer cancel()
	in, hasID := withRequestID(in)
	isIdempotent := r.isIdempotent || hasID || idempotentMethod.MatchString(path.Base(method))
	var (
		pauses backoff
		last   *Error
		maybe  = cmp.Or(r.inDoubt, new(bool))
	)
	for ctx.Err() == nil {
		to, err := c.router.await(ctx, target)
		if err != nil {
			return err.withExecuted(*maybe)
		}
		target, to.direct = nil, false
		attempt, cancel := ctx, func() {}
		if isIdempotent {
			limited, stopTimer := context.WithTimeout(ctx, attemptTimeout+r.wait)
			watched, stopWatching := c.router.whileAnswering(limited, to.node)
			attempt, cancel = watched, func() { stopWatching(); stopTimer() }
		}
		wasSent := false
		if r.firstAttempt != nil {
			wasSent, err = r.firstAttempt(attempt, to.node)
			r.firstAttempt = nil
		}
		if !wasSent {
			err = c.invoke(attempt, to, method, in, out, options...)
		}
		cancel()
		if err == nil {
			return nil
		}
		*maybe = *maybe || err.Executed == MaybeExecuted
		if ctx.Err() != nil {
			break
		}
		if !err.retryable || *maybe && !isIdempotent {
			return err.withExecuted(*maybe)
		}
		if last == nil || err.Reason != ErrDeadlineExceeded {
			last = err
		}
		sleep(ctx, pauses.after(err))
	}
	return contextError(ctx, last).withExecuted(*maybe)
}

func (r retryingConn) NewStream(
	ctx context.Context, desc *grpc.StreamDesc, method string, options ...grpc.CallOption,
) (grpc.ClientStream, error) {
	waiting, cancel := withTimeout(ctx, r.client.requestTimeout)
	defer cancel()
	to, err := r.client.router.await(waiting, nil)
	if err != nil {
		return nil, err
	}
	call, err := r.client.begin(ctx, to)
	if err != nil {
		return nil, err
	}
	return to.node.conn.NewStream(call.ctx, desc, method, options...)
}

// withRequestID reports whether a request has the field request_id. If that is empty, it returns a copy with an id.
func withRequestID(request any) (any, bool) {
	message, ok := request.(proto.Message)
	if !ok {
		return request, false
	}
	field := message.ProtoReflect().Descriptor().Fields().ByName("request_id")
	if field != nil && !message.ProtoReflect().Has(field) {
		message = proto.Clone(message)
		message.ProtoReflect().Set(field, protoreflect.ValueOfString(rand.Text()))
	}
	return message, field != nil
}

// call is one gRPC call to one node.
type call struct {
	ctx    context.Context // Carries the call's metadata.
	client *Client
	node   *node
	key    string
}

func (c *Client) begin(ctx context.Context, to route) (call, *Error) {
	// A server's handler may pass a context with metadata for another service.
	headers := metadata.MD{}
	var key string
	if c.key != nil {
		var err *Error
		if key, err = c.key.get(ctx); err != nil {
			return call{}, err
		}
		headers.Set("authorization", "Bearer "+key)
	}
	if id := c.router.clusterID.Load(); id != 0 {
		headers.Set(clusterIDHeader, strconv.FormatUint(id, 10))
	}
	if to.direct {
		headers.Set("quorate-routing", "direct")
	}
	return call{metadata.NewOutgoingContext(ctx, headers), c, to.node, key}, nil
}

// failed converts the error that ended the call, and steers later calls away from a failing node.
func (c call) failed(cause error) *Error {
	if c.client.ctx.Err() != nil {
		return clientClosed().withExecuted(true)
	}
	err := fromRPC(cause)
	if cause == io.EOF {
		err = connectionLost("%s ended the stream", c.node.address)
	}
	if err.Reason == ErrUnauthenticated && c.client.key != nil {
		err.retryable = c.client.key.mayBeReplaced(c.ctx, c.key)
	}
	if err.Reason == ErrClusterMismatch {
		err.retryable = true
		c.client.router.avoid(c.node)
	}
	if err.retryable && c.ctx.Err() != context.Canceled {
		c.client.logger.Debug("quorate: call failed", "address", c.node.address, "error", err)
		c.client.router.demote(c.node)
	}
	return err
}

// invoke makes one attempt of a unary call.
func (c *Client) invoke(ctx context.Context, to route, method string, in, out any, options ...grpc.CallOption) *Error {
	call, failure := c.begin(ctx, to)
	if failure != nil {
		return failure
	}
	var reached peer.Peer
	err := to.node.conn.Invoke(call.ctx, method, in, out, append([]grpc.CallOption{grpc.Peer(&reached)}, options...)...)
	if err == nil {
		return nil
	}
	failure = call.failed(err)
	switch {
	case failure.Reason != ErrConnectionLost:
		return failure
	case isMarshalError(in):
		return newError(ErrInvalidArgument, "%s", failure.Message)
	case reached.Addr == nil: // gRPC sets the peer once the call has a stream.
		return unreachable("%s: %s", to.node.address, failure.Message)
	}
	return failure
}

// isMarshalError reports whether a request can't be encoded, such as one with a string that isn't UTF-8. gRPC reports
// this with the same code as a broken stream.
func isMarshalError(request any) bool {
	message, ok := request.(proto.Message)
	if !ok {
		return true
	}
	_, err := proto.Marshal(message)
	return err != nil
}

// backoff computes the pauses between attempts. The zero value is ready for the first failure.
type backoff struct{ failures int }

func (b *backoff) after(err *Error) time.Duration {
	b.failures++
	switch err.Reason {
	case ErrNotLeader, ErrDraining, ErrUnreachable, ErrConnectionLost:
		if b.failures <= 2 {
			return 0 // Another node can probably serve the request at once.
		}
	}
	pause := min(20*time.Millisecond<<min(b.failures-1, 5), 500*time.Millisecond)
	return max(pause, err.RetryAfter) + mathrand.N(pause)
}

// sleep returns false if the context ends first.
func sleep(ctx context.Context, pause time.Duration) bool {
	select {
	case <-time.After(pause):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// signal wakes one goroutine. Several raises before it wakes count as one.
type signal chan struct{}

func newSignal() signal { return make(signal, 1) }

func (s signal) raise() {
	select {
	case s <- struct{}{}:
	default:
	}
}

// sendQueue holds the requests of a stream, so that their senders never wait for a slow node.
type sendQueue[T any] struct {
	mu       sync.Mutex
	requests []*T
	wake     signal
}

func (q *sendQueue[T]) push(request *T) {
	q.mu.Lock()
	q.requests = append(q.requests, request)
	q.mu.Unlock()
	q.wake.raise()
}

// run sends requests until the stream ends. The stream's receiver gets the error.
func (q *sendQueue[T]) run(ctx context.Context, send func(*T) error) {
	for {
		select {
		case <-q.wake:
		case <-ctx.Done():
			return
		}
		q.mu.Lock()
		requests := q.requests
		q.requests = nil
		q.mu.Unlock()
		for _, request := range requests {
			if send(request) != nil {
				return
			}
		}
	}
}
