//! Queues for ordering keys: while a message of a key is outstanding, the key's later messages wait, unless they may
//! follow it to the same session.
//!
//! Only a queue's first message is *released* to the ready queue, and the next one when that has left it. So a message
//! is queued about once, however often its key is blocked.
//!
//! A queue holds a limited number of messages. On overflow it records only the position of the first message that it
//! dropped, and once it has drained, the log is reread from there. So a key that is blocked for hours uses little
//! memory, and blocks no other key.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::ready::{Rank, Ready, ReadyQueue, position, rank};
use super::{KeyHash, KeyLimits, Lane, LanePosition, MessageMeta, Position, SessionId};
use crate::invariant::{Violation, require};

/// With more ordering keys, the queues aren't checked, so that a check of a dispatcher stays cheap.
const CHECKED_KEYS_MAX: usize = 128;

/// How long a [`Chain`] may grow. Its key must become free at times, or a new subscriber would never get it. The SDKs
/// also rely on a limit: they forget a revoked chain a minute after its start.
const CHAIN_MS_MAX: u64 = 1_000;

#[derive(Clone, Debug)]
pub(super) struct KeyQueues {
    limits: KeyLimits,
    queues: BTreeMap<KeyHash, KeyQueue>,
    /// Number of queued messages, over all keys.
    waiting: usize,
    /// Number of queued messages that wait only for a released message, and so are as good as ready.
    following: usize,
    /// Keys whose queue has drained and must be refilled from the log.
    needs_refill: BTreeSet<KeyHash>,
    /// The number of the current or the next dispatch round.
    round: u64,
}

/// The state of a key that has outstanding or queued messages.
#[derive(Clone, Debug, Default)]
struct KeyQueue {
    /// Outstanding messages: in flight, awaiting retry, or settled but not yet committed.
    outstanding: BTreeSet<Position>,
    /// The queued messages.
    waiting: BTreeMap<Rank, MessageMeta>,
    /// The message that was released last, while it is in the ready queue.
    released: Option<Position>,
    /// Per priority lane, the position from which the key's messages overflowed the queue.
    overflow_start: BTreeMap<Lane, LanePosition>,
    /// `None` if no message may follow the outstanding ones.
    chain: Option<Chain>,
}

/// Deliveries of one key to a session that handles them in order. None of them has failed.
///
/// A chain grows in the dispatch round in which it begins. It grows in later rounds only once one of its messages is
/// settled, so that a key whose handler hangs doesn't use up the session's credit.
#[derive(Clone, Copy, Debug)]
struct Chain {
    session: SessionId,
    began_ms: u64,
    /// The chain may grow in the rounds before this one.
    open_before: u64,
}

/// Where a ready message with an ordering key may go.
pub(super) enum KeyTurn {
    /// The key is free, so any session may get the message.
    Any,
    /// The message may follow the key's outstanding ones to their session.
    Follows { session: SessionId, is_same_round: bool },
    /// The message must wait in the key's queue.
    Blocked,
}

impl KeyQueue {
    fn following(&self) -> usize {
        if self.released.is_some() { self.waiting.len() } else { 0 }
    }

    fn open_chain(&self, limits: KeyLimits, round: u64) -> Option<Chain> {
        self.chain.filter(|chain| round < chain.open_before && self.outstanding.len() < limits.batch)
    }

    /// The position from which to reread each priority lane that has overflowed and has no queued message left. The
    /// highest lane comes first.
    fn refills(&self) -> impl Iterator<Item = Position> {
        let starts = self.overflow_start.iter().rev().map(|(lane, place)| Position { lane: *lane, place: *place });
        starts.filter(|start| {
            let first = rank(Position { lane: start.lane, place: LanePosition::FIRST });
            self.waiting.range(first..).next().is_none_or(|(next, _)| position(*next).lane != start.lane)
        })
    }
}

impl KeyQueues {
    pub(super) fn new(limits: KeyLimits) -> Self {
        Self { limits, queues: BTreeMap::new(), waiting: 0, following: 0, needs_refill: BTreeSet::new(), round: 0 }
    }

