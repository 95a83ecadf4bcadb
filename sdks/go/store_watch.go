package quorate

import (
	"cmp"
	"context"
	"iter"
	"time"

	pb "example.com/quorate/sdks/go/quoratev1"
)

// topicNameBytesMax is the broker's limit.
const topicNameBytesMax = 249

// ChangeKind is the kind of a [Change]. Later versions may add kinds.
type ChangeKind string

const (
	// ChangePut means that a key got a value.
	ChangePut ChangeKind = "put"
	// ChangeDelete means that a key lost its value.
	ChangeDelete ChangeKind = "delete"
	// ChangeCaughtUp follows all changes that were acknowledged before the watch began, or before the last reset.
	ChangeCaughtUp ChangeKind = "caught up"
	// ChangeReset means that the watch fell behind compaction, and may have missed a deletion, or that the store
	// was restored. Drop what it has delivered: the whole store follows again, and then another [ChangeCaughtUp].
	ChangeReset ChangeKind = "reset"
)

// Change is an item of [Store.Watch]. Only a put and a delete have an entry.
type Change struct {
	Kind ChangeKind
	Entry
}

type watchSettings struct{ onlyNew bool }

// WatchOption configures [Store.Watch].
type WatchOption func(*watchSettings)

// OnlyNew makes a watch begin with [ChangeCaughtUp]. A [ChangeReset] is still followed by the whole store.
func OnlyNew() WatchOption { return func(s *watchSettings) { s.onlyNew = true } }

// Watch iterates over the changes of the keys that begin with prefix: first those that compaction has left, then
// [ChangeCaughtUp], then every new one. The changes of one key are in order, and a failover repeats none. Only a
// compaction skips changes: those that a later one has replaced. Each iteration is a new watch, which begins with the
// loop.
//
// An error is the last item: that of an ended ctx, one that isn't retryable, or any that lasts for the time of
// [WithLeaderTimeout].
func (s *Store) Watch(ctx context.Context, prefix string, options ...WatchOption) iter.Seq2[Change, error] {
	return func(yield func(Change, error) bool) {
		w := &watch{store: s, prefix: prefix, yield: yield}
		for _, option := range options {
			option(&w.watchSettings)
		}
		if err := w.run(ctx); err != nil {
			yield(Change{}, err.withExecuted(false))
		}
	}
}

// watch is one iteration of [Store.Watch].
type watch struct {
	watchSettings
	store  *Store
	prefix string
	yield  func(Change, error) bool

	resumeToken  string // Resumes after the changes that the program has got.
	isCaughtUp   bool
	isStopped    bool // The program has left its loop.
	pauses       backoff
	failingSince time.Time // Zero unless the calls have been failing without progress.
	outage       outageLog
}

// run makes one call after another. It returns nil if the program has left its loop.
func (w *watch) run(ctx context.Context) *Error {
	// gRPC reports a request that it can't encode like a broken stream, which would be retried.
	if err := cmp.Or(
		checkText(ErrInvalidName, "the store's name", w.store.name, topicNameBytesMax),
		checkText(ErrInvalidArgument, "the prefix", w.prefix, keyBytesMax),
	); err != nil {
		return err
	}
	for c := w.store.client; ; {
		err := w.follow(ctx)
		switch {
		case w.isStopped:
			return nil
		case ctx.Err() != nil:
			return contextError(ctx, nil)
		case c.ctx.Err() != nil:
			return clientClosed()
		case err == nil:
			continue
		}
		isBehind := err.Reason == ErrCompactedPast || err.Reason == ErrOffsetOutOfRange
		if w.failingSince.IsZero() {
			w.failingSince = time.Now()
		}
		switch {
		case isBehind && w.resumeToken != "":
			w.resumeToken = ""
			w.onlyNew, w.isCaughtUp, w.failingSince = false, false, time.Time{}
			if !w.yield(Change{Kind: ChangeReset}, nil) {
				return nil
			}
		case !err.retryable && !isBehind, time.Since(w.failingSince) > c.leaderTimeout:
			return err
		default:
			w.outage.warn(c, w.failingSince, err, "store", w.store.name)
		}
		if !sleep(ctx, w.pauses.after(err)) {
			return contextError(ctx, err)
		}
	}
}

// follow delivers the responses of one WatchValues call. It returns nil if it has closed the call itself.
func (w *watch) follow(ctx context.Context) *Error {
	c := w.store.client
	to, isConnected := c.router.pick(nil)
	if !isConnected {
		return c.router.noConnection()
	}
	calling, cancel := c.router.whileAnswering(ctx, to.node)
	defer cancel()
	call, failure := c.begin(calling, route{node: to.node})
	if failure != nil {
		return failure
	}
	stream, err := pb.NewKeyValueServiceClient(to.node.conn).WatchValues(call.ctx, &pb.WatchValuesRequest{
		Store: w.store.name, Prefix: w.prefix, OnlyNew: w.onlyNew, ResumeToken: w.resumeToken,
	})
	if err != nil {
		return call.failed(err)
	}
	for isFirst := true; ; isFirst = false {
		response, err := stream.Recv()
		if err != nil {
			return call.failed(err)
		}
		if !isFirst { // The first response has only a token, so it is no progress.
			w.pauses, w.failingSince = backoff{}, time.Time{}
		}
		idle := time.AfterFunc(c.idleTimeout, cancel)
		wantsMore := w.deliver(ctx, response)
		if wasIdle := !idle.Stop(); wasIdle || !wantsMore {
			return nil
		}
	}
}

// deliver yields a response's changes. It returns false if the program has left its loop, or ctx has ended.
func (w *watch) deliver(ctx context.Context, response *pb.WatchValuesResponse) bool {
	emit := func(change Change) bool {
		if ctx.Err() != nil {
			return false
		}
		w.isStopped = !w.yield(change, nil)
		return !w.isStopped
	}
	for _, wire := range response.Changes {
		change := Change{ChangePut, entryOf(wire)}
		if wire.Deleted {
			change.Kind = ChangeDelete
		}
		if !emit(change) {
			return false
		}
	}
	w.resumeToken = response.ResumeToken
	if response.CaughtUp && !w.isCaughtUp {
		w.isCaughtUp = true
		return emit(Change{Kind: ChangeCaughtUp})
	}
	return true
}
