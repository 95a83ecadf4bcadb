package quorate_test

import (
	"context"
	"fmt"
	"iter"
	"log/slog"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"

	quorate "example.com/quorate/sdks/go"
	"example.com/quorate/sdks/go/quoratetest"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// watcher takes the items of a watch one by one. The watch is blocked in between.
type watcher struct {
	*fixture
	pull func() (quorate.Change, error, bool)
}

func (f *fixture) watch(changes iter.Seq2[quorate.Change, error]) watcher {
	pull, stop := iter.Pull2(changes)
	f.Cleanup(stop)
	return watcher{f, pull}
}

func (w watcher) take() string {
	w.Helper()
	change, err, _ := w.pull()
	w.ok(err)
	return strings.TrimSpace(fmt.Sprintf("%s %s %s", change.Kind, change.Key, change.Value))
}

func (w watcher) yields(wanted ...string) {
	w.Helper()
	for _, want := range wanted {
		w.equal(w.take(), want)
	}
}

func (w watcher) endsWith(reason quorate.Reason) {
	w.Helper()
	_, err, _ := w.pull()
	w.fails(err, reason)
	_, _, hasMore := w.pull()
	w.equal(hasMore, false)
}

func TestWatchYieldsOldAndNewChanges(t *testing.T) {
	f := setUp(t)
	s := f.store()
	must(s.Put(f.ctx, "a/1", []byte("old")))
	must(s.Put(f.ctx, "b/1", []byte("other")))
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	client := cluster.Connect(t)
	all, onlyNew := f.watch(s.Watch(ctx, "a/")), f.watch(s.Watch(f.ctx, "a/", quorate.OnlyNew()))
	closed := f.watch(client.Store(f.name).Watch(f.ctx, "c/"))
	all.yields("put a/1 old", "caught up")
	onlyNew.yields("caught up")
	closed.yields("caught up")
	must(s.Put(f.ctx, "b/2", []byte("other")))
	must(s.Put(f.ctx, "a/2", []byte("new")))
	f.ok(s.Delete(f.ctx, "a/1"))
	all.yields("put a/2 new", "delete a/1")
	onlyNew.yields("put a/2 new", "delete a/1")

	cancel()
	all.endsWith(quorate.ErrCanceled)
	client.Close()
	closed.endsWith(quorate.ErrClientClosed)
	f.ok(f.client.DeleteTopic(f.ctx, f.name))
	f.store()
	onlyNew.endsWith(quorate.ErrTopicNotFound)
}

func TestWatchResumesAfterANodeIsKilled(t *testing.T) { watchThrough(t, "kill", "restart") }

func TestWatchResumesWhileANodeHangs(t *testing.T) { watchThrough(t, "pause", "resume") }

// watchThrough disrupts a leader with a watch at every node, so one watch loses its node, and the others a leader.
func watchThrough(t *testing.T, command, undo string) {
	const keys, rounds = 6, 10
	f := setUp(t, quorate.WithRequestTimeout(timeout))
	s := f.store(quorate.WithPartitions(3), quorate.WithReplicas(3))
	var watchers []watcher
	for address := range strings.SplitSeq(cluster.Servers, ",") {
		client := must(quorate.Connect(f.ctx, address, quorate.WithLeaderTimeout(timeout),
			quorate.WithLogger(slog.New(slog.DiscardHandler))))
		defer client.Close()
		w := f.watch(client.Store(f.name).Watch(f.ctx, "", quorate.OnlyNew()))
		w.yields("caught up")
		watchers = append(watchers, w)
	}
	for round := range rounds {
		if round == rounds/2 {
			f.disrupt(f.leader(), command, undo)
		}
		for key := range keys {
			must(s.Put(f.ctx, fmt.Sprint("k", key), fmt.Append(nil, round)))
		}
	}
	for _, w := range watchers {
		counts := map[string]int{}
		for range keys * rounds {
			change, err, _ := w.pull()
			f.ok(err)
			f.equal(fmt.Sprintf("%s %s", change.Kind, change.Value), fmt.Sprint("put ", counts[change.Key]))
			counts[change.Key]++
		}
	}
	f.ok(s.Delete(f.ctx, "k0"))
	for _, w := range watchers {
		w.yields("delete k0")
	}
}

func TestWatchResetsAfterFallingBehindCompaction(t *testing.T) {
	calls := make(chan context.Context, 1000)
	f := setUp(t, quorate.WithIdleTimeout(50*time.Millisecond), quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, open grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		if method == pb.KeyValueService_WatchValues_FullMethodName {
			calls <- ctx
		}
		return open(ctx, desc, conn, method, options...)
	})))
	s := f.store(quorate.WithCompaction(quorate.Compaction{TombstoneRetention: time.Millisecond}))
	must(s.Put(f.ctx, "kept", []byte("1")))
	must(s.Put(f.ctx, "gone", []byte("2")))
	w := f.watch(s.Watch(f.ctx, "", quorate.OnlyNew()))
	w.yields("caught up")
	next(f, next(f, calls).Done()) // The client closes the call of a blocked loop.

	f.ok(s.Delete(f.ctx, "gone"))
	must(s.Put(f.ctx, "new", []byte("3")))
	f.eventually("the tombstone is removed", func() bool {
		f.compact()
		return len(f.read(f.name)) == 2
	})
	w.yields("reset", "put kept 1", "put new 3", "caught up")
}

