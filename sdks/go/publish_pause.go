package quorate

// pausedKeysMax limits the keys that a publisher remembers. One more pauses all keys.
const pausedKeysMax = 10_000

// PauseKeysOnFailure pauses an ordering key once one of its messages has failed. Not only its buffered messages then
// fail with [ErrKeyPaused], but also new ones, until [Publisher.ResumeKeys]. Beyond 10,000 paused keys, all keys are
// paused. A key has only one message with a DeduplicationID in flight.
func PauseKeysOnFailure() PublisherOption { return func(s *publisherSettings) { s.pausesKeys = true } }

// ResumeKeys accepts messages with these ordering keys again. Without arguments it resumes all keys, which is the only
// way to continue once all are paused.
func (p *Publisher) ResumeKeys(keys ...string) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if len(keys) == 0 {
		p.paused = pausedKeys{}
	}
	for _, key := range keys {
		delete(p.paused.keys, key)
	}
}

type pausedKeys struct {
	keys  map[string]bool
	isAll bool
}

func (p *pausedKeys) has(key string) bool { return key != "" && (p.isAll || p.keys[key]) }

func (p *pausedKeys) add(key string) {
	switch {
	case key == "" || p.has(key):
	case p.keys == nil:
		p.keys = map[string]bool{key: true}
	case len(p.keys) < pausedKeysMax:
		p.keys[key] = true
	default:
		*p = pausedKeys{isAll: true}
	}
}

func (p *Publisher) keyPaused(key string) *Error {
	if !p.pausesKeys {
		return newError(ErrKeyPaused, "an earlier message of the ordering key %q has failed; publish both again", key)
	}
	return newError(ErrKeyPaused, "the ordering key %q is paused after a failed message; call ResumeKeys", key)
}

// stopsItsKey reports whether a message's failure affects the later ones of its key. Those that are buffered behind a
// Publish have other callers, which rely on no order.
func (p *Publisher) stopsItsKey(m *queuedMessage) bool { return p.pausesKeys || !m.isAwaited }

// pauseKeys marks the buffered messages that would follow a gap, because an earlier message of their key is about to
// fail. The window's batches, of which none may be stored, return to the queue. Marked messages fail when their turn
// comes, because Flush relies on the order of outcomes.
func (q *partitionQueue) pauseKeys(failed []*queuedMessage) {
	p := q.publisher
	if len(failed) == 0 {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	paused := &pausedKeys{}
	if p.pausesKeys {
		paused = &p.paused
	}
	for _, m := range failed {
		if p.stopsItsKey(m) {
			paused.add(m.OrderingKey)
		}
	}
	var returned []*queuedMessage
	for _, b := range q.window {
		for _, m := range b.messages {
			returned = append(returned, m)
			q.waitingBytes += m.bytes
		}
	}
	q.window, q.waiting, q.flushed = nil, append(returned, q.waiting...), q.flushed+len(returned)
	for _, m := range q.waiting {
		m.isPaused = m.isPaused || paused.has(m.OrderingKey)
	}
}
