//! Handles acks, nacks and lease expiry.

use std::collections::BTreeSet;

use super::leases::Lease;
use super::pending::{Answer, Outcome};
use super::{
    Delivery, Dispatcher, KeyHash, Lane, LanePosition, LeaseId, MessageMeta, Position, Return, SessionId, WaiterId,
};
use crate::ids::Offset;
use crate::partition::subscription::{DeadLetter, Retry};
use crate::partition::trace::TraceOutcome;
use crate::sabotage::{Bug, is_planted};

impl Dispatcher {
    /// Acknowledges a message. `lease` is `None` if another dispatcher delivered it. A late ack for a returned message
    /// is accepted until the message is redelivered, and never after. It is refused if an earlier message of its
    /// ordering key was unfinished when the lease ended. So [`Outcome::LeaseLost`] is final, even if an earlier copy of
    /// the request is still in transit.
    pub fn acknowledge(&mut self, lease: Option<LeaseId>, position: Position, waiter: WaiterId) {
        if self.is_settled(position) {
            return self.answer_after_commit(waiter, Outcome::AlreadySettled);
        }
        match lease {
            Some(lease) if self.holds(lease, position) => self.acknowledge_lease(lease),
            Some(lease) => match self.last_leases.get(&position) {
                Some((last, key)) if *last == lease => {
                    let key = self.dequeue(position, *key);
                    self.acknowledged(position, key, None);
                }
                _ => return self.answer(waiter, Outcome::LeaseLost),
            },
            None => return self.answer(waiter, Outcome::LeaseLost),
        }
        self.answer_after_commit(waiter, Outcome::Done);
    }

    /// Acknowledges a message only while its lease lasts, and only after the earlier messages of its ordering key.
    /// Returns `false` if the ack has to wait for those messages. The waiter then gets no answer, and the ack takes
    /// effect when the earlier messages are acknowledged.
    pub fn acknowledge_in_order(&mut self, lease: Option<LeaseId>, position: Position, waiter: WaiterId) -> bool {
        let lease = lease.filter(|lease| self.holds(*lease, position));
        let mut of_key = lease.map(|lease| self.leases_of_key(lease)).unwrap_or_default();
        if let Some(lease) = lease.filter(|lease| of_key.pop_first().is_some_and(|first| first < *lease)) {
            self.leases.defer_ack(lease);
            return false;
        }
        self.acknowledge(lease, position, waiter);
        while let Some(next) = of_key.pop_first()
            && self.leases.get(next).is_some_and(|next| next.is_ack_deferred)
        {
            self.acknowledge_lease(next);
        }
        true
    }

    /// Settles a message in flight as expired, because it is too old for its subscriber. The circuit breaker counts
    /// neither a success nor a failure.
    pub fn expire_delivery(&mut self, lease: Option<LeaseId>, position: Position, waiter: WaiterId) {
        if self.is_settled(position) {
            return self.answer_after_commit(waiter, Outcome::AlreadySettled);
        }
        let lease = lease.filter(|lease| self.holds(*lease, position));
        let Some(held) = lease.and_then(|lease| self.end_lease(lease)) else {
            return self.answer(waiter, Outcome::LeaseLost);
        };
        self.settle_message(position, held.key);
        self.pending.expire(position.offset());
        self.answer_after_commit(waiter, Outcome::Done);
    }

    /// The leases of all messages in flight that have the same ordering key as this lease. Empty if the subscription is
    /// unordered.
    pub(super) fn leases_of_key(&self, lease: LeaseId) -> BTreeSet<LeaseId> {
        let key = self.leases.get(lease).and_then(|held| held.key).filter(|_| self.rules.ordered);
        key.into_iter().flat_map(|key| self.key_queues.outstanding(key)).filter_map(|out| self.leases.at(out)).collect()
    }

    /// Handles an expired lease whose ack is deferred. The client no longer extends it, so this renews it while earlier
    /// messages of its key are in flight, and then applies the ack.
    fn review_deferred(&mut self, lease: LeaseId, now_ms: u64) {
        if self.is_behind(lease) {
            self.leases.extend(lease, now_ms.saturating_add(self.rules.ack_deadline_ms.max(1)));
        } else {
            self.acknowledge_lease(lease);
            self.pending.urgent = true;
        }
    }

