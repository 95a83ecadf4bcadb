package quorate

import (
	"cmp"
	"context"
	"io"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"

	pb "example.com/quorate/sdks/go/quoratev1"
)

const (
	replyBytesMax      = 1 << 20
	replyErrorBytesMax = 1024
	// cancelGrace is how long a handler may outlive its context without a warning.
	cancelGrace = time.Second
)

// Payload is a request or a reply: at most 1 MiB, including the attributes.
type Payload struct {
	Data       []byte
	Attributes map[string]string
}

// RequestHandler answers a request. Its context ends with the sender's timeout. After an error or a panic, the sender
// gets [ErrRequestFailed] with the error's text.
type RequestHandler func(ctx context.Context, request Payload) (Payload, error)

// Request sends a request to one of the programs that [Client.Serve] this name, and returns the reply. Nothing is
// stored, and the request is executed at most once. It waits until the deadline of ctx, at most 30 s; by default 5 s.
func (c *Client) Request(ctx context.Context, name string, request Payload) (Payload, error) {
	return c.request(ctx, name, request, false)
}

// RequestWithRetry is [Client.Request] with one more try, at another replier, after [ErrRequestFailed] or
// [ErrReplierLost]. So the request may be executed twice. Both tries share the timeout.
func (c *Client) RequestWithRetry(ctx context.Context, name string, request Payload) (Payload, error) {
	return c.request(ctx, name, request, true)
}

func (c *Client) request(ctx context.Context, name string, request Payload, retries bool) (_ Payload, err error) {
	ctx, endSpan := c.startSend(ctx, name)
	defer func() { endSpan(err) }()
	ctx, cancel := withTimeout(ctx, attemptTimeout)
	defer cancel()
	wire := &pb.SendRequestRequest{
		Name: name, Data: request.Data, Attributes: c.traced(ctx, request.Attributes), RetryElsewhere: retries,
	}
	reply, err := pb.NewRequestServiceClient(c.Conn()).SendRequest(ctx, wire)
	return Payload{reply.GetData(), reply.GetAttributes()}, err
}

// Gathered is the result of [Client.Gather].
type Gathered struct {
	Replies    []Payload // In order of arrival; at most 3 MiB.
	Errors     []string  // One for each replier that failed or was lost.
	Unanswered int       // The repliers that hadn't answered yet.
}

// Gather sends a request to every program that serves a name. It returns when all have answered, or after wait, which
// is at most 30 s.
func (c *Client) Gather(ctx context.Context, name string, request Payload, wait time.Duration) (_ Gathered, err error) {
	ctx, endSpan := c.startSend(ctx, name)
	defer func() { endSpan(err) }()
	ctx, cancel := withTimeout(ctx, wait+attemptTimeout)
	defer cancel()
	response, err := pb.NewRequestServiceClient(c.Conn()).GatherReplies(ctx, &pb.GatherRepliesRequest{
		Name: name, Data: request.Data, Attributes: c.traced(ctx, request.Attributes), Wait: durationpb.New(wait),
	})
	gathered := Gathered{Errors: response.GetErrors(), Unanswered: int(response.GetUnanswered())}
	for _, reply := range response.GetReplies() {
		gathered.Replies = append(gathered.Replies, Payload{reply.Data, reply.Attributes})
	}
	return gathered, err
}

// Serve answers the requests of a name until ctx ends. It then answers those that have arrived, and returns nil. When
// its connection breaks, it continues at another node. It waits out outages.
func (c *Client) Serve(ctx context.Context, name string, handler RequestHandler, options ...HandlerOption) error {
	settings, err := handlerSettingsWith(options)
	if err == nil {
		err = checkText(ErrInvalidName, "the name", name, 249)
	}
	if settings.opener != nil {
		err = newError(ErrInvalidSetting, "Serve doesn't take WithOpener; call Opener.Open in the handler")
	}
	if err != nil {
		return err
	}
	lifetime, cancel := context.WithCancel(context.WithoutCancel(ctx))
	defer cancel()
	defer context.AfterFunc(ctx, func() { time.AfterFunc(settings.shutdownTimeout, cancel) })()
	r := &replier{handlerSettings: settings, client: c, name: name, handler: handler, ctx: lifetime}
	r.slots = make(chan struct{}, settings.concurrency)
	if err := r.run(ctx); ctx.Err() == nil {
		return err
	}
	for range settings.concurrency { // Handlers can outlive their stream.
		select {
		case r.slots <- struct{}{}:
		case <-lifetime.Done():
			return shutdownTimedOut(settings.shutdownTimeout)
		}
	}
	return nil
}