func TestAReaderContinuesBeforeARemovedTombstoneOnlyIfItBeganAfterTheRemoval(t *testing.T) {
	f := setUp(t)
	s := f.store(quorate.WithCompaction(quorate.Compaction{TombstoneRetention: time.Millisecond}))
	must(s.Put(f.ctx, "kept", []byte("1")))
	must(s.Put(f.ctx, "gone", []byte("2")))
	f.ok(s.Delete(f.ctx, "gone"))
	must(s.Put(f.ctx, "last", []byte("3")))
	f.eventually("the tombstone is removed", func() bool {
		f.compact()
		return len(f.read(f.name)) == 2
	})
	nextKey := func(reader *quorate.Reader) (string, error) {
		for message, err := range reader.Messages(f.ctx) {
			return message.OrderingKey, err
		}
		return "", nil
	}

	fresh := must(f.client.NewReader(f.ctx, f.name))
	f.equal(must(nextKey(fresh)), "kept")
	resumed := must(f.client.NewReader(f.ctx, f.name, quorate.ResumeFrom(fresh.Offsets())))
	f.fails(errorOf(nextKey(resumed)), quorate.ErrCompactedPast)
	f.equal(must(nextKey(fresh)), "last") // Each iteration makes a new call.
}

func TestWatchResetsAfterAnOffsetOutOfRange(t *testing.T) {
	var refusals atomic.Int64
	f := setUp(t, afterResponses(func(response any) error {
		if _, ok := response.(*pb.WatchValuesResponse); ok && refusals.Add(-1) >= 0 {
			return refusal(codes.OutOfRange, quorate.ErrOffsetOutOfRange)
		}
		return nil
	}))
	s := f.store()
	w := f.watch(s.Watch(f.ctx, ""))
	w.yields("caught up")
	refusals.Store(3) // Only the first one meets a watch with a token.
	must(s.Put(f.ctx, "a", []byte("1")))
	w.yields("reset", "put a 1", "caught up")
}

func TestWatchFailsAfterTheLeaderTimeout(t *testing.T) {
	node := quoratetest.Start(t)
	client := node.Connect(t, quorate.WithLeaderTimeout(time.Second))
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	f := &fixture{t, ctx, client, "settings"}
	w := f.watch(f.store().Watch(ctx, ""))
	w.yields("caught up")
	must(node.Run("dev", "kill", "all"))
	w.endsWith(quorate.ErrUnreachable)
	must(node.Run("dev", "restart", "all"))
}
