package quorate_test

import (
	"context"
	"errors"
	"fmt"
	"iter"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"

	"golang.org/x/sync/errgroup"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// store creates the test's store. By default it has one replica.
func (f *fixture) store(options ...quorate.TopicOption) *quorate.Store {
	f.Helper()
	f.ok(f.client.EnsureStore(f.ctx, f.name, append([]quorate.TopicOption{quorate.WithReplicas(1)}, options...)...))
	return f.client.Store(f.name)
}

// firstError returns the error of an iterator's first item.
func firstError[T any](items iter.Seq2[T, error]) error {
	for _, err := range items {
		return err
	}
	return nil
}

func TestStorePutsGetsAndDeletes(t *testing.T) {
	f := setUp(t)
	s := f.store(quorate.WithPartitions(2))
	f.ok(f.client.EnsureStore(f.ctx, f.name))
	f.fails(errorOf(f.client.CreateStore(f.ctx, f.name)), quorate.ErrTopicExists)

	missing, err := s.Get(f.ctx, "a")
	f.fails(err, quorate.ErrValueNotFound)
	red := must(s.PutIf(f.ctx, "a", []byte("red"), missing.Revision))
	entry := must(s.Get(f.ctx, "a"))
	f.equal([]any{entry.Key, string(entry.Value), entry.Revision}, []any{"a", "red", red})
	f.equal(entry.UpdateTime.IsZero(), false)
	conflict := f.fails(errorOf(s.PutIf(f.ctx, "a", nil, quorate.NoVersion)), quorate.ErrVersionMismatch)
	f.equal([]any{conflict.Metadata["version"], conflict.Executed}, []any{string(red), quorate.NotExecuted})

	empty := must(s.Put(f.ctx, "a", nil))
	f.equal(len(must(s.Get(f.ctx, "a")).Value), 0)
	f.fails(s.DeleteIf(f.ctx, "a", red), quorate.ErrVersionMismatch)
	f.ok(s.DeleteIf(f.ctx, "a", empty))
	f.fails(errorOf(s.Get(f.ctx, "a")), quorate.ErrValueNotFound)
	f.ok(s.Delete(f.ctx, "a"))
	must(s.PutIf(f.ctx, "a", []byte("again"), quorate.NoVersion))
}

func TestStoreRefusesWrongInput(t *testing.T) {
	f := setUp(t)
	s := f.store(quorate.WithMaxMessageBytes(1024))
	must(s.Put(f.ctx, strings.Repeat("k", 1024), make([]byte, 1024)))
	f.fails(errorOf(s.Put(f.ctx, "a", make([]byte, 1025))), quorate.ErrMessageTooLarge)
	f.fails(errorOf(s.Put(f.ctx, strings.Repeat("k", 1025), nil)), quorate.ErrInvalidOrderingKey)
	for _, key := range []string{"", "\xff"} {
		f.fails(errorOf(s.Put(f.ctx, key, nil)), quorate.ErrInvalidArgument)
		f.fails(errorOf(s.Get(f.ctx, key)), quorate.ErrInvalidArgument)
		f.fails(s.Delete(f.ctx, key), quorate.ErrInvalidArgument)
	}
	f.fails(errorOf(s.PutIf(f.ctx, "a", nil, "seven")), quorate.ErrInvalidArgument)
	f.fails(errorOf(s.PutIf(f.ctx, "a", nil, "")), quorate.ErrInvalidSetting)
	f.fails(s.DeleteIf(f.ctx, "a", ""), quorate.ErrInvalidSetting)
	f.fails(firstError(s.List(f.ctx, "\xff")), quorate.ErrInvalidArgument)
	f.fails(firstError(s.Watch(f.ctx, "\xff")), quorate.ErrInvalidArgument)

	f.ok(f.client.EnsureTopic(f.ctx, f.name+"keyed", quorate.WithReplicas(1), quorate.Keyed()))
	f.fails(f.client.EnsureStore(f.ctx, f.name+"keyed"), quorate.ErrTopicNotKeyed)
	for suffix, reason := range map[string]quorate.Reason{
		"keyed": quorate.ErrTopicNotKeyed, "missing": quorate.ErrTopicNotFound, " ": quorate.ErrInvalidName,
	} {
		other := f.client.Store(f.name + suffix)
		f.fails(errorOf(other.Get(f.ctx, "a")), reason)
		f.fails(errorOf(other.Put(f.ctx, "a", nil)), reason)
		f.fails(firstError(other.List(f.ctx, "")), reason)
		f.fails(firstError(other.Watch(f.ctx, "")), reason)
	}
}

func TestRacingCompareAndSetLosesNoUpdate(t *testing.T) {
	const writers, increments = 6, 10
	f := setUp(t)
	s := f.store(quorate.WithReplicas(3))
	var group errgroup.Group
	for range writers {
		group.Go(func() error {
			for done := 0; done < increments; {
				entry, err := s.Get(f.ctx, "count")
				if err != nil && !errors.Is(err, quorate.ErrValueNotFound) {
					return err
				}
				count, _ := strconv.Atoi(string(entry.Value))
				if _, err = s.PutIf(f.ctx, "count", fmt.Append(nil, count+1), entry.Revision); err == nil {
					done++
				} else if !errors.Is(err, quorate.ErrVersionMismatch) {
					return err
				}
			}
			return nil
		})
	}
	f.ok(group.Wait())
	f.equal(string(must(s.Get(f.ctx, "count")).Value), fmt.Sprint(writers*increments))
}

func TestARetriedPutOrDeleteKeepsALaterValue(t *testing.T) {
	var losesResponse atomic.Bool
	var overwrite func()
	f := setUp(t, aroundCalls(func(request any, invoke func() error) error {
		err := invoke()
		if _, ok := request.(interface{ GetExpectedRevision() string }); ok && losesResponse.Swap(false) {
			overwrite()
			return status.Error(codes.Unavailable, "lost by the test")
		}
		return err
	}))
	s := f.store()
	overwrite = func() { must(s.Put(f.ctx, "a", []byte("later"))) }
	for _, change := range []func() error{
		func() error { return errorOf(s.PutIf(f.ctx, "a", []byte("first"), quorate.NoVersion)) },
		func() error { return errorOf(s.Put(f.ctx, "a", []byte("first"))) },
		func() error { return s.Delete(f.ctx, "a") },
	} {
		losesResponse.Store(true)
		f.ok(change())
		f.equal([]any{losesResponse.Load(), string(must(s.Get(f.ctx, "a")).Value)}, []any{false, "later"})
	}
}

func TestListByRevisionHasTheOldestEntriesFirst(t *testing.T) {
	const count = 1200 // More than one page.
	f := setUp(t)
	s := f.store(quorate.WithPartitions(1))
	f.publish(numbered(count, count)...)
	must(s.Put(f.ctx, "k0", nil))
	listed := 0
	for entry, err := range s.ListByRevision(f.ctx, "k") {
		f.ok(err)
		listed++
		f.equal(entry.Key, fmt.Sprint("k", listed%count))
	}
	f.equal(listed, count)
}

func TestListFetchesEveryPage(t *testing.T) {
	const count = 2500
	var pages atomic.Int64
	f := setUp(t, afterCalls(func(_ context.Context, response any) {
		if _, ok := response.(*pb.ListValuesResponse); ok {
			pages.Add(1)
		}
	}))
	s := f.store(quorate.WithPartitions(2))
	f.publish(numbered(count, count)...)
	must(s.Put(f.ctx, "other", nil))
	f.ok(s.Delete(f.ctx, "k7"))
	values := map[string]string{}
	for entry, err := range s.List(f.ctx, "k") {
		f.ok(err)
		values[entry.Key] += string(entry.Value)
	}
	f.equal([]any{len(values), values["k7"], values["k2499"], pages.Load() >= 3}, []any{count - 1, "", "2499", true})

	pages.Store(0)
	for entry, err := range s.ListKeys(f.ctx, "") {
		f.ok(err)
		f.equal([]any{entry.Key != "", len(entry.Value)}, []any{true, 0})
		break
	}
	f.equal(pages.Load(), int64(1))
}
