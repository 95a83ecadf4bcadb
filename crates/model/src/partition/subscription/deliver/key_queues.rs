//! Queues for ordering keys: while a message of a key is outstanding, the key's later messages wait.
//!
//! A queue holds a limited number of messages. On overflow it records only the position of the first message that it
//! dropped, and once it has drained, the log is reread from there. So a key that is blocked for hours uses little
//! memory, and blocks no other key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{KeyHash, KeyLimits, Lane, LanePosition, MessageMeta, Position, SessionId};
use crate::invariant::{Violation, require};

/// With more ordering keys, the queues aren't checked, so that a check of a dispatcher stays cheap.
const CHECKED_KEYS_MAX: usize = 128;

#[derive(Clone, Debug)]
pub(super) struct KeyQueues {
    limits: KeyLimits,
    queues: BTreeMap<KeyHash, KeyQueue>,
    /// Number of queued messages, over all keys.
    waiting: usize,
    /// Keys whose queue has drained and must be refilled from the log.
    needs_refill: BTreeSet<KeyHash>,
}

/// The state of a key that has outstanding or queued messages.
#[derive(Clone, Debug, Default)]
struct KeyQueue {
    /// Outstanding messages: in flight, awaiting retry, or settled but not yet committed.
    outstanding: BTreeSet<Position>,
    /// The queued messages.
    waiting: BTreeMap<Position, MessageMeta>,
    /// Per priority lane, the position from which the key's messages overflowed the queue.
    overflow_start: BTreeMap<Lane, LanePosition>,
    /// The session that got the outstanding messages, and in which dispatch round.
    batch: Option<(SessionId, u64)>,
}

impl KeyQueues {
    pub(super) fn new(limits: KeyLimits) -> Self {
        Self { limits, queues: BTreeMap::new(), waiting: 0, needs_refill: BTreeSet::new() }
    }

    /// The number of queued messages, over all keys.
    pub(super) fn waiting(&self) -> usize {
        self.waiting
    }

    /// Whether the key has no outstanding, queued or overflowed messages.
    pub(super) fn is_unknown(&self, key: KeyHash) -> bool {
        !self.queues.contains_key(&key)
    }

    /// Whether the key has no outstanding message, so that any session may get its next one.
    pub(super) fn is_free(&self, key: KeyHash) -> bool {
        self.queues.get(&key).is_none_or(|queue| queue.outstanding.is_empty())
    }

    /// The session that may get the key's next message while earlier ones are in flight: the one that got them in the
    /// same round. Once a message had to wait for credit, the later ones wait, too.
    pub(super) fn batch(&self, key: KeyHash, round: u64) -> Option<SessionId> {
        let may_go = |queue: &&KeyQueue| queue.outstanding.len() < self.limits.batch && queue.waiting.is_empty();
        let queue = self.queues.get(&key).filter(may_go)?;
        queue.batch.filter(|(_, of)| *of == round).map(|(session, _)| session)
    }

    /// Marks a message as outstanding. Without a `batch`, no other message of the key may join it.
    pub(super) fn mark_outstanding(&mut self, key: KeyHash, position: Position, batch: Option<(SessionId, u64)>) {
        let queue = self.queues.entry(key).or_default();
        queue.outstanding.insert(position);
        queue.batch = batch;
    }

