package quorate

import (
	"context"
	"io"
	"iter"
	"maps"
	"math"
	"slices"
	"strconv"
	"sync"
	"time"

	"example.com/quorate/sdks/go/internal/batch"
	pb "example.com/quorate/sdks/go/quoratev1"
)

// readerIdleTimeout is how long the program may stop iterating, or a blob's target may block, before a stream is
// closed. A node drops the whole connection of a client that doesn't read its responses.
const readerIdleTimeout = 15 * time.Second

// Reader reads a topic's log, without any state in the broker. Within a partition it skips no message, repeats none and
// keeps their order, also through failovers. A Reader isn't safe for concurrent use.
type Reader struct {
	readerSettings
	client  *Client
	topic   topicRef
	cursors map[uint32]cursor // The positions after the messages that the program has got.
	zone    *readerZone       // Nil without InZone.
}

type cursor struct {
	next Position
	end  uint64 // The offset at which to stop.
	// With Last, the start offset may lie before the oldest message that is kept.
	mayPrecedeLog bool
	floor         uint64 // Messages before this offset are skipped, once such a start has moved to the oldest message.
	// Whether the program may have messages from before next, and so needs the tombstones that delete them.
	isResumed bool
	compacted uint64 // How far the log was compacted when reading began. Earlier tombstones aren't needed.
}

func (c cursor) isFinished() bool {
	return c.next.kind == positionOffset && c.next.number == c.end || c.end == 0 && c.next.kind != positionOffset
}

func (c *cursor) advance(offset uint64) {
	if c.next.kind != positionOffset || offset > c.next.number {
		c.next, c.mayPrecedeLog, c.isResumed = AtOffset(min(offset, c.end)), false, true
	}
}

// extendFor moves the end up to the compacted offset if compaction has removed messages before the end. The only
// message of their keys may now lie beyond it.
func (c *cursor) extendFor(gap *pb.ReadResponse_Deleted) {
	if gap.BaseOffset < c.end {
		c.end = max(c.end, gap.CompactedOffset)
	}
}

type readerSettings struct {
	start     Position
	offsets   map[uint32]uint64
	isResumed bool
	stopAtEnd bool
	filter    string
	opener    *Opener
	chosen    []uint32 // Empty: all partitions.
	zoneName  string
	lagMax    time.Duration
}

// ReaderOption configures a [Reader].
type ReaderOption func(*readerSettings)

// From sets where reading starts in each partition. The default is [Earliest].
func From(start Position) ReaderOption { return func(s *readerSettings) { s.start = start } }

// FromOffsets sets the start of some partitions. [From] applies to the others, so with [Latest] it skips the messages
// of a partition that was added since. To continue an earlier reader, use [ResumeFrom].
func FromOffsets(offsets map[uint32]uint64) ReaderOption {
	return func(s *readerSettings) { s.offsets, s.isResumed = offsets, false }
}

// ResumeFrom continues at the [Reader.Offsets] of an earlier reader. A partition without an offset, such as one that
// was added since, starts at its oldest message, or at the time of [AtTime]. Without any offsets, [From] applies.
//
// A reader that starts at an offset fails with [ErrCompactedPast] if compaction has removed a later tombstone. Drop
// what you have read then, and read from the start.
func ResumeFrom(offsets map[uint32]uint64) ReaderOption {
	return func(s *readerSettings) { s.offsets, s.isResumed = offsets, len(offsets) > 0 }
}

// FromPartitions reads only these partitions, and ignores the [FromOffsets] of others. By default, and without
// arguments, a reader reads all partitions, including those that are added later.
func FromPartitions(indexes ...uint32) ReaderOption {
	return func(s *readerSettings) { s.chosen = slices.Compact(slices.Sorted(slices.Values(indexes))) }
}

// StopAtEnd ends reading after the messages that were stored when the reader was created. If compaction removes some of
// them first, reading continues up to the messages that replace them, except with [Matching].
func StopAtEnd() ReaderOption { return func(s *readerSettings) { s.stopAtEnd = true } }

