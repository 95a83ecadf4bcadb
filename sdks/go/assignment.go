package quorate

import (
	"context"
	"slices"
	"strconv"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// streamLifeMin is the time after which an open stream counts as working, even if it has had nothing to deliver.
	streamLifeMin = 2 * time.Second
	// leaderWaitMax replaces it for a stream that ends with NO_LEADER: a node waits for a leader first.
	leaderWaitMax = 20 * time.Second
)

// assignment keeps a stream open for every partition of a reader or consumer. Partitions with the same route share one.
type assignment struct {
	client *Client
	topic  topicRef
	// serve runs a stream until it fails or ctx ends. After nil, its unfinished partitions get a new stream at once.
	serve func(ctx context.Context, s *assignedStream) *Error
	// mayMove is set with leaderMoved. It is asked before a forwarded stream is closed in favour of a direct one.
	mayMove func(s *assignedStream) bool
	// leaderMoved, if set, is called when a partition leaves a stream for its new leader. The next stream then opens
	// at once. Otherwise it opens when the old one has ended, so that no two streams serve a partition.
	leaderMoved func(s *assignedStream, index uint32)
	// replicaFor, if set, returns the node that serves a partition in place of its leader, or nil.
	replicaFor func(index uint32) *node
	// addsPartitions includes the partitions that the topic gets later.
	addsPartitions bool
	// waitsOutOutages ignores the leader timeout.
	waitsOutOutages bool

	activeStreams atomic.Int64 // The streams that serve a partition.

	mu         sync.Mutex
	wake       signal
	partitions map[uint32]*partitionState
	fatal      *Error
	outage     outageLog
}

type partitionState struct {
	stream       *assignedStream
	isFinished   bool
	pauses       backoff
	retryAt      time.Time
	failingSince time.Time
	lastError    *Error // Nil unless the partition is failing.
}

// assignedStream is one call to one node.
type assignedStream struct {
	assignment *assignment
	route      route
	partitions []uint32 // The partitions that it was opened for.
	openedAt   time.Time
	cancel     context.CancelFunc
}

// run returns nil once all partitions are finished or ctx has ended. All streams have ended when it returns.
func (a *assignment) run(ctx context.Context, partitions []uint32) *Error {
	a.wake, a.partitions = newSignal(), map[uint32]*partitionState{}
	for _, index := range partitions {
		a.partitions[index] = &partitionState{}
	}
	var streams sync.WaitGroup
	defer streams.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	for ctx.Err() == nil {
		changed := a.client.router.changed()
		a.mu.Lock()
		wakeAt, isFinished := a.assign(ctx, &streams)
		fatal := a.fatal
		a.mu.Unlock()
		if fatal != nil || isFinished {
			return fatal
		}
		select {
		case <-changed:
		case <-a.wake:
		case <-time.After(time.Until(wakeAt)):
		case <-a.client.ctx.Done():
			return clientClosed()
		case <-ctx.Done():
		}
	}
	return nil
}