    fn acknowledge_lease(&mut self, lease: LeaseId) {
        if let Some(held) = self.end_lease(lease) {
            self.record_success(lease, held.position, held.delivered_ms);
            held.key.and_then(|key| self.failed_steps.remove(&key));
            self.acknowledged(held.position, held.key, Some(held.delivered_ms));
        }
    }

    pub(super) fn acknowledged(&mut self, position: Position, key: Option<KeyHash>, delivered_ms: Option<u64>) {
        self.settle_message(position, key);
        self.pending.acknowledged += 1;
        self.pending.observed.push((position.offset(), TraceOutcome::Acknowledged, delivered_ms));
    }

    /// Settles deleted messages that await a retry. In-flight messages can still be acknowledged, and undelivered ones
    /// are dropped when their turn comes.
    pub fn delete(&mut self, is_deleted: impl Fn(Offset) -> bool) {
        let waits = |position: &Position| is_deleted(position.offset()) && self.leases.at(*position).is_none();
        let waiting = self.retries.iter().filter(|(position, _)| waits(position));
        let waiting: Vec<_> = waiting.map(|(position, retry)| (*position, retry.key)).collect();
        waiting.into_iter().for_each(|(position, key)| self.settle_deleted(position, key));
    }

    /// Settles a deleted message that isn't in flight. Its key is unblocked once that is committed.
    pub(super) fn settle_deleted(&mut self, position: Position, key: Option<KeyHash>) {
        let key = self.dequeue(position, key.filter(|_| self.rules.ordered));
        self.settle_message(position, key);
        self.pending.urgent = true;
    }

    fn settle_message(&mut self, position: Position, key: Option<KeyHash>) {
        self.forget_deliveries(position);
        self.given_up.remove(position);
        self.retries.remove(&position);
        let Position { lane, place } = position;
        self.settled.entry(lane).or_default().insert(place..place.next());
        self.pending.settle(lane, place..place.next());
        self.pending.on_commit.freed.extend(key.map(|key| (key, position)));
    }

    /// Nacks a message. `chance` is a random number for the retry jitter.
    pub fn nack(
        &mut self,
        lease: Option<LeaseId>,
        position: Position,
        returned: Return,
        now_ms: u64,
        chance: u64,
        waiter: WaiterId,
    ) {
        if self.is_settled(position) {
            return self.answer_after_commit(waiter, Outcome::AlreadySettled);
        }
        match lease.filter(|lease| self.holds(*lease, position)) {
            Some(lease) => {
                self.return_message(lease, self.nacked_as(lease, returned), now_ms, chance);
                self.answer_after_commit(waiter, Outcome::Done);
            }
            None => self.answer(waiter, Outcome::LeaseLost),
        }
    }

    /// Extends a message's lease until `deadline_ms`. The lease of a cancelled message counts as lost, because the SDKs
    /// tell a handler only of that outcome.
    pub fn extend(&mut self, lease: Option<LeaseId>, position: Position, deadline_ms: u64, waiter: WaiterId) {
        let held = lease.filter(|lease| self.holds(*lease, position));
        if held.is_some_and(|lease| self.leases.extend(lease, deadline_ms)) {
            return self.answer(waiter, Outcome::Done);
        }
        if self.is_settled(position) && !self.is_skipped(position.place) {
            return self.answer_after_commit(waiter, Outcome::AlreadySettled);
        }
        self.answer(waiter, Outcome::LeaseLost);
    }

    /// Removes a session, and makes its in-flight messages due at once. Messages that the application had taken count
    /// as failed attempts, or a poison message would be retried forever. Returns the number of failed attempts.
    ///
    /// Set `first_counts` if the connection broke: the application may have taken the oldest delivery without reporting
    /// it.
    pub fn leave(&mut self, session: SessionId, first_counts: bool, now_ms: u64) -> u64 {
        let mut attempts = 0;
        let is_sdk = self.sessions.load(session).is_some_and(|it| it.consumer.is_some() && it.untaken.is_some());
        for (lease, is_attempt) in
            self.sessions.remove(session).into_iter().flat_map(|deliveries| deliveries.attempts(first_counts))
        {
            attempts += u64::from(is_attempt);
            let limit = self.rules.max_attempts;
            if is_attempt && is_sdk {
                self.spare_last_attempt(lease);
            }
            let returned = if is_attempt {
                Return::Unanswered { pause_ms: Some(0), error: String::new() }
            } else {
                Return::Untouched
            };
            self.return_message(lease, returned, now_ms, 0);
            self.rules.max_attempts = limit;
        }
        attempts
    }

