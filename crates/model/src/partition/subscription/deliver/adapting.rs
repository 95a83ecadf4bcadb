//! Adaptive delivery: sends retries to other consumers, and less work to slow and failing ones
//! (docs/design/failing-consumers.md).

use std::collections::{BTreeMap, BTreeSet};

use super::consumers::{ConsumerFigures, ConsumerId, ConsumerState};
use super::leases::Lease;
use super::ready::Ready;
use super::{Dispatcher, Position, SessionId};

/// How long a retry waits until another consumer has credit, before it goes back to the consumer that failed it.
const RETRY_WAIT_MS: u64 = 500;
/// Replaces [`RETRY_WAIT_MS`] for a message that failed its last attempt, if that failure wasn't counted because the
/// consumer may be at fault.
const LAST_ATTEMPT_WAIT_MS: u64 = 5_000;
/// The shortest and the longest pause until the dispatcher tries again to deliver to a session that it has limited.
const RECHECK_MS: (u64, u64) = (2, 250);

/// The consumer at which a message has last failed, and how long the retry may wait for another consumer.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedAt {
    pub(super) consumer: ConsumerId,
    wait_ms: u64,
    /// The time at which the retry began to wait for another consumer.
    waiting_since_ms: Option<u64>,
}

/// The deliveries that a session may get now, if it has credit.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Allowed {
    Any,
    Probe,
    Nothing,
}

impl Dispatcher {
    /// Assigns a session to a consumer. Adaptive delivery compares and limits only sessions that have a consumer.
    pub fn identify(&mut self, session: SessionId, consumer: ConsumerId, is_pull: bool) {
        self.consumers.insert(consumer);
        self.sessions.identify(session, consumer, is_pull);
    }

    /// Drops the figures of a consumer that is gone.
    pub fn forget_consumer(&mut self, consumer: ConsumerId) {
        self.consumers.remove(consumer);
        self.sessions.forget_consumer(consumer);
    }

    /// The figures of all consumers.
    pub fn consumers(&self, now_ms: u64) -> BTreeMap<ConsumerId, ConsumerFigures> {
        self.consumers.figures(now_ms)
    }

    /// Compares the consumers again, for [`Dispatcher::may_receive`].
    pub fn compare_consumers(&mut self, now_ms: u64) {
        self.best = self.consumers.best(now_ms);
    }

    /// Whether a session would get a ready message if it had credit.
    pub fn may_receive(&self, session: SessionId, now_ms: u64) -> bool {
        self.allowed(session, now_ms) != Allowed::Nothing
    }

    /// Whether adaptive delivery is active. It needs several consumers to compare, and pauses while the circuit breaker
    /// is open.
    fn adapts(&self) -> bool {
        self.consumers.len() > 1 && !self.is_breaker_open()
    }

    pub(super) fn allowed(&self, session: SessionId, now_ms: u64) -> Allowed {
        let known = self.adapts().then(|| self.sessions.load(session)).flatten();
        let Some((load, consumer)) = known.and_then(|load| Some((load, self.consumers.get(load.consumer)?))) else {
            return Allowed::Any;
        };
        let work = consumer.work(now_ms);
        let is_slow = consumer.state(self.best, now_ms) == ConsumerState::Slow;
        let is_full = match (consumer.is_probe_due(self.best, now_ms), load.untaken) {
            (Some(true), _) => return Allowed::Probe,
            (Some(false), _) => true,
            _ if load.is_pull => false,
            // The client reports which messages its application has taken. Their number isn't limited, because the
            // application chooses its own concurrency. Only the prefetched messages are limited. Each partition applies
            // this limit by itself, so a slow consumer gets half of it.
            (_, Some(untaken)) if is_slow => untaken >= work / 2,
            (_, Some(untaken)) => untaken >= work.max(load.in_flight - untaken),
            (_, None) => is_slow && load.in_flight >= work,
        };
        if is_full { Allowed::Nothing } else { Allowed::Any }
    }

    /// Whether a session may get another message of an ordering key that it already has in flight. Clients report such
    /// messages as taken although they wait for the earlier ones, so this limit counts all messages in flight.
    pub(super) fn may_extend_key(&self, session: SessionId, now_ms: u64) -> bool {
        let load = self.adapts().then(|| self.sessions.load(session)).flatten().filter(|load| !load.is_pull);
        load.is_none_or(|load| self.consumers.get(load.consumer).is_none_or(|it| load.in_flight < it.work(now_ms)))
            && self.allowed(session, now_ms) == Allowed::Any
    }

