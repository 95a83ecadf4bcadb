//! Adds sessions, and delivers ready messages to them.
//!
//! A *session* is one stream or one pull of a subscriber. Its *credit* is how much more its flow control lets it get.

use std::collections::BTreeSet;

use super::adapting::Allowed;
use super::key_queues::KeyTurn;
use super::leases::Lease;
use super::ready::Ready;
use super::sessions::SessionKind;
use super::{Credits, Delivery, Dispatcher, KeyHash, KeyOrder, LeaseId, MessageMeta, Position, SessionId, Settled};
use crate::ids::Offset;
use crate::partition::trace::NOTES_MAX;

/// The most messages that one dispatch round sets aside because they must wait. This limits the cost of a round.
const SKIPPED_MAX: usize = 256;

/// The state of one dispatch round, which is one call of [`Dispatcher::take`].
#[derive(Default)]
struct Round {
    /// The sessions that get no further message in this round.
    without: BTreeSet<SessionId>,
    /// The ordering keys that have retries, once [`Dispatcher::next_ready`] has needed them.
    keys_with_retries: Option<BTreeSet<KeyHash>>,
    /// The messages that wait for another consumer or can't be read now, and the later messages of their ordering keys.
    /// They return to the ready queue when the round ends.
    skipped: Vec<(Position, Ready)>,
    /// The ordering keys of the messages in `skipped`.
    skipped_keys: BTreeSet<KeyHash>,
}

impl Dispatcher {
    /// Adds a session that doesn't prefetch. Each delivery counts as an attempt at once.
    pub fn join(&mut self, session: SessionId) {
        self.sessions.insert(session, SessionKind::Plain);
    }

    /// Adds a session that prefetches. A delivery counts as an attempt once [`Dispatcher::begin`] covers it.
    pub fn join_prefetching(&mut self, session: SessionId) {
        self.sessions.insert(session, SessionKind::Prefetching);
    }

    /// Adds the session of a pull. Attempts count as for a session that prefetches, so a cancelled pull uses none. It
    /// gets one message per ordering key, because its client doesn't drop the later ones after a nack.
    pub fn join_pulling(&mut self, session: SessionId) {
        self.sessions.insert(session, SessionKind::Pulling);
    }

    /// Records that the session's application has taken all deliveries up to and including the lease `upto`.
    pub fn begin(&mut self, session: SessionId, upto: LeaseId) {
        self.sessions.begin(session, upto);
    }

    /// Holds back the messages before an offset, because they can't be read at the moment. Later messages are still
    /// delivered, unless a message of their ordering key is held back.
    pub fn set_unreadable_before(&mut self, offset: Offset) {
        self.unreadable_before = offset;
    }

    /// Whether there is a ready message that can be read, and that follows no unreadable message of its ordering key.
    pub(super) fn has_readable(&self) -> bool {
        let mut waiting_keys = BTreeSet::new();
        self.ready.keys().take(SKIPPED_MAX).any(|(position, key)| {
            let key = key.filter(|_| self.rules.ordered);
            if position.offset() < self.unreadable_before {
                waiting_keys.extend(key);
                return false;
            }
            key.is_none_or(|key| !waiting_keys.contains(&key))
        })
    }

    /// Whether the message at a position has a failed attempt. The dispatcher then knows it without a read.
    pub fn has_retry(&self, position: Position) -> bool {
        self.retries.contains_key(&position)
    }

    /// Delivers ready messages round robin to sessions with credit. Deleted messages are settled, and use no credit.
    pub fn take(
        &mut self,
        now_ms: u64,
        credits: &mut impl Credits,
        is_deleted: impl Fn(Offset) -> bool,
    ) -> Vec<Delivery> {
        self.sessions.begin_round(now_ms);
        self.make_due(now_ms);
        self.compare_consumers(now_ms);

        let mut deliveries = Vec::new();
        let mut round = Round::default();
        while self.may_deliver(now_ms)
            && let Some(session) = self.sessions.next(&round.without)
            && !self.ready.is_empty()
        {
            if self.pending.observed.len() >= NOTES_MAX / 2 {
                // The next settlement must be able to name every expired message.
                self.pending.urgent = true;
                break;
            }

            let allowed = self.allowed(session, now_ms);
            let Some((position, next)) = self.next_allowed(allowed, &mut round) else {
                if allowed == Allowed::Any {
                    break;
                }
                round.without.insert(session);
                continue;
            };
            if !self.drop_if_undeliverable(position, next, now_ms, &is_deleted) {
                let Some(session) = self.choose_session_or_skip(position, next, session, &mut round, now_ms) else {
                    continue;
                };
                deliveries.extend(self.deliver_or_requeue(position, next, session, credits, &mut round, now_ms));
            }
            next.key.into_iter().for_each(|key| self.release_key(key));
        }

        round.skipped.into_iter().for_each(|(position, next)| self.ready.insert(position, next));
        self.key_queues.end_round();
        deliveries
    }

