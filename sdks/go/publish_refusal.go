package quorate

import (
	"slices"
	"strconv"
	"strings"
)

// removeRefused handles a refusal of the first batch that some of its messages have caused, unless an earlier
// attempt may be stored. It leaves such messages out, and returns true if others remain to be sent again.
//
// The refused messages get their outcomes with the rest of the batch, because Flush relies on the order of outcomes.
func (q *partitionQueue) removeRefused(err *Error) bool {
	first := q.window[0]
	if first.mayBeStored {
		return false
	}
	sent := slices.DeleteFunc(slices.Clone(first.messages), func(m *queuedMessage) bool { return m.refusal != nil })
	isRefused := refusedPositions(err, sent)
	if len(isRefused) == 0 {
		return false
	}
	var refused []*queuedMessage
	var failedKeys pausedKeys
	hasOthers := false
	for position, m := range sent {
		switch {
		case isRefused[position]:
			m.refusal, refused = err, append(refused, m)
			if q.publisher.stopsItsKey(m) {
				failedKeys.add(m.OrderingKey)
			}
		case failedKeys.has(m.OrderingKey):
			m.refusal = q.publisher.keyPaused(m.OrderingKey)
		default:
			hasOthers = true
		}
	}
	if !hasOthers {
		return false
	}
	// The first batch isn't paused: its remaining messages precede the refused ones of their keys.
	q.window = q.window[1:]
	q.pauseKeys(refused)
	q.window = slices.Insert(q.window, 0, first)
	q.nextEpoch()
	return true
}

// refusedPositions returns the messages that have caused an error: by a violation of the topic's schema, or by a delay
// beyond its retention.
func refusedPositions(err *Error, sent []*queuedMessage) map[int]bool {
	if err.Reason == ErrSchemaViolation {
		return parsePositions(err.Metadata["positions"], len(sent))
	}
	latestMs, invalid := strconv.ParseUint(err.Metadata["latest_ms"], 10, 64)
	if err.Reason != ErrInvalidArgument || err.Metadata["field"] != "deliver_at" || invalid != nil {
		return nil
	}
	positions := map[int]bool{}
	for position, m := range sent {
		if milliseconds(m.DeliverAt) > latestMs {
			positions[position] = true
		}
	}
	return positions
}

// parsePositions parses a list such as "0-2,7". It returns nil if that is malformed, or doesn't fit count messages.
func parsePositions(text string, count int) map[int]bool {
	positions := map[int]bool{}
	for part := range strings.SplitSeq(text, ",") {
		from, to, isRange := strings.Cut(part, "-")
		if !isRange {
			to = from
		}
		first, firstErr := strconv.ParseUint(from, 10, 64)
		last, lastErr := strconv.ParseUint(to, 10, 64)
		if firstErr != nil || lastErr != nil || first > last || last >= uint64(count) {
			return nil
		}
		for position := first; position <= last; position++ {
			positions[int(position)] = true
		}
	}
	return positions
}

// countWithDistinctKeys counts the messages before the first one that repeats an ordering key. A Publish call could
// refuse a key's first message and store its second, which would leave a gap.
func countWithDistinctKeys(messages []*queuedMessage) int {
	seen := map[string]bool{}
	for i, m := range messages {
		if m.OrderingKey != "" && seen[m.OrderingKey] {
			return i
		}
		seen[m.OrderingKey] = true
	}
	return len(messages)
}