    /// Removes a session, but leaves its messages in flight until their leases expire.
    pub fn detach(&mut self, session: SessionId) {
        self.mark_untaken(session);
        self.sessions.reported_untaken(session).for_each(|lease| self.leases.mark_prefetched(lease));
        self.sessions.remove(session);
    }

    /// Drops the state of messages before `log_start`, which retention has removed.
    pub fn trim_to(&mut self, log_start: Offset) {
        self.floor = self.floor.max(log_start);
        self.cancelled.remove_before(log_start);
        self.settled.entry(Lane::LOG).or_default().insert(LanePosition::FIRST..LanePosition::at(log_start));
        let is_gone = |position: &Position| position.offset() < log_start && !is_planted(Bug::RemovedStaysInHand);
        self.last_leases.retain(|position, _| !is_gone(position));
        self.failed_at.retain(|position, _| position.offset() >= log_start);
        let known = self.retries.keys().chain(self.leases.positions()).copied();
        // Also drops removed messages from the ready queue, where they would use up the read-ahead.
        let lost: BTreeSet<Position> = known.chain(self.ready.positions()).filter(is_gone).collect();
        lost.into_iter().for_each(|position| self.forget_message(position));
        self.skip_below_floor();
    }

    /// Drops messages that a transaction has settled, including in-flight ones.
    pub fn settled_by_transaction(&mut self, positions: &[Position]) {
        for position in positions {
            if let Some((lease, (_, delivered_ms))) = self.leases.at(*position).zip(self.delivery_of(*position)) {
                self.record_success(lease, *position, delivered_ms);
            }
            self.forget_message(*position);
        }
    }

    /// Skips the positions below `floor` in all undelayed priority lanes. The state machine misses this for a lane that
    /// it first saw after retention had removed messages from it.
    pub(super) fn skip_below_floor(&mut self) {
        let lanes = self.settled.keys().chain(self.read.keys()).copied().filter(|lane| !lane.delayed);
        let lanes: BTreeSet<Lane> = lanes.collect();
        lanes.into_iter().for_each(|lane| self.skip(lane, LanePosition::FIRST..LanePosition::at(self.floor)));
    }

    /// Drops all state of a message that was removed or settled elsewhere, and unblocks its key.
    pub(super) fn forget_message(&mut self, position: Position) {
        let lease = self.leases.at(position).and_then(|lease| self.end_lease(lease));
        let ready = self.ready.remove(position);
        self.forget_deliveries(position);
        self.given_up.remove(position);
        let retry = self.retries.remove(&position);
        if let Some(retry) = &retry {
            self.schedule.remove(&(retry.due_ms, position));
        }
        let Position { lane, place } = position;
        self.skip(lane, place..place.next());
        let key = lease.and_then(|lease| lease.key).or(retry.and_then(|retry| retry.key));
        let key = key.or(ready.and_then(|ready| ready.key));
        if let Some(key) = key.filter(|_| self.rules.ordered) {
            self.key_queues.clear_outstanding(key, position);
            self.release_key(key);
        }
    }

    /// Returns the messages whose leases have expired for redelivery. A message that was only prefetched costs no
    /// attempt. The result is the number of failed attempts.
    pub fn expire(&mut self, now_ms: u64, mut chance: impl FnMut() -> u64) -> u64 {
        let mut attempts = 0;
        while let Some(lease) = self.leases.overdue(now_ms) {
            if self.leases.get(lease).is_some_and(|held| held.is_ack_deferred) {
                self.review_deferred(lease, now_ms);
                continue;
            }
            let has_begun = |held: &Lease| !held.is_prefetched && self.sessions.has_begun(held.session, lease);
            let has_begun = self.leases.get(lease).is_none_or(has_begun) && !self.is_untaken(lease);
            let returned =
                if has_begun { Return::Unanswered { pause_ms: None, error: String::new() } } else { Return::Untouched };
            self.return_message(lease, returned, now_ms, chance());
            attempts += u64::from(has_begun);
        }
        attempts
    }