// Matching reads only the messages that match a CEL expression, written as in [WithFilter].
func Matching(filter string) ReaderOption { return func(s *readerSettings) { s.filter = filter } }

// OpenedBy opens each message. For one that can't be opened, [Reader.Messages] yields the message without its data,
// together with the error, and continues.
func OpenedBy(opener Opener) ReaderOption { return func(s *readerSettings) { s.opener = &opener } }

// NewReader returns a reader of a topic. [Latest], [Last] and [StopAtEnd] refer to the end of the log during this call.
func (c *Client) NewReader(ctx context.Context, topic string, options ...ReaderOption) (*Reader, error) {
	r := &Reader{readerSettings: readerSettings{lagMax: replicaLagMax}, client: c, cursors: map[uint32]cursor{}}
	for _, option := range options {
		option(&r.readerSettings)
	}
	if r.isResumed && r.start.kind != positionTime {
		r.start = Earliest()
	}
	if err := checkText(ErrInvalidFilter, "the filter", r.filter, 1024); err != nil {
		return nil, err
	}
	var err error
	if r.topic, err = c.router.resolve(ctx, topic); err != nil {
		return nil, err
	}
	count, _ := c.router.describe(r.topic)
	if err := checkPartitions(topic, count, append(slices.Sorted(maps.Keys(r.offsets)), r.chosen...)...); err != nil {
		return nil, err
	}
	partitions := r.chosen
	if len(partitions) == 0 {
		partitions = allPartitions(count)
	}
	ends := make([]uint64, count)
	if r.stopAtEnd || r.zoneName != "" || r.start.kind == positionLatest || r.start.kind == positionLast {
		if err := r.findEnds(ctx, partitions, ends); err != nil {
			return nil, err
		}
	}
	for _, index := range partitions {
		at, end := cursor{next: r.start, end: math.MaxUint64, isResumed: r.start.kind == positionOffset}, ends[index]
		if offset, ok := r.offsets[index]; ok {
			at.next, at.isResumed = AtOffset(offset), true
		} else if r.start.kind == positionLatest || r.start.kind == positionLast {
			at.next, at.mayPrecedeLog = AtOffset(end-min(end, r.start.number)), r.start.kind == positionLast
		}
		if r.stopAtEnd {
			at.end = end
		}
		r.cursors[index] = at
	}
	if r.zoneName != "" {
		r.zone = newReaderZone(r, ends)
	}
	return r, nil
}

// findEnds asks for each partition's end offset once, so that it means the same before and after a failover.
func (r *Reader) findEnds(ctx context.Context, partitions []uint32, ends []uint64) *Error {
	ctx, cancel := withTimeout(ctx, r.client.requestTimeout)
	defer cancel()
	a := &assignment{client: r.client, topic: r.topic, serve: func(ctx context.Context, s *assignedStream) *Error {
		return r.read(ctx, s.route, r.endsRequest(s.partitions), func(response *pb.ReadResponse) *Error {
			if end := response.GetEnd(); end != nil && slices.Contains(s.partitions, end.Partition) {
				ends[end.Partition] = end.EndOffset
				s.finish(end.Partition)
			}
			return nil
		})
	}}
	if err := a.run(ctx, partitions); err != nil || ctx.Err() == nil {
		return err
	}
	return contextError(ctx, nil)
}

func (r *Reader) endsRequest(partitions []uint32) *pb.ReadRequest {
	request := &pb.ReadRequest{Topic: r.topic.name, Start: Latest().toWire(), StopAtEnd: true}
	for _, index := range partitions {
		request.Partitions = append(request.Partitions, &pb.PartitionPosition{Partition: index})
	}
	return request
}

