package quorate_test

import (
	"testing"

	quorate "example.com/quorate/sdks/go"
)

func TestChosenPartitions(t *testing.T) {
	f := setUp(t)
	f.topic(quorate.WithPartitions(3))
	publish := func(index uint32, message quorate.Message) {
		p := f.publisher(quorate.ToPartition(index))
		f.equal(must(p.Publish(f.ctx, message)).Partition, index)
		f.ok(p.Close(f.ctx))
	}
	for index, data := range []string{"a", "b", "c"} {
		publish(uint32(index), text(data))
		publish(uint32(index), quorate.Message{Data: []byte(data + "-key"), OrderingKey: "same"})
		publish(uint32(index), quorate.Message{Data: []byte(data + "-id"), DeduplicationID: "same"})
	}
	f.equal(dataOf(f.read(f.name, quorate.FromPartitions(0))), "a a-key a-id")
	f.equal(dataOf(f.read(f.name, quorate.FromPartitions(2), quorate.From(quorate.Last(1)))), "c-id")
	f.equal(len(f.read(f.name, quorate.FromPartitions(2, 0, 2))), 6)
	f.equal(len(f.read(f.name, quorate.FromPartitions())), 9)
	offsets := quorate.FromOffsets(map[uint32]uint64{0: 0, 1: 2})
	f.equal(dataOf(f.read(f.name, quorate.FromPartitions(1), offsets)), "b-id")

	f.fails(errorOf(f.client.NewPublisher(f.ctx, f.name, quorate.ToPartition(3))), quorate.ErrPartitionNotFound)
	f.fails(errorOf(f.client.NewReader(f.ctx, f.name, quorate.FromPartitions(0, 3))), quorate.ErrPartitionNotFound)

	// A reader that waits for new messages gets none of the other partitions, old or added.
	reader := must(f.client.NewReader(f.ctx, f.name, quorate.FromPartitions(1), quorate.From(quorate.Latest())))
	f.fails(errorOf(f.client.UpdateTopic(f.ctx, f.name, quorate.WithPartitions(4))), quorate.Reason("WOULD_MOVE_KEYS"))
	must(f.client.UpdateTopic(f.ctx, f.name, quorate.WithPartitions(4), quorate.ForcePartitions()))
	publish(3, text("added"))
	publish(1, text("first"))
	var got []quorate.ReceivedMessage
	for message, err := range reader.Messages(f.ctx) {
		f.ok(err)
		if got = append(got, message); len(got) == 2 {
			break
		}
		publish(1, text("second"))
	}
	f.equal(dataOf(got), "first second")
	f.equal(reader.Offsets(), map[uint32]uint64{1: 5})
}