// assign opens the streams that are due, and closes those with an outdated route. It returns when to call it again.
func (a *assignment) assign(ctx context.Context, streams *sync.WaitGroup) (wakeAt time.Time, isFinished bool) {
	router, now := a.client.router, time.Now()
	count, _ := router.describe(a.topic)
	if count == 0 && a.fatal == nil {
		a.fatal = topicDeleted(a.topic)
	}
	for index := range uint32(count) {
		if a.addsPartitions && a.partitions[index] == nil {
			a.partitions[index] = &partitionState{}
		}
	}
	wakeAt, isFinished = now.Add(time.Second), true
	due := map[route][]uint32{}
	serving, left := map[*assignedStream]bool{}, map[*assignedStream]bool{}
	for index, p := range a.partitions {
		if p.isFinished {
			continue
		}
		isFinished = false
		if p.stream == nil && p.lastError != nil && p.lastError.retryable {
			a.outage.warn(a.client, p.failingSince, p.lastError, "topic", a.topic.name)
		}
		best, isConnected := router.pick(&partitionRef{a.topic, index})
		if a.replicaFor != nil {
			if n := a.replicaFor(index); n != nil {
				best, isConnected = replicaRoute(n), true
			}
		}
		if s := p.stream; s != nil && best != s.route && s.giveUp(index, best) {
			left[s] = true
		}
		switch {
		case p.stream != nil:
			serving[p.stream] = true
		case p.lastError != nil && !a.waitsOutOutages && now.Sub(p.failingSince) > a.client.leaderTimeout:
			a.fatal = p.lastError
		case now.Before(p.retryAt):
			wakeAt = earlier(wakeAt, p.retryAt)
		case !isConnected:
			p.fail(router.noConnection())
		default:
			due[best] = append(due[best], index)
		}
	}
	if a.fatal != nil {
		return wakeAt, false
	}
	for s := range left {
		if !serving[s] {
			s.cancel()
		}
	}
	a.activeStreams.Store(int64(len(serving) + len(due)))
	for to, partitions := range due {
		slices.Sort(partitions)
		ctx, cancel := context.WithCancel(ctx)
		s := &assignedStream{a, to, partitions, now, cancel}
		for _, index := range partitions {
			a.partitions[index].stream = s
		}
		streams.Go(func() {
			defer cancel()
			err := a.serve(ctx, s)
			if ctx.Err() != nil {
				err = nil
			}
			s.ended(err)
		})
	}
	return wakeAt, isFinished
}

func (a *assignment) streamCount() int { return max(int(a.activeStreams.Load()), 1) }

// giveUp moves a partition towards a better route, and reports whether it has already left this stream. A former
// leader would end the stream itself, but it may hang.
func (s *assignedStream) giveUp(index uint32, best route) bool {
	a := s.assignment
	hasHungProxy := !s.route.direct && best.node != nil && s.route.node.isSilent.Load()
	switch {
	case !best.direct && !best.local && !s.route.local && !hasHungProxy:
		return false
	case a.leaderMoved == nil:
		s.cancel()
		return false
	case s.route.direct || hasHungProxy:
		a.leaderMoved(s, index)
	case a.mayMove(s):
		s.cancel()
	default:
		return false
	}
	s.release(index, nil, false)
	return true
}

func (p *partitionState) fail(err *Error) {
	if p.lastError == nil {
		p.failingSince = time.Now()
	}
	p.lastError, p.retryAt = err, time.Now().Add(p.pauses.after(err))
}

func (s *assignedStream) ended(err *Error) {
	a := s.assignment
	named := -1
	if err != nil {
		if index, parseErr := strconv.Atoi(err.Metadata["partition"]); parseErr == nil {
			named = index
		}
	}
	a.mu.Lock()
	defer a.mu.Unlock()
	for _, index := range s.partitions {
		s.release(index, err, named < 0 || named == int(index))
	}
	a.wake.raise()
}

// lose gives one partition to another stream after an error. The stream keeps its other partitions.
func (s *assignedStream) lose(index uint32, err *Error) {
	s.assignment.mu.Lock()
	defer s.assignment.mu.Unlock()
	s.release(index, err, true)
	s.assignment.wake.raise()
}

func (s *assignedStream) release(index uint32, err *Error, isCause bool) {
	a, p := s.assignment, s.assignment.partitions[index]
	if p == nil || p.stream != s {
		return
	}
	p.stream = nil
	isLeaderless := err != nil && err.Reason == ErrNoLeader
	if lived := time.Since(s.openedAt); lived >= leaderWaitMax || lived >= streamLifeMin && !isLeaderless {
		p.pauses, p.lastError = backoff{}, nil
	}
	if err == nil || p.isFinished {
		return
	}
	if isCause {
		a.client.router.learn(s.route.node, partitionRef{a.topic, index}, err)
	}
	if p.fail(err); !err.retryable && !a.client.router.isMetadataLag(a.topic, err) {
		a.fatal = err
	}
}

// finish marks a partition as needing no more streams.
func (s *assignedStream) finish(index uint32) {
	s.assignment.mu.Lock()
	defer s.assignment.mu.Unlock()
	if p := s.assignment.partitions[index]; p != nil {
		p.isFinished = true
	}
	s.assignment.wake.raise()
}

func allPartitions(count int) []uint32 {
	all := make([]uint32, count)
	for i := range all {
		all[i] = uint32(i)
	}
	return all
}