// read passes the responses of one Read call to each.
func (r *Reader) read(
	ctx context.Context, to route, request *pb.ReadRequest, each func(*pb.ReadResponse) *Error,
) *Error {
	if to.local {
		request.Consistency = pb.Consistency_CONSISTENCY_LOCAL
	}
	call, failure := r.client.begin(ctx, to)
	if failure != nil {
		return failure
	}
	stream, err := pb.NewReaderServiceClient(to.node.conn).Read(call.ctx, request)
	for err == nil {
		var response *pb.ReadResponse
		if response, err = stream.Recv(); err == nil {
			if failure := each(response); failure != nil {
				return failure
			}
		}
	}
	if err == io.EOF && request.StopAtEnd {
		return unreachable("%s ended the read early", to.node.address) // Applies only to unfinished partitions.
	}
	return call.failed(err)
}

// Offsets returns the next offset of each partition for which it is known, to continue with [ResumeFrom].
func (r *Reader) Offsets() map[uint32]uint64 {
	offsets := map[uint32]uint64{}
	for index, at := range r.cursors {
		if at.next.kind == positionOffset && !at.mayPrecedeLog {
			offsets[index] = at.next.number
		}
	}
	return offsets
}

// Messages iterates over the messages, and waits for new ones unless the reader has [StopAtEnd]. An error, including
// that of an ended ctx, is the last item, except as [OpenedBy] says. Another call continues after the last message of
// the previous one.
func (r *Reader) Messages(ctx context.Context) iter.Seq2[ReceivedMessage, error] {
	return func(yield func(ReceivedMessage, error) bool) {
		fetching, cancel := context.WithCancel(ctx)
		f := &fetcher{reader: r, ctx: fetching, cursors: maps.Clone(r.cursors)}
		f.chunks = make(chan readChunk, 4)
		var unfinished []uint32
		for index, at := range r.cursors {
			if !at.isFinished() {
				unfinished = append(unfinished, index)
			}
		}
		var failure *Error
		go func() {
			defer close(f.chunks)
			addsPartitions := !r.stopAtEnd && len(r.chosen) == 0
			a := &assignment{client: r.client, topic: r.topic, serve: f.serve, addsPartitions: addsPartitions}
			if r.zone != nil {
				a.serve, a.replicaFor = f.serveInZone, f.replicaFor
			}
			failure = a.run(fetching, unfinished)
		}()
		defer cancel()
		for chunk := range f.chunks {
			for _, wire := range chunk.messages {
				message := received(wire)
				unopened := r.opener.openMessage(ctx, &message)
				if ctx.Err() != nil {
					yield(ReceivedMessage{}, contextError(ctx, nil))
					return
				}
				at := r.cursorIn(r.cursors, wire.Partition)
				at.end, at.compacted = chunk.end, chunk.compacted
				at.advance(wire.Offset + 1)
				r.cursors[wire.Partition] = at
				if !yield(message, unopened) {
					return
				}
			}
		}
		if failure != nil {
			yield(ReceivedMessage{}, failure)
		} else if ctx.Err() != nil {
			yield(ReceivedMessage{}, contextError(ctx, nil))
		}
	}
}

// cursorIn returns a partition's cursor. All messages of a partition that was added later are new.
func (r *Reader) cursorIn(cursors map[uint32]cursor, index uint32) cursor {
	if at, ok := cursors[index]; ok {
		return at
	}
	if r.start.kind == positionTime {
		return cursor{next: r.start, end: math.MaxUint64}
	}
	return cursor{end: math.MaxUint64}
}

// readChunk holds messages of one partition, and two fields of its cursor when they were fetched.
type readChunk struct {
	messages       []*pb.ReceivedMessage
	end, compacted uint64
}

// fetcher reads ahead of one iteration.
type fetcher struct {
	reader *Reader
	ctx    context.Context
	chunks chan readChunk

	mu      sync.Mutex
	cursors map[uint32]cursor // The positions after the messages that were fetched.
}

func (f *fetcher) update(index uint32, change func(*cursor)) cursor {
	f.mu.Lock()
	defer f.mu.Unlock()
	at := f.reader.cursorIn(f.cursors, index)
	change(&at)
	f.cursors[index] = at
	return at
}

func (f *fetcher) replicaFor(index uint32) *node {
	return f.reader.zone.pick(index, f.update(index, func(*cursor) {}).next)
}