    /// The time at which to try again to deliver the ready messages. A consumer's limit can end just because time
    /// passes, so no event would wake the dispatcher.
    pub(super) fn recheck_ms(&self, now_ms: u64) -> Option<u64> {
        let pause_ms = (now_ms.saturating_sub(self.delivered_ms) / 2).clamp(RECHECK_MS.0, RECHECK_MS.1);
        (self.adapts() && self.has_ready(now_ms)).then(|| now_ms.saturating_add(pause_ms))
    }

    /// Picks the message with which to test a failing consumer. The message must never have failed, because a poison
    /// message would fail at a healthy consumer too.
    pub(super) fn next_consumer_probe(&mut self) -> Option<(Position, Ready)> {
        let has_capacity = self.leases.len() + self.retries.len() < self.bounds.unsettled && !self.is_scattered();
        let mut keys = BTreeSet::new();
        self.ready.take_first(|position, ready| {
            let key = ready.key.filter(|_| self.rules.ordered);
            key.is_none_or(|key| keys.insert(key) && self.key_queues.is_free(key))
                && has_capacity
                && !self.retries.contains_key(&position)
                && !self.failed_at.contains_key(&position)
        })
    }

    /// Picks the session that gets a message during the round-robin turn of `session`. If the message has last failed
    /// at that session's consumer, a session of another consumer is preferred, except those in `without`. Returns
    /// `None` if the message should wait for another consumer's credit, because its consumer has had no success since
    /// its last failure.
    pub(super) fn avoid_failed_consumer(
        &mut self,
        position: Position,
        session: SessionId,
        without: &BTreeSet<SessionId>,
        now_ms: u64,
    ) -> Option<SessionId> {
        let Some(failed) = self.failed_at.get(&position).map(|it| it.consumer) else { return Some(session) };
        if !self.adapts() || self.sessions.consumer(session) != Some(failed) {
            return Some(session);
        }
        let other = self.sessions.in_turn().find(|other| {
            !without.contains(other)
                && self.sessions.consumer(*other) != Some(failed)
                && self.allowed(*other, now_ms) == Allowed::Any
        });
        let failure = self.failed_at.get_mut(&position)?;
        let until_ms = failure.waiting_since_ms.get_or_insert(now_ms).saturating_add(failure.wait_ms);
        let waits = self.consumers.get(Some(failed)).is_some_and(|it| it.has_just_failed()) && now_ms < until_ms;
        other.or((!waits).then_some(session))
    }

    /// Counts a failure for the consumer that had the lease. Also reports the failure to the circuit breaker, unless
    /// other consumers work, which rules out an outage. Returns whether the failure counts as an attempt, and the
    /// consumer that a retry should avoid.
    pub(super) fn judge_failure(
        &mut self,
        lease: super::LeaseId,
        held: &Lease,
        is_last: bool,
        now_ms: u64,
    ) -> (bool, Option<FailedAt>) {
        self.consumers.update(held.consumer, |it| it.count_failure(held));
        let Some(id) = held.consumer.filter(|_| self.adapts()) else {
            return (self.record_failure(lease, held, now_ms), None);
        };
        let consumer = self.consumers.get(Some(id));
        let is_failing = consumer.is_some_and(|it| it.is_failing(self.best));
        let may_succeed_elsewhere = || {
            consumer.is_some_and(|it| it.may_be_cause_of(held))
                && self.consumers.peers_of(id).any(|it| it.may_work(now_ms))
        };
        let is_excused = is_last && (is_failing || may_succeed_elsewhere());
        let wait_ms = if is_excused { LAST_ATTEMPT_WAIT_MS } else { RETRY_WAIT_MS };
        let is_specific = is_failing || self.consumers.peers_of(id).any(|it| it.works(now_ms));
        let counts = if is_specific { !self.is_paused } else { self.record_failure(lease, held, now_ms) };
        (counts && !is_excused, Some(FailedAt { consumer: id, wait_ms, waiting_since_ms: None }))
    }
}