    /// The number of queued messages whose key is blocked.
    pub(super) fn blocked(&self) -> usize {
        self.waiting - self.following
    }

    /// The number of queued messages that wait only for a released message.
    pub(super) fn following(&self) -> usize {
        self.following
    }

    pub(super) fn end_round(&mut self) {
        self.round += 1;
    }

    /// Whether the key has no outstanding, queued or overflowed messages.
    pub(super) fn is_unknown(&self, key: KeyHash) -> bool {
        !self.queues.contains_key(&key)
    }

    /// Whether the key has no outstanding message, so that any session may get its next one.
    pub(super) fn is_free(&self, key: KeyHash) -> bool {
        self.queues.get(&key).is_none_or(|queue| queue.outstanding.is_empty())
    }

    /// Where a ready message of a key may go.
    pub(super) fn turn(&self, key: KeyHash, message: Position, now_ms: u64) -> KeyTurn {
        let Some(queue) = self.queues.get(&key) else { return KeyTurn::Any };
        if queue.waiting.first_key_value().is_some_and(|(first, _)| *first <= rank(message)) {
            return KeyTurn::Blocked;
        }
        match queue.open_chain(self.limits, self.round) {
            _ if queue.outstanding.is_empty() => KeyTurn::Any,
            Some(chain) if now_ms.abs_diff(chain.began_ms) < CHAIN_MS_MAX => {
                KeyTurn::Follows { session: chain.session, is_same_round: chain.open_before == self.round + 1 }
            }
            _ => KeyTurn::Blocked,
        }
    }

    /// Marks a delivered message as outstanding. Returns whether it is the key's only one, and so begins a chain.
    pub(super) fn delivered(&mut self, key: KeyHash, position: Position, session: SessionId, now_ms: u64) -> bool {
        let queue = self.queues.entry(key).or_default();
        let is_first = queue.outstanding.is_empty();
        if is_first {
            queue.chain = Some(Chain { session, began_ms: now_ms, open_before: self.round + 1 });
        }
        queue.outstanding.insert(position);
        is_first
    }

    /// Marks a message as outstanding, so that no other message of the key may join it.
    pub(super) fn mark_outstanding(&mut self, key: KeyHash, position: Position) {
        self.queues.entry(key).or_default().outstanding.insert(position);
        self.end_chain(key);
    }

    /// Blocks the key until it has no outstanding message.
    pub(super) fn end_chain(&mut self, key: KeyHash) {
        self.queues.entry(key).and_modify(|queue| queue.chain = None);
    }

    /// Blocks the key until another of its outstanding messages is settled.
    pub(super) fn suspend_chain(&mut self, key: KeyHash) {
        if let Some(chain) = self.queues.get_mut(&key).and_then(|queue| queue.chain.as_mut()) {
            chain.open_before = 0;
        }
    }

