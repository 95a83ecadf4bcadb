package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"sync"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

type startCall = func(method string) (grpc.ClientStream, error)

// onBatches lets a test open the BatchValues calls, with any method's name.
func onBatches(open func(startCall) (grpc.ClientStream, error)) quorate.Option {
	return quorate.WithDialOptions(grpc.WithStreamInterceptor(func(
		ctx context.Context, desc *grpc.StreamDesc, conn *grpc.ClientConn, method string, streamer grpc.Streamer,
		options ...grpc.CallOption,
	) (grpc.ClientStream, error) {
		start := func(method string) (grpc.ClientStream, error) { return streamer(ctx, desc, conn, method, options...) }
		if method != pb.KeyValueService_BatchValues_FullMethodName {
			return start(method)
		}
		return open(start)
	}))
}

// lostResults is a batch whose connection breaks after the node has executed it.
type lostResults struct{ grpc.ClientStream }

func (s lostResults) RecvMsg(response any) error {
	for s.ClientStream.RecvMsg(response) == nil {
	}
	return status.Error(codes.Unavailable, "the connection broke")
}

// useOwnKey checks that each kind of operation gets its own outcome.
func useOwnKey(ctx context.Context, s *quorate.Store, key string) error {
	revision, err := s.PutIf(ctx, key, []byte(key), quorate.NoVersion)
	if err != nil {
		return err
	}
	if entry, err := s.Get(ctx, key); err != nil || string(entry.Value) != key || entry.Revision != revision {
		return fmt.Errorf("got %v for %s: %v", entry, key, err)
	}
	if _, err := s.PutIf(ctx, key, nil, quorate.NoVersion); !errors.Is(err, quorate.ErrVersionMismatch) {
		return fmt.Errorf("the second put of %s gave %v", key, err)
	}
	if _, err := s.Get(ctx, key+"\xff"); !errors.Is(err, quorate.ErrInvalidArgument) {
		return fmt.Errorf("a key that isn't UTF-8 gave %v", err)
	}
	return s.DeleteIf(ctx, key, revision)
}

func TestConcurrentOperationsOfAStoreShareCallsButNotOutcomes(t *testing.T) {
	for _, fate := range []string{"answered", "unknown to the node", "lost"} {
		t.Run(fate, func(t *testing.T) {
			var batches atomic.Int64
			f := setUp(t, onBatches(func(start startCall) (grpc.ClientStream, error) {
				batches.Add(1)
				if fate == "unknown to the node" {
					return start("/quorate.v1.KeyValueService/Unknown")
				}
				stream, err := start(pb.KeyValueService_BatchValues_FullMethodName)
				if fate == "lost" && err == nil {
					stream = lostResults{stream}
				}
				return stream, err
			}))
			s := f.store()
			f.ok(useOwnKey(f.ctx, s, "alone"))
			f.equal(batches.Load(), int64(0))
			f.eventually("operations share calls", func() bool {
				var all errgroup.Group
				for i := range 120 {
					all.Go(func() error { return useOwnKey(f.ctx, s, fmt.Sprint(i)) })
				}
				f.ok(all.Wait())
				return batches.Load() > 0
			})
		})
	}
}

func TestCancelingAnOperationLeavesTheOthersOfItsBatch(t *testing.T) {
	held, release := make(chan struct{}), make(chan struct{})
	hold := sync.OnceFunc(func() {
		close(held)
		<-release
	})
	f := setUp(t, onBatches(func(start startCall) (grpc.ClientStream, error) {
		hold()
		return start(pb.KeyValueService_BatchValues_FullMethodName)
	}))
	s := f.store()
	must(s.Put(f.ctx, "key", nil))
	impatient, cancel := context.WithCancel(f.ctx)
	var canceled, patient errgroup.Group
	getUntil := func(ctx context.Context) error {
		for {
			select {
			case <-release:
				return nil
			default:
				if _, err := s.Get(ctx, "key"); err != nil {
					return err
				}
			}
		}
	}
	for range 16 {
		canceled.Go(func() error { return getUntil(impatient) })
		patient.Go(func() error { return getUntil(f.ctx) })
	}
	<-held
	cancel()
	f.fails(canceled.Wait(), quorate.ErrCanceled)
	close(release)
	f.ok(patient.Wait())
}