    /// Takes the next message out of the ready queue, for a session that may get the `allowed` deliveries.
    fn next_allowed(&mut self, allowed: Allowed, round: &mut Round) -> Option<(Position, Ready)> {
        match allowed {
            Allowed::Probe if round.skipped.is_empty() => {
                self.next_consumer_probe().or_else(|| self.next_ready(&mut round.keys_with_retries))
            }
            Allowed::Any | Allowed::Probe => self.next_ready(&mut round.keys_with_retries),
            Allowed::Nothing => None,
        }
    }

    /// Drops a message that was taken from the ready queue, if it is settled, deleted or expired, or must be reread.
    /// Returns whether it was dropped.
    fn drop_if_undeliverable(
        &mut self,
        position: Position,
        next: Ready,
        now_ms: u64,
        is_deleted: impl Fn(Offset) -> bool,
    ) -> bool {
        if self.is_settled(position) {
            self.forget_message(position);
            return true;
        }
        if is_deleted(position.offset()) {
            self.settle_deleted(position, next.key);
            return true;
        }
        if next.meta.has_expired(self.time_of_day_ms.unwrap_or(now_ms)) {
            self.settle_expired(position);
            return true;
        }

        // If earlier messages of its ordering key have overflowed their queue, this message is reread after them.
        next.key.is_some_and(|key| self.key_queues.is_overflowed(key, position))
    }

    /// Chooses the session for a message during the round-robin turn of `session`. If the message must wait, this adds
    /// it to the round's skipped messages and returns `None`.
    fn choose_session_or_skip(
        &mut self,
        position: Position,
        next: Ready,
        session: SessionId,
        round: &mut Round,
        now_ms: u64,
    ) -> Option<SessionId> {
        let key = next.key.filter(|_| self.rules.ordered);
        let preferred = self.avoid_failed_consumer(position, session, &round.without, now_ms);
        let must_wait =
            position.offset() < self.unreadable_before || key.is_some_and(|key| round.skipped_keys.contains(&key));

        let chosen = preferred.filter(|_| !must_wait);
        if chosen.is_none() {
            round.without.extend((round.skipped.len() >= SKIPPED_MAX).then_some(session));
            round.skipped_keys.extend(key);
            round.skipped.push((position, next));
        }
        chosen
    }

    /// Delivers a message to `session`, or to the session that already has its ordering key in flight. If that session
    /// has no credit, or the key is blocked, the message returns to the ready queue or to its key's queue.
    fn deliver_or_requeue(
        &mut self,
        position: Position,
        next: Ready,
        session: SessionId,
        credits: &mut impl Credits,
        round: &mut Round,
        now_ms: u64,
    ) -> Option<Delivery> {
        match (self.pick_session(position, next.key, session, now_ms), next.key) {
            (Some(receiver), _) if credits.spend(receiver, next.meta.bytes) => {
                self.sessions.advance(receiver, self.rules.ordered && next.key.is_some());
                return Some(self.deliver(receiver, position, next, now_ms));
            }
            (Some(receiver), _) if receiver == session => {
                round.without.insert(receiver);
                self.ready.insert(position, next);
            }
            // The key's owner has no credit, or the key is busy: queue the message.
            (_, Some(key)) => {
                self.key_queues.enqueue(key, position, next.meta);
                self.key_queues.suspend_chain(key);
            }
            (_, None) => unreachable!("a message without a key goes to the session whose turn it is"),
        }
        None
    }

