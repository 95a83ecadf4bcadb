//! The subscriber sessions of a dispatcher, and round robin among them.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::leases::{Lease, Leases};
use super::pace::Pace;
use super::{ConsumerId, LeaseId, SessionId};
use crate::invariant::{Violation, require};
use crate::sabotage::{Bug, is_planted};

/// The flow-control credit of sessions. It lives outside the dispatcher, because a session's credit spans partitions.
pub trait Credits {
    /// Charges one message of this size to a session's credit. Returns whether there was enough.
    fn spend(&mut self, session: SessionId, bytes: u32) -> bool;
}

/// How a session's client takes its deliveries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SessionKind {
    /// Each delivery counts as an attempt at once.
    Plain,
    /// A delivery counts as an attempt once it is taken. Several messages of an ordering key may be in flight.
    Prefetching,
    /// A delivery counts as an attempt once it is taken. One message of an ordering key is in flight at a time.
    Pulling,
}

/// The in-flight deliveries of one session.
#[derive(Clone, Debug)]
pub(super) struct SessionDeliveries {
    leases: BTreeSet<LeaseId>,
    /// Total data size of the in-flight messages.
    bytes: u64,
    /// The last lease that the application has taken. Later ones are only prefetched.
    begun: LeaseId,
    kind: SessionKind,
    /// Whether `begun` is only an estimate.
    is_estimated: bool,
    pace: Pace,
    /// The number of leases after `begun`.
    untaken: u64,
    consumer: Option<ConsumerId>,
    is_pull: bool,
    /// Whether the leases outlast a transfer of leadership.
    keeps_leases: bool,
    /// Whether the session keeps its leases, and its client also reports which deliveries the application has taken.
    reports_taken: bool,
    /// Whether the client returns a delivery that it hasn't started, when it is asked to.
    answers_recalls: bool,
}

/// The messages in flight to a session.
#[derive(Clone, Copy)]
pub(super) struct Load {
    pub(super) consumer: Option<ConsumerId>,
    pub(super) is_pull: bool,
    pub(super) in_flight: u64,
    /// Messages that the application hasn't taken; `None` if the client doesn't report that.
    pub(super) untaken: Option<u64>,
}

impl SessionDeliveries {
    /// The leases, oldest first, each with whether it counts as an attempt because the application has taken it. If
    /// `first_counts` is set, the oldest lease always counts.
    pub(super) fn attempts(self, first_counts: bool) -> impl Iterator<Item = (LeaseId, bool)> {
        let first = self.leases.first().copied().filter(|_| first_counts);
        let begun = if is_planted(Bug::StoredCountsAsTried) { LeaseId(u64::MAX) } else { self.begun };
        self.leases.into_iter().map(move |lease| (lease, lease <= begun || Some(lease) == first))
    }
}

#[derive(Clone, Debug, Default)]
pub(super) struct Sessions {
    sessions: BTreeMap<SessionId, SessionDeliveries>,
    /// The session that got the last message.
    last: SessionId,
    /// Number of messages left in the current session's round-robin turn.
    turn_left: u64,
    /// Number of consecutive messages per round-robin turn. The same for all sessions.
    turn: u64,
    /// The speed of each consumer that pulls. Its acks arrive after the session of their pull has ended.
    pull_paces: BTreeMap<ConsumerId, Pace>,
}

impl Sessions {
    pub(super) fn len(&self) -> usize {
        self.sessions.len()
    }

    pub(super) fn insert(&mut self, session: SessionId, kind: SessionKind) {
        let begun = LeaseId(if kind == SessionKind::Plain { u64::MAX } else { 0 });
        self.sessions.entry(session).or_insert_with(|| SessionDeliveries {
            leases: BTreeSet::new(),
            bytes: 0,
            begun,
            kind,
            is_estimated: false,
            pace: Pace::default(),
            untaken: 0,
            consumer: None,
            is_pull: false,
            keeps_leases: false,
            reports_taken: false,
            answers_recalls: false,
        });
    }

