package quorate_test

import (
	"context"
	"errors"
	"strings"
	"testing"
	"time"

	quorate "example.com/quorate/sdks/go"
	pb "example.com/quorate/sdks/go/quoratev1"
)

func TestReaderPositions(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.equal(len(f.read(f.name)), 0)
	f.publish(numbered(5, 2)...)
	from := func(start quorate.Position) string { return dataOf(f.read(f.name, quorate.From(start))) }
	f.equal(from(quorate.Earliest()), "0 1 2 3 4")
	f.equal(from(quorate.Latest()), "")
	f.equal(from(quorate.AtOffset(3)), "3 4")
	f.equal(from(quorate.Last(2)), "3 4")
	f.equal(from(quorate.Last(9)), "0 1 2 3 4")
	f.equal(from(quorate.AtTime(time.Now().Add(-time.Hour))), "0 1 2 3 4")
	f.equal(from(quorate.AtTime(time.Now().Add(time.Hour))), "")
	f.equal(dataOf(f.read(f.name, quorate.Matching(`ordering_key == "k1"`))), "1 3")

	firstError := func(option quorate.ReaderOption) error {
		for _, err := range must(f.client.NewReader(f.ctx, f.name, option)).Messages(f.ctx) {
			return err
		}
		return nil
	}
	f.fails(firstError(quorate.From(quorate.AtOffset(6))), quorate.ErrOffsetOutOfRange)
	f.fails(firstError(quorate.Matching("((")), quorate.ErrInvalidFilter)

	purge := &pb.PurgeMessagesRequest{Topic: f.name, Before: &pb.Position{Position: &pb.Position_Offset{Offset: 3}}}
	must(pb.NewMessageServiceClient(f.client.Conn()).PurgeMessages(f.ctx, purge))
	f.equal(from(quorate.Last(4)), "3 4")
}

func TestReaderResumesAfterTheLastMessageThatItReturned(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3))
	f.publish(numbered(30, 9)...)
	reader, seen := must(f.client.NewReader(f.ctx, f.name)), map[string]int{}
	for _, limit := range []int{7, 15} {
		for message, err := range reader.Messages(f.ctx) {
			f.ok(err)
			if seen[message.ID]++; len(seen) == limit {
				break
			}
		}
	}
	for _, message := range f.read(f.name, quorate.FromOffsets(reader.Offsets())) {
		seen[message.ID]++
	}
	f.equal(len(seen), 30)
	for _, count := range seen {
		f.equal(count, 1)
	}
}

func TestReaderFromLatestGetsWhatFollowsItsCreation(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.publish(text("old"))
	reader := must(f.client.NewReader(f.ctx, f.name, quorate.From(quorate.Latest())))
	f.publish(text("new"))
	ctx, cancel := context.WithCancel(f.ctx)
	defer cancel()
	var got []any
	for message, err := range reader.Messages(ctx) {
		got = append(got, string(message.Data), errors.Is(err, context.Canceled))
		cancel()
	}
	f.equal(got, []any{"new", false, "", true})
}

func TestReaderFollowsAddedPartitionsAndEndsWithItsTopic(t *testing.T) {
	f := setUp(t)
	f.topic()
	reader := must(f.client.NewReader(f.ctx, f.name, quorate.From(quorate.Latest())))
	must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithPartitions(3)))
	f.publish(numbered(20, 20)...)
	count := 0
	for _, err := range reader.Messages(f.ctx) {
		if count++; count > 20 {
			f.fails(err, quorate.ErrTopicNotFound)
			continue
		}
		if f.ok(err); count == 20 {
			f.ok(f.client.DeleteTopic(f.ctx, f.name))
		}
	}
	f.equal(count, 21)
}

func TestLastStartsAtTheOldestMessageThatRetentionKept(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithRetention(0, 4096))
	p := f.publisher()
	f.eventually("retention has removed messages", func() bool {
		must(p.Publish(f.ctx, text(strings.Repeat("a", 400))))
		return must(f.client.Topic(f.ctx, f.name)).PartitionStatus[0].LogStartOffset > 0
	})
	newest := must(p.Publish(f.ctx, text("newest")))
	// Retention may overtake a read.
	f.eventually("a read succeeds", func() bool {
		var last string
		reader := must(f.client.NewReader(f.ctx, f.name, quorate.From(quorate.Last(1<<40)), quorate.StopAtEnd()))
		for message := range reader.Messages(f.ctx) {
			last = message.ID
		}
		return last == newest.ID
	})
}

func TestAResumedReaderMissesNoAddedPartition(t *testing.T) {
	f := setUp(t)
	f.topic()
	f.publish(text("old"))
	latest := quorate.From(quorate.Latest())
	offsets := must(f.client.NewReader(f.ctx, f.name, latest, quorate.ResumeFrom(nil))).Offsets()
	must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithPartitions(2)))
	must(f.publisher(quorate.ToPartition(1)).Publish(f.ctx, text("new")))
	f.equal(dataOf(f.read(f.name, latest, quorate.ResumeFrom(offsets))), "new")
	f.equal(dataOf(f.read(f.name, latest, quorate.FromOffsets(offsets))), "")
}