    /// Sets whether expired messages are read and settled although no session asks for messages.
    pub fn set_expiring(&mut self, is_expiring: bool) {
        self.is_expiring = is_expiring;
    }

    /// Settles the ready messages that have expired, if [`Dispatcher::set_expiring`] asks for it. Returns their number.
    pub fn expire_ready(&mut self, now_ms: u64, time_of_day_ms: u64, is_deleted: impl Fn(Offset) -> bool) -> usize {
        if !self.is_expiring {
            return 0;
        }
        self.make_due(now_ms);
        let mut count = 0;
        while self.pending.observed.len() < NOTES_MAX / 2 {
            // At the limit of settled intervals, only the first ready message may expire. Settling one behind an
            // unexpired message would add another interval.
            let only = self.ready.first().filter(|_| self.is_scattered());
            let is_expired = |position, ready: &Ready| {
                ready.meta.has_expired(time_of_day_ms) && only.is_none_or(|first| first == position)
            };
            let Some((position, ready)) = self.ready.take_first(is_expired) else { return count };
            if self.is_settled(position) {
                self.forget_message(position);
            } else if is_deleted(position.offset()) {
                self.settle_deleted(position, ready.key);
            } else {
                self.settle_expired(position);
            }
            ready.key.into_iter().for_each(|key| self.release_key(key));
            count += 1;
        }
        self.pending.urgent = true;
        count
    }

    /// Picks the next message to deliver. At the limit of unsettled messages, only redeliveries and the messages of
    /// their ordering keys qualify. That limit is lifted while a retry waits for earlier messages that aren't read yet.
    /// At the limit of settled intervals, only redeliveries and messages that open no new gap qualify, such as the
    /// first message of a priority lane. `keys_with_retries` caches those ordering keys for one dispatch round.
    fn next_ready(&mut self, keys_with_retries: &mut Option<BTreeSet<KeyHash>>) -> Option<(Position, Ready)> {
        let full = self.leases.len() + self.retries.len() >= self.bounds.unsettled && !self.is_catching_up;
        if !full && self.is_scattered() {
            // Only a key's first ready message may be delivered. A message that retention has removed blocks nothing.
            let mut blocked_keys = BTreeSet::new();
            return self.ready.take_first(|position, ready| {
                let key = ready.key.filter(|_| self.rules.ordered);
                let closes_gap = |settled: &Settled| settled.borders(position.place);
                let may_go = self.retries.contains_key(&position)
                    || position.offset() < self.floor
                    || self.settled.get(&position.lane).is_none_or(closes_gap);
                let goes = may_go && key.is_none_or(|key| !blocked_keys.contains(&key));
                blocked_keys.extend(key.filter(|_| !goes));
                goes
            });
        }
        if !full {
            return if self.is_breaker_open() { self.next_probe() } else { self.ready.take_first(|_, _| true) };
        }
        let keys_with_retries =
            keys_with_retries.get_or_insert_with(|| self.retries.values().filter_map(|it| it.key).collect());
        self.ready.take_first(|position, ready| {
            self.retries.contains_key(&position) || ready.key.is_some_and(|key| keys_with_retries.contains(&key))
        })
    }

    /// Picks a probe that hasn't failed since the breaker opened, so that a poison message can't keep it open. Only
    /// the first ready message of an ordering key qualifies.
    fn next_probe(&mut self) -> Option<(Position, Ready)> {
        let breaker = self.breaker.as_mut()?;
        let mut keys = BTreeSet::new();
        let is_untried = |position, ready: &Ready| {
            let is_first = ready.key.filter(|_| self.rules.ordered).is_none_or(|key| keys.insert(key));
            is_first && !breaker.has_tried(position)
        };
        let untried =
            if breaker.probes_newest() { self.ready.take_last(is_untried) } else { self.ready.take_first(is_untried) };
        untried.or_else(|| self.ready.take_first(|_, _| true).inspect(|_| breaker.forget_tried()))
    }

    /// Settles an expired message without delivering it.
    fn settle_expired(&mut self, position: Position) {
        self.retries.remove(&position);
        self.forget_deliveries(position);
        let Position { lane, place } = position;
        self.settled.entry(lane).or_default().insert(place..place.next());
        self.pending.settle(lane, place..place.next());
        self.pending.expire(position.offset());
    }