    pub(super) fn identify(&mut self, session: SessionId, consumer: ConsumerId, is_pull: bool) {
        self.sessions.entry(session).and_modify(|it| (it.consumer, it.is_pull) = (Some(consumer), is_pull));
        if is_pull {
            self.pull_paces.entry(consumer).or_default();
        }
    }

    pub(super) fn forget_consumer(&mut self, consumer: ConsumerId) {
        self.pull_paces.remove(&consumer);
    }

    pub(super) fn keep_leases(&mut self, session: SessionId, reports_taken: bool) {
        self.sessions.entry(session).and_modify(|it| (it.keeps_leases, it.reports_taken) = (true, reports_taken));
    }

    pub(super) fn keeps_leases(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|it| it.keeps_leases)
    }

    pub(super) fn allow_recalls(&mut self, session: SessionId) {
        self.sessions.entry(session).and_modify(|it| it.answers_recalls = true);
    }

    pub(super) fn answers_recalls(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|it| it.answers_recalls)
    }

    /// The leases that a session's client hasn't reported as taken. Empty unless the session has `reports_taken`.
    pub(super) fn reported_untaken(&self, session: SessionId) -> impl Iterator<Item = LeaseId> {
        let reporting = self.sessions.get(&session).filter(|it| it.reports_taken).into_iter();
        reporting.flat_map(|it| it.leases.range((Bound::Excluded(it.begun), Bound::Unbounded))).copied()
    }

    pub(super) fn consumer(&self, session: SessionId) -> Option<ConsumerId> {
        self.sessions.get(&session)?.consumer
    }

    pub(super) fn load(&self, session: SessionId) -> Option<Load> {
        self.sessions.get(&session).map(|it| Load {
            consumer: it.consumer,
            is_pull: it.is_pull,
            in_flight: it.leases.len() as u64,
            untaken: (it.kind == SessionKind::Prefetching && !it.is_estimated).then_some(it.untaken),
        })
    }

    pub(super) fn begin(&mut self, session: SessionId, upto: LeaseId) {
        if let Some(deliveries) = self.sessions.get_mut(&session).filter(|it| it.begun < upto) {
            let taken = deliveries.leases.range((Bound::Excluded(deliveries.begun), Bound::Included(upto)));
            deliveries.untaken -= taken.count() as u64;
            deliveries.begun = upto;
        }
    }

    pub(super) fn set_estimated(&mut self, session: SessionId) {
        self.sessions.entry(session).and_modify(|deliveries| deliveries.is_estimated = true);
    }

    /// The leases that a session's application has probably not taken. Empty unless the session's progress is an
    /// estimate.
    pub(super) fn estimated_untaken(&self, session: SessionId) -> impl Iterator<Item = LeaseId> {
        let estimated = self.sessions.get(&session).filter(|deliveries| deliveries.is_estimated).into_iter();
        estimated.flat_map(|it| it.leases.range((Bound::Excluded(it.begun), Bound::Unbounded))).copied()
    }

    /// Whether a delivery counts as an attempt. Always true if its session is gone.
    pub(super) fn has_begun(&self, session: SessionId, lease: LeaseId) -> bool {
        self.sessions.get(&session).is_none_or(|deliveries| deliveries.is_estimated || lease <= deliveries.begun)
    }

    /// Whether a session may have several messages of one ordering key in flight. A prefetching client drops the later
    /// ones after a nack, but other clients would process them.
    pub(super) fn keeps_order(&self, session: SessionId) -> bool {
        self.sessions.get(&session).is_some_and(|deliveries| deliveries.kind == SessionKind::Prefetching)
    }

    /// Removes a session, and returns its in-flight deliveries.
    pub(super) fn remove(&mut self, session: SessionId) -> Option<SessionDeliveries> {
        self.sessions.remove(&session)
    }

    /// Messages and bytes in flight to a session.
    pub(super) fn in_flight(&self, session: SessionId) -> (u64, u64) {
        self.sessions.get(&session).map_or((0, 0), |deliveries| (deliveries.leases.len() as u64, deliveries.bytes))
    }

    /// The next session in round-robin order, skipping those in `without`.
    pub(super) fn next(&self, without: &BTreeSet<SessionId>) -> Option<SessionId> {
        self.in_turn().find(|session| !without.contains(session))
    }

    /// The sessions in round-robin order.
    pub(super) fn in_turn(&self) -> impl Iterator<Item = SessionId> {
        let from = if self.turn_left > 0 { Bound::Included(self.last) } else { Bound::Excluded(self.last) };
        let behind = (from, Bound::Unbounded);
        self.sessions.range(behind).chain(self.sessions.range(..=self.last)).map(|(session, _)| *session)
    }

    /// Advances the round robin to the next session, and sets the messages per turn by the slowest session.
    pub(super) fn begin_round(&mut self, now_ms: u64) {
        let longest = self.sessions.values_mut().map(|deliveries| {
            let of_pulls = deliveries.consumer.and_then(|consumer| self.pull_paces.get_mut(&consumer));
            of_pulls.unwrap_or(&mut deliveries.pace).longest_turn(now_ms)
        });
        self.turn = longest.min().unwrap_or(1);
        self.turn_left = 0;
    }

    /// Counts a message towards the receiving session's round-robin turn. A message that keeps the order of its key
    /// ends the turn: the key's later messages follow it, so a longer turn could claim all keys.
    pub(super) fn advance(&mut self, session: SessionId, keeps_key_order: bool) {
        let left = if session == self.last && self.turn_left > 0 { self.turn_left } else { self.turn };
        self.last = session;
        self.turn_left = if keeps_key_order { 0 } else { left.saturating_sub(1) };
    }

    /// Counts the ack of a lease towards the speed of its consumer.
    pub(super) fn count_ack(&mut self, held: &Lease, now_ms: u64) {
        let of_pulls = held.consumer.and_then(|consumer| self.pull_paces.get_mut(&consumer));
        if let Some(pace) = of_pulls.or_else(|| Some(&mut self.sessions.get_mut(&held.session)?.pace)) {
            pace.count_ack(held.delivered_ms, now_ms);
        }
    }

    /// Records a delivery to a session.
    pub(super) fn add_delivery(&mut self, session: SessionId, lease: LeaseId, bytes: u32) {
        if let Some(deliveries) = self.sessions.get_mut(&session) {
            debug_assert!(deliveries.leases.last().is_none_or(|last| *last < lease), "leases are issued in order");
            deliveries.leases.insert(lease);
            deliveries.untaken += u64::from(lease > deliveries.begun);
            deliveries.bytes += u64::from(bytes);
        }
    }

    /// Removes a delivery from a session's in-flight messages.
    pub(super) fn remove_delivery(&mut self, session: SessionId, lease: LeaseId, bytes: u32) {
        if let Some(deliveries) = self.sessions.get_mut(&session)
            && deliveries.leases.remove(&lease)
        {
            deliveries.untaken -= u64::from(lease > deliveries.begun);
            deliveries.bytes -= u64::from(bytes);
            debug_assert!(
                deliveries.bytes == 0 || !deliveries.leases.is_empty(),
                "{} bytes are in no delivery",
                deliveries.bytes
            );
        }
    }

    pub(super) fn check_invariants(&self, leases: &Leases) -> Result<(), Violation> {
        for (session, deliveries) in &self.sessions {
            let own = |id: &LeaseId| leases.get(*id).filter(|lease| lease.session == *session);
            let bytes: Option<u64> = deliveries.leases.iter().map(|id| Some(u64::from(own(id)?.meta.bytes))).sum();
            require("a session has only its own leases in flight", bytes.is_some())?;
            require("a session's bytes in flight are those of its leases", bytes == Some(deliveries.bytes))?;

            let untaken = deliveries.leases.iter().filter(|id| **id > deliveries.begun).count() as u64;
            require("a session counts the deliveries that aren't taken", untaken == deliveries.untaken)?;
        }
        Ok(())
    }
}