// serveInZone returns no error of a replica, because the leader decides whether that is final.
func (f *fetcher) serveInZone(ctx context.Context, s *assignedStream) *Error {
	err := f.serve(ctx, s)
	hasMovedStart := err.Reason == ErrOffsetOutOfRange && err.retryable
	if !s.route.local || ctx.Err() != nil || hasMovedStart {
		return err
	}
	for _, index := range s.partitions {
		if err.Metadata["partition"] == strconv.Itoa(int(index)) {
			f.reader.zone.avoid(s.route.node, index)
			return nil
		}
	}
	f.reader.zone.avoid(s.route.node, s.partitions...)
	return nil
}

func (f *fetcher) serve(ctx context.Context, s *assignedStream) *Error {
	r := f.reader
	request := &pb.ReadRequest{Topic: r.topic.name, StopAtEnd: r.stopAtEnd, Filter: r.filter}
	request.CompactedOffsets = map[uint32]uint64{}
	for _, index := range s.partitions {
		at := f.update(index, func(*cursor) {})
		request.Partitions = append(request.Partitions, &pb.PartitionPosition{Partition: index, Start: at.next.toWire()})
		if at.isResumed {
			request.CompactedOffsets[index] = at.compacted
		}
	}
	err := r.read(ctx, s.route, request, func(response *pb.ReadResponse) *Error { return f.accept(s, response) })
	if err.Reason != ErrOffsetOutOfRange {
		return err
	}
	// A start that Last has put before the log moves to the oldest message.
	for _, index := range s.partitions {
		if named, ok := err.Metadata["partition"]; !ok || named == strconv.Itoa(int(index)) {
			f.update(index, func(at *cursor) {
				if at.mayPrecedeLog {
					at.next, at.mayPrecedeLog, at.floor = Earliest(), false, at.next.number
					err.retryable = true
				}
			})
		}
	}
	return err
}

func (f *fetcher) accept(s *assignedStream, response *pb.ReadResponse) *Error {
	var index uint32
	var next uint64
	switch content := response.Content.(type) {
	case *pb.ReadResponse_Messages_:
		messages := content.Messages.GetMessages()
		if len(messages) == 0 {
			return nil
		}
		last, topic := messages[len(messages)-1], f.reader.topic
		if last.MessageId != batch.MessageID(topic.id, last.Partition, last.Offset) {
			return topicDeleted(topic) // The node reads a new topic of the same name.
		}
		index, next = last.Partition, last.Offset+1
		at := f.update(index, func(*cursor) {})
		isUnwanted := func(m *pb.ReceivedMessage) bool { return m.Offset < at.floor || m.Offset >= at.end }
		if !f.emit(s, readChunk{slices.DeleteFunc(messages, isUnwanted), at.end, at.compacted}) {
			return contextError(f.ctx, nil)
		}
	case *pb.ReadResponse_Started_:
		for index, offset := range content.Started.CompactedOffsets {
			f.update(index, func(at *cursor) { at.compacted = offset })
		}
		return nil
	case *pb.ReadResponse_Deleted_:
		f.update(content.Deleted.Partition, func(at *cursor) { at.extendFor(content.Deleted) })
		return nil
	case *pb.ReadResponse_LookedThrough_:
		index, next = content.LookedThrough.Partition, content.LookedThrough.NextOffset
	case *pb.ReadResponse_End:
		index, next = content.End.Partition, content.End.EndOffset
		if s.route.local && next < f.update(index, func(*cursor) {}).end {
			return newError(ErrNoReplica, "the replica ends before the leader").with("partition", strconv.Itoa(int(index)))
		}
	default:
		return nil
	}
	if f.update(index, func(at *cursor) { at.advance(next) }).isFinished() {
		s.finish(index)
	}
	return nil
}

// emit waits until the program wants the messages. It returns false if the iteration has ended.
func (f *fetcher) emit(s *assignedStream, chunk readChunk) bool {
	idle := time.AfterFunc(f.reader.client.idleTimeout, s.cancel)
	defer idle.Stop()
	select {
	case f.chunks <- chunk:
		return true
	case <-f.ctx.Done():
		return false
	}
}