    /// Picks the session for a message with this key during `session`'s round-robin turn; `None` if the key is blocked.
    fn pick_session(
        &self,
        position: Position,
        key: Option<KeyHash>,
        session: SessionId,
        now_ms: u64,
    ) -> Option<SessionId> {
        let Some(key) = key.filter(|_| self.rules.ordered) else { return Some(session) };
        match self.key_queues.turn(key, position, now_ms) {
            KeyTurn::Any => Some(session),
            KeyTurn::Follows { session: owner, is_same_round } => {
                // Google's clients expect a key's next messages only once all earlier ones are acknowledged.
                let is_expected = is_same_round || self.sessions.load(owner).is_some_and(|load| load.untaken.is_some());
                (is_expected && self.sessions.keeps_order(owner) && self.may_extend_key(owner, now_ms)).then_some(owner)
            }
            KeyTurn::Blocked => None,
        }
    }

    fn deliver(&mut self, session: SessionId, position: Position, next: Ready, now_ms: u64) -> Delivery {
        debug_assert!(!self.is_settled(position), "delivery of the settled message {position:?}");
        let Ready { meta, key } = next;
        let earlier = self.retries.get(&position);
        let attempt = earlier.map_or(0, |retry| retry.attempts).saturating_add(1);
        let first_delivered_ms = earlier.filter(|_| attempt > 1).map_or(now_ms, |retry| retry.first_delivered_ms);
        let error = earlier.map(|retry| retry.error.clone()).unwrap_or_default();
        let deadline_ms = now_ms.saturating_add(self.rules.ack_deadline_ms);

        let consumer = self.sessions.consumer(session);
        self.consumers.update(consumer, |it| it.delivered(now_ms));
        self.delivered_ms = now_ms;

        let lease = self.leases.insert(Lease {
            session,
            consumer,
            failed_at: self.failed_at.remove(&position).map(|it| it.consumer),
            position,
            attempt,
            deadline_ms,
            first_delivered_ms,
            delivered_ms: now_ms,
            age_ms: 0,
            is_ack_deferred: false,
            is_untaken: false,
            is_prefetched: false,
            is_kept: self.sessions.keeps_leases(session),
            verdict: None,
            meta,
            key,
        });

        if let Some(breaker) = &mut self.breaker {
            breaker.delivered(lease, position);
        }
        self.last_leases.remove(&position);
        self.sessions.add_delivery(session, lease, meta.bytes);
        self.watch_expiry(session, meta, now_ms);

        let mut key_order = KeyOrder::None;
        if let Some(key) = key.filter(|_| self.rules.ordered) {
            let is_first = self.key_queues.delivered(key, position, session, now_ms);
            key_order = if is_first { KeyOrder::First } else { KeyOrder::Next };
        }
        let run_alone = self.runs_alone(position);
        let attempts_left = self.rules.max_attempts.map(|most| most.saturating_sub(attempt));
        Delivery { session, lease, position, attempt, error, run_alone, attempts_left, bytes: meta.bytes, key_order }
    }

    /// Moves due retries to the ready queue, or to their key's queue if the key is busy. A retry with a key waits until
    /// a new leader has read the messages before it, since it could otherwise overtake them.
    fn make_due(&mut self, now_ms: u64) {
        let due = (0, Position::FIRST)..=(now_ms, Position::LAST);
        let due: Vec<(u64, Position)> = self.schedule.range(due).copied().collect();
        self.is_catching_up = false;
        for (due_ms, position) in due {
            let retry = self.retries.get(&position);
            let key = retry.and_then(|retry| retry.key);
            if key.is_some() && self.read_upto(position.lane) <= position.place {
                self.is_catching_up = true;
                continue;
            }
            self.schedule.remove(&(due_ms, position));
            let Some(retry) = retry else { continue };
            let meta = MessageMeta { bytes: retry.bytes, expires_ms: retry.expires_ms };
            if let Some(key) = key {
                self.key_queues.clear_outstanding(key, position);
            }
            self.make_ready(position, meta, key);
        }
    }
}