    /// Takes back the deliveries that aren't sent yet and whose messages have expired since [`Dispatcher::take`], and
    /// the later deliveries of their ordering keys. They count as no attempt. Returns whether any were taken back.
    pub fn recall_expired(&mut self, deliveries: &[Delivery], now_ms: u64) -> bool {
        let time_of_day_ms = self.time_of_day_ms.unwrap_or(now_ms);
        let before = self.leases.len();
        for delivery in deliveries {
            if self.leases.get(delivery.lease).is_some_and(|held| held.meta.has_expired(time_of_day_ms)) {
                self.return_message(delivery.lease, Return::Untouched, now_ms, 0);
            }
        }
        self.leases.len() < before
    }

    /// Takes back deliveries that weren't sent. They count as no attempt.
    pub fn recall(&mut self, deliveries: &[Delivery], now_ms: u64) {
        for delivery in deliveries {
            self.return_message(delivery.lease, Return::Untouched, now_ms, 0);
        }
    }

    /// Whether a message is in flight under this lease.
    pub fn holds(&self, lease: LeaseId, position: Position) -> bool {
        self.leases.get(lease).is_some_and(|lease| lease.position == position)
    }

    pub(super) fn end_lease(&mut self, lease: LeaseId) -> Option<Lease> {
        let held = self.leases.remove(lease)?;
        self.sessions.remove_delivery(held.session, lease, held.meta.bytes);
        self.consumers.update(held.consumer, |it| it.lease_ended());
        Some(held)
    }

    /// Ends a lease, and remembers it for an ack that arrives late, unless an earlier message of its ordering key is in
    /// flight. That one may still be redelivered, and would then run after this one.
    fn revoke_lease(&mut self, lease: LeaseId) -> Option<Lease> {
        let is_behind = self.is_behind(lease);
        let held = self.end_lease(lease)?;
        if !is_behind {
            self.last_leases.insert(held.position, (lease, held.key.filter(|_| self.rules.ordered)));
        }
        Some(held)
    }

    /// Whether an earlier delivery of this lease's ordering key is in flight.
    fn is_behind(&self, lease: LeaseId) -> bool {
        self.leases_of_key(lease).first().is_some_and(|first| *first < lease)
    }

    /// Drops what the dispatcher remembers about the past deliveries of a finished message.
    pub(super) fn forget_deliveries(&mut self, position: Position) {
        self.last_leases.remove(&position);
        self.failed_at.remove(&position);
        self.suspects.remove(&position);
    }

    /// Removes a message that isn't in flight from all queues. It keeps blocking its key.
    fn dequeue(&mut self, position: Position, key: Option<KeyHash>) -> Option<KeyHash> {
        self.ready.remove(position);
        if let Some(retry) = self.retries.get(&position) {
            self.schedule.remove(&(retry.due_ms, position));
        }
        if let Some(key) = key {
            self.key_queues.remove(key, position);
            self.key_queues.mark_outstanding(key, position);
        }
        key
    }

    /// Ends a lease without an ack. The message becomes ready again, gets a retry, or becomes a dead letter. `chance`
    /// is a random number for the retry jitter.
    pub(super) fn return_message(&mut self, lease: LeaseId, returned: Return, now_ms: u64, chance: u64) {
        let Some(held) = self.revoke_lease(lease) else { return };
        let Lease { position, attempt: attempts, first_delivered_ms, meta, key, .. } = held;
        let key = key.filter(|_| self.rules.ordered);
        if let Some(key) = key {
            self.recall_later_deliveries(key, lease);
        }

        let is_judged = held.verdict.is_some() || matches!(returned, Return::Postponed { .. });
        let is_suspect = matches!(returned, Return::Unanswered { .. });
        let (pause_ms, error, is_final) = match returned {
            Return::Failed { pause_ms, error } | Return::Unanswered { pause_ms, error } => (pause_ms, error, false),
            Return::Postponed { pause_ms, error } => (Some(pause_ms), error, false),
            Return::DeadLetter { error } => (None, error, self.rules.max_attempts.is_some()),
            Return::Untouched => return self.release(position, meta, key),
        };

        let is_last = self.rules.max_attempts.is_some_and(|most| attempts >= most);
        if !is_final && !is_judged {
            let (counts, failed_at) = self.judge_failure(lease, &held, is_last, now_ms);
            self.failed_at.extend(failed_at.map(|failed_at| (position, failed_at)));
            if !counts {
                return self.release(position, meta, key);
            }
        }

        let pause_ms = pause_ms.unwrap_or_else(|| self.rules.retry.pause_ms(attempts, chance));
        let mut due_ms = now_ms.saturating_add(pause_ms);
        let earlier = self.retries.remove(&position).map(|retry| retry.error);
        let error = if error.is_empty() { earlier.unwrap_or_default() } else { error };
        self.pending.urgent = true;
        self.pending.observed.push((position.offset(), TraceOutcome::Returned, Some(held.delivered_ms)));

        if is_final || is_last {
            // The breaker may need more time to distinguish this message from an outage.
            let breaker = self.breaker.as_ref().filter(|_| !is_final);
            let from_ms = breaker.map_or(0, |breaker| breaker.dead_letter_from_ms(&held));
            let offset = position.offset();
            let letter = DeadLetter { offset, attempts, first_delivered_ms, returned_ms: now_ms, error: error.clone() };
            if from_ms > now_ms {
                due_ms = from_ms;
            } else if self.can_dead_letter() {
                return self.dead_letter(position, letter, key);
            } else if is_final {
                self.given_up.insert(position, letter);
            }
        }

        let error = if self.retries.len() < self.bounds.errors { error } else { String::new() };
        let MessageMeta { bytes, expires_ms } = meta;
        let retry = Retry { attempts, due_ms, first_delivered_ms, bytes, expires_ms, key, error };
        self.add_retry(position, retry, is_suspect);
    }