    /// Marks a message as no longer outstanding because its settlement is committed. Its chain may grow again.
    pub(super) fn settled(&mut self, key: KeyHash, position: Position) {
        if let Some(queue) = self.queues.get_mut(&key) {
            queue.outstanding.remove(&position);
            queue.chain.iter_mut().for_each(|chain| chain.open_before = u64::MAX);
        }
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

    /// Changes a key's queue, if it has one, and updates the counts. Removes the queue if the key has become unknown.
    fn update(&mut self, key: KeyHash, change: impl FnOnce(&mut KeyQueue, &mut BTreeSet<KeyHash>)) {
        let Some(queue) = self.queues.get_mut(&key) else { return };
        self.waiting -= queue.waiting.len();
        self.following -= queue.following();
        change(queue, &mut self.needs_refill);
        self.waiting += queue.waiting.len();
        self.following += queue.following();

        if queue.refills().next().is_none() {
            self.needs_refill.remove(&key);
        }
        if queue.outstanding.is_empty() && queue.waiting.is_empty() && queue.overflow_start.is_empty() {
            self.queues.remove(&key);
        }
    }

    /// Queues a message. On overflow, the queue's last message is dropped and later reread from the log.
    pub(super) fn enqueue(&mut self, key: KeyHash, message: Position, meta: MessageMeta) {
        let queue = self.queues.entry(key).or_default();
        if queue.overflow_start.get(&message.lane).is_some_and(|start| message.place >= *start) {
            return;
        }
        let most = if self.waiting < self.limits.queues_total { self.limits.queue } else { 1 };
        self.update(key, |queue, _| {
            queue.waiting.insert(rank(message), meta);
            if queue.waiting.len() > most
                && let Some((last, _)) = queue.waiting.pop_last()
            {
                let Position { lane, place } = position(last);
                queue.overflow_start.insert(lane, place);
            }
        });
    }

    /// Removes a message from its key's queue.
    pub(super) fn remove(&mut self, key: KeyHash, message: Position) {
        self.update(key, |queue, _| _ = queue.waiting.remove(&rank(message)));
    }

    /// Moves the key's first queued message to `ready`, unless the key is blocked or an earlier message is released.
    /// Call this whenever a message of the key has left `ready`, or has been queued or settled.
    pub(super) fn release(&mut self, key: KeyHash, ready: &mut ReadyQueue) {
        let Self { limits, round, .. } = *self;
        self.update(key, |queue, needs_refill| {
            queue.released.take_if(|released| !ready.contains(*released));
            if !queue.outstanding.is_empty() && queue.open_chain(limits, round).is_none() {
                return;
            }
            if let Some(first) = queue.waiting.first_entry()
                && queue.released.is_none_or(|released| *first.key() <= rank(released))
            {
                let message = position(*first.key());
                ready.insert(message, Ready { meta: first.remove(), key: Some(key) });
                queue.released = Some(message);
            }
            needs_refill.extend(queue.refills().next().map(|_| key));
        });
    }

    /// Whether no queue needs a refill from the log.
    pub(super) fn is_complete(&self) -> bool {
        self.needs_refill.is_empty()
    }

    /// Finds a key that needs a refill, and the position to reread from. Only a key and position that the predicate
    /// `may_be` accepts are returned.
    pub(super) fn wanted(&self, may_be: impl Fn(KeyHash, Position) -> bool) -> Option<(KeyHash, Position)> {
        let wanted = |key: &KeyHash| Some((*key, self.queues.get(key)?.refills().find(|from| may_be(*key, *from))?));
        self.needs_refill.iter().find_map(wanted)
    }

    /// The keys that need a refill starting within `part`, each with its start position.
    pub(super) fn refills_within(&self, lane: Lane, part: Range<LanePosition>) -> Vec<(KeyHash, LanePosition)> {
        let is_within = |start: &Position| start.lane == lane && part.contains(&start.place);
        let within = |key: &KeyHash| Some((*key, self.queues.get(key)?.refills().find(is_within)?.place));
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
        let KeyLimits { queue, queues_total, batch } = self.limits;
        let most = if self.waiting < queues_total { queue } else { queue.min(batch) };
        let (next, rest) = found.split_at(found.len().min(most));
        self.update(key, |queue, _| {
            queue.waiting.extend(next.iter().map(|(place, meta)| (rank(Position { lane, place: *place }), *meta)));
            match rest.first().map(|(place, _)| *place).or(more) {
                Some(place) => queue.overflow_start.insert(lane, place),
                None => queue.overflow_start.remove(&lane),
            };
        });
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        if self.queues.len() > CHECKED_KEYS_MAX {
            return Ok(());
        }

        let waiting: usize = self.queues.values().map(|queue| queue.waiting.len()).sum();
        require("all messages that wait for their key are counted", waiting == self.waiting)?;
        let following: usize = self.queues.values().map(KeyQueue::following).sum();
        require("all messages that follow a released one are counted", following == self.following)?;

        let has_overflowed = |key: &KeyHash| self.queues.get(key).is_some_and(|queue| !queue.overflow_start.is_empty());
        require("only a key that has overflowed needs a refill", self.needs_refill.iter().all(has_overflowed))
    }
}