type replier struct {
	handlerSettings
	client       *Client
	name         string
	handler      RequestHandler
	ctx          context.Context // Ends after the shutdown.
	slots        chan struct{}   // Holds one item per running handler.
	pauses       backoff
	wasReady     bool
	failingSince time.Time // The start, or the end of the last stream that a node had accepted.
}

// run serves at one node after another, until stop ends or an error is final.
func (r *replier) run(stop context.Context) *Error {
	var outage outageLog
	for r.failingSince = time.Now(); stop.Err() == nil; {
		mayWait, timeout := r.wasReady || r.client.waitsOutOutages(r.handlerSettings), r.client.requestTimeout
		if mayWait {
			timeout = outageQuiet
		}
		waiting, cancel := context.WithTimeout(stop, timeout)
		to, err := r.client.router.await(waiting, nil)
		cancel()
		if err == nil {
			err = r.serve(stop, to)
		} else if !mayWait {
			return err
		}
		if err == nil || !err.retryable {
			return err
		}
		outage.warn(r.client, r.failingSince, err, "replier", r.name)
		sleep(stop, r.pauses.after(err))
	}
	return nil
}

// serve answers requests at one node. When stop ends, it asks the node to end the stream after the last answer.
func (r *replier) serve(stop context.Context, to route) *Error {
	ctx, cancel := context.WithCancel(r.ctx)
	defer cancel()
	call, failure := r.client.begin(ctx, to)
	if failure != nil {
		return failure
	}
	stream, err := pb.NewRequestServiceClient(to.node.conn).Reply(call.ctx)
	if err != nil {
		return call.failed(err)
	}
	queue := &sendQueue[pb.ReplyRequest]{wake: newSignal()}
	open := &pb.ReplyRequest_Open{Name: r.name, Concurrency: uint32(r.concurrency), ConsumerName: r.client.consumerName}
	queue.push(&pb.ReplyRequest{Message: &pb.ReplyRequest_Open_{Open: open}})
	go queue.run(ctx, stream.Send)
	defer context.AfterFunc(stop, func() {
		queue.push(&pb.ReplyRequest{Message: &pb.ReplyRequest_Close_{Close: &pb.ReplyRequest_Close{}}})
	})()
	// The node sends its headers once it has registered the replier.
	if headers, _ := stream.Header(); headers != nil {
		defer func() { r.failingSince = time.Now() }()
		if !r.wasReady {
			r.wasReady = true
			r.onReady()
		}
	}
	for {
		request, err := stream.Recv()
		if err == io.EOF && stop.Err() != nil {
			return nil
		} else if err != nil {
			return call.failed(err)
		}
		r.pauses = backoff{}
		timeout := time.Duration(request.TimeoutMs) * time.Millisecond
		timeout = min(timeout, cmp.Or(r.handlerTimeout, timeout))
		handling, cancel := context.WithTimeout(r.ctx, timeout)
		select {
		case r.slots <- struct{}{}:
		case <-ctx.Done():
			cancel()
			return nil
		}
		var reply Payload
		endSpan := func(error) {}
		handle := func() (err error) {
			traced := r.client.extract(handling, request.Attributes)
			traced, endSpan = r.client.StartSpan(traced, Span{Operation: "process", Destination: r.name})
			reply, err = r.handler(traced, Payload{request.Data, request.Attributes})
			return err
		}
		overdue := time.AfterFunc(timeout+cancelGrace, func() {
			r.client.logger.Warn("quorate: a handler ignores its canceled context", "replier", r.name)
		})
		go r.client.runHandler(r.name, handle, func(err error) {
			overdue.Stop()
			endSpan(err)
			cancel()
			queue.push(&pb.ReplyRequest{Message: &pb.ReplyRequest_Answer_{Answer: answer(request.Number, reply, err)}})
			<-r.slots
		})
	}
}

// answer turns an invalid reply into an error. It would end the stream, and fail all other requests on it.
func answer(number uint64, reply Payload, err error) *pb.ReplyRequest_Answer {
	wire := &pb.ReplyRequest_Answer{Number: number, Data: reply.Data, Attributes: reply.Attributes}
	if size := proto.Size(wire); err == nil && size > replyBytesMax {
		err = newError(ErrMessageTooLarge, "the reply has %d bytes; the limit is %d", size, replyBytesMax)
	}
	if err == nil && isMarshalError(&pb.ReplyRequest_Answer{Attributes: reply.Attributes}) {
		err = newError(ErrInvalidAttribute, "the reply has an attribute that isn't UTF-8")
	}
	if err != nil {
		return &pb.ReplyRequest_Answer{Number: number, Error: errorText(err, replyErrorBytesMax)}
	}
	return wire
}