    /// Marks a message as no longer outstanding.
    pub(super) fn clear_outstanding(&mut self, key: KeyHash, position: Position) {
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.outstanding.remove(&position);
        }
    }

    /// Whether this message of the key is outstanding.
    pub(super) fn is_outstanding(&self, key: KeyHash, position: Position) -> bool {
        self.queues.get(&key).is_some_and(|queue| queue.outstanding.contains(&position))
    }

    /// The key's outstanding messages.
    pub(super) fn outstanding(&self, key: KeyHash) -> Vec<Position> {
        self.queues.get(&key).map(|queue| queue.outstanding.iter().copied().collect()).unwrap_or_default()
    }

    /// Queues a message. On overflow, the queue's last message is dropped and later reread from the log.
    pub(super) fn enqueue(&mut self, key: KeyHash, position: Position, meta: MessageMeta) {
        if self.is_overflowed(key, position) {
            return;
        }
        let queue = self.queues.entry(key).or_default();
        let most = if self.waiting < self.limits.queues_total { self.limits.queue } else { 1 };
        self.waiting += usize::from(queue.waiting.insert(position, meta).is_none());
        if queue.waiting.len() > most
            && let Some((last, _)) = queue.waiting.pop_last()
        {
            self.waiting -= 1;
            queue.overflow_start.insert(last.lane, last.place);
        }
    }

    /// Removes a message from its key's queue.
    pub(super) fn remove(&mut self, key: KeyHash, position: Position) {
        if let Some(queue) = self.queues.get_mut(&key) {
            self.waiting -= usize::from(queue.waiting.remove(&position).is_some());
        }
    }

    /// Drains the key's queue. Returns nothing while the key has outstanding messages.
    pub(super) fn drain_key_queue(&mut self, key: KeyHash) -> BTreeMap<Position, MessageMeta> {
        let Some(queue) = self.queues.get_mut(&key).filter(|queue| queue.outstanding.is_empty()) else {
            return BTreeMap::new();
        };
        let next = std::mem::take(&mut queue.waiting);
        self.waiting -= next.len();
        if queue.overflow_start.is_empty() {
            debug_assert!(!self.needs_refill.contains(&key), "a key without overflow needs no refill");
            self.queues.remove(&key);
        } else {
            self.needs_refill.insert(key);
        }
        debug_assert!(self.waiting == 0 || !self.queues.is_empty(), "{} messages are in no queue", self.waiting);
        next
    }

    /// Whether no queue needs a refill from the log.
    pub(super) fn is_complete(&self) -> bool {
        self.needs_refill.is_empty()
    }

    /// Finds a key that needs a refill, and the position to reread from. Only a key and position that the predicate
    /// `may_be` accepts are returned.
    pub(super) fn wanted(&self, may_be: impl Fn(KeyHash, Position) -> bool) -> Option<(KeyHash, Position)> {
        self.needs_refill.iter().find_map(|key| {
            let starts = self.queues.get(key)?.overflow_start.iter().rev();
            let mut starts = starts.map(|(lane, place)| Position { lane: *lane, place: *place });
            Some((*key, starts.find(|from| may_be(*key, *from))?))
        })
    }

    /// The keys that need a refill starting within `part`, each with its start position.
    pub(super) fn refills_within(&self, lane: Lane, part: Range<LanePosition>) -> Vec<(KeyHash, LanePosition)> {
        let within =
            |key: &KeyHash| Some((*key, self.overflow_start(*key, lane).filter(|start| part.contains(start))?));
        self.needs_refill.iter().filter_map(within).collect()
    }

    /// Whether a message is in its key's overflow, and so will be reread from the log.
    pub(super) fn is_overflowed(&self, key: KeyHash, position: Position) -> bool {
        self.overflow_start(key, position.lane).is_some_and(|start| position.place >= start)
    }

    /// The position at which the key's overflow starts in this priority lane.
    pub(super) fn overflow_start(&self, key: KeyHash, lane: Lane) -> Option<LanePosition> {
        self.queues.get(&key)?.overflow_start.get(&lane).copied()
    }

    /// Refills a key's queue after a reread. `found` holds the key's messages, in order. `more` is the position from
    /// which the priority lane remains to be reread.
    pub(super) fn refill(
        &mut self,
        key: KeyHash,
        lane: Lane,
        found: &[(LanePosition, MessageMeta)],
        more: Option<LanePosition>,
    ) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        let (next, rest) = found.split_at(found.len().min(self.limits.queue));
        for (place, meta) in next {
            let position = Position { lane, place: *place };
            self.waiting += usize::from(queue.waiting.insert(position, *meta).is_none());
        }
        match rest.first().map(|(place, _)| *place).or(more) {
            Some(place) => queue.overflow_start.insert(lane, place),
            None => queue.overflow_start.remove(&lane),
        };
        if !next.is_empty() || queue.overflow_start.is_empty() {
            self.needs_refill.remove(&key);
        }
        if queue.outstanding.is_empty() && queue.waiting.is_empty() && queue.overflow_start.is_empty() {
            self.queues.remove(&key);
        }
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        if self.queues.len() > CHECKED_KEYS_MAX {
            return Ok(());
        }

        let waiting: usize = self.queues.values().map(|queue| queue.waiting.len()).sum();
        require("all messages that wait for their key are counted", waiting == self.waiting)?;

        let has_overflowed = |key: &KeyHash| self.queues.get(key).is_some_and(|queue| !queue.overflow_start.is_empty());
        require("only a key that has overflowed needs a refill", self.needs_refill.iter().all(has_overflowed))
    }
}