    /// Records a failed attempt. The next one is scheduled once that is committed.
    fn add_retry(&mut self, position: Position, retry: Retry, is_suspect: bool) {
        if is_suspect {
            self.suspects.insert(position);
        } else {
            self.suspects.remove(&position);
        }
        let key = retry.key;
        self.retries.insert(position, retry.clone());
        self.pending.retries.push((position, retry));
        self.pending.on_commit.scheduled.push(position);
        if let Some(key) = key.filter(|_| is_planted(Bug::OrderBrokenByNack)) {
            self.key_queues.clear_outstanding(key, position);
            self.release_key(key);
        }
    }

    fn can_dead_letter(&self) -> bool {
        let proposed = self.proposed.as_ref().map_or(0, |on_commit| on_commit.dead_letters);
        self.dead_letter_numbers_left > 0
            && self.dead_letters + proposed + self.pending.on_commit.dead_letters < self.bounds.dead_letters
    }

    /// Dead-letters a message. Its key is unblocked once that is committed.
    pub(super) fn dead_letter(&mut self, position: Position, letter: DeadLetter, key: Option<KeyHash>) {
        debug_assert!(self.can_dead_letter(), "the dead-letter outbox is full");
        self.dead_letter_numbers_left -= 1;
        self.pending.on_commit.dead_letters += 1;
        self.forget_deliveries(position);
        let Position { lane, place } = position;
        self.settled.entry(lane).or_default().insert(place..place.next());
        // Settles the message explicitly, in case retention removes it before the dead letter is recorded.
        self.pending.settle(lane, place..place.next());
        self.pending.dead.push((position, letter));
        self.pending.on_commit.freed.extend(key.map(|key| (key, position)));
    }

    /// Recalls and requeues the key's later deliveries, from any priority lane, so that they don't overtake this one.
    /// Their late acks are refused for the same reason.
    fn recall_later_deliveries(&mut self, key: KeyHash, lease: LeaseId) {
        self.key_queues.end_chain(key);
        for out in self.key_queues.outstanding(key) {
            let behind = self.leases.at(out).filter(|behind| *behind > lease);
            let Some(held) = behind.and_then(|behind| self.end_lease(behind)) else { continue };
            if out.place < self.read_upto(out.lane) {
                self.key_queues.clear_outstanding(key, out);
                self.key_queues.enqueue(key, out, held.meta);
            } else {
                self.release(out, held.meta, Some(key));
            }
        }
    }

    fn answer(&mut self, waiter: WaiterId, outcome: Outcome) {
        self.answers.push(Answer { waiter, outcome });
    }

    /// Answers once all pending and proposed changes are committed, or at once if there are none.
    pub(super) fn answer_after_commit(&mut self, waiter: WaiterId, outcome: Outcome) {
        let answer = Answer { waiter, outcome };
        if is_planted(Bug::AckBeforeCommit) {
            self.pending.urgent = true;
            self.answers.push(answer);
        } else if !self.pending.is_empty() {
            self.pending.urgent = true;
            self.pending.on_commit.answers.push(answer);
        } else if let Some(on_commit) = &mut self.proposed {
            on_commit.answers.push(answer);
        } else {
            self.answers.push(answer);
        }
    }
}
