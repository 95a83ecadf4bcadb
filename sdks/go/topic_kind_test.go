package quorate_test

import (
	"strings"
	"testing"

	quorate "example.com/quorate/sdks/go"
)

func TestEnsureTopicWarnsOfAnotherKindOfTopic(t *testing.T) {
	var log logRecorder
	f := setUp(t, log.option())
	warnings := func() int { return strings.Count(log.String(), "is of another kind") }

	f.topic()
	f.topic(quorate.WithQueue(false), quorate.WithoutCompaction(), quorate.WithPartitions(2))
	f.equal(warnings(), 0)

	f.topic(quorate.WithQueue(true))
	f.topic(quorate.WithCompaction(quorate.Compaction{}))
	f.equal(warnings(), 2)
	log.await(f, "isn't a queue")
	log.await(f, "isn't compacted")
}
