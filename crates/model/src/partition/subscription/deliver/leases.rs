//! The leases of in-flight messages: which session has each message, and until when.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use super::{ConsumerId, KeyHash, LeaseId, MessageMeta, Position, SessionId};
use crate::invariant::{Violation, require};

/// A delivery that isn't settled yet.
#[derive(Clone, Debug)]
pub(super) struct Lease {
    pub(super) session: SessionId,
    pub(super) consumer: Option<ConsumerId>,
    /// The consumer at which the previous delivery failed.
    pub(super) failed_at: Option<ConsumerId>,
    pub(super) position: Position,
    pub(super) attempt: u32,
    pub(super) deadline_ms: u64,
    pub(super) first_delivered_ms: u64,
    pub(super) delivered_ms: u64,
    /// The time from the message's publish time to this delivery.
    pub(super) age_ms: u64,
    /// Whether the message's ack is waiting for earlier messages of its ordering key.
    pub(super) is_ack_deferred: bool,
    /// Whether the session was detached before its application took the message, by the broker's estimate. A nack or an
    /// expiry of this lease then costs no attempt.
    pub(super) is_untaken: bool,
    /// Whether the session was detached or transferred before its client reported the message as taken. An expiry of
    /// this lease then costs no attempt.
    pub(super) is_prefetched: bool,
    /// Whether the lease outlasts a transfer of leadership.
    pub(super) is_kept: bool,
    /// For a failed step of a saga, whether the failure counts as an attempt; `None` until that is decided.
    pub(super) verdict: Option<bool>,
    pub(super) meta: MessageMeta,
    pub(super) key: Option<KeyHash>,
}

#[derive(Clone, Debug)]
pub(super) struct Leases {
    leases: BTreeMap<LeaseId, Lease>,
    by_deadline: BTreeSet<(u64, LeaseId)>,
    by_position: BTreeMap<Position, LeaseId>,
    /// The number of leases with [`Lease::is_kept`].
    kept_count: usize,
    next: LeaseId,
}

impl Leases {
    /// Creates an empty table whose first lease gets the id `next`.
    pub(super) fn from(next: LeaseId) -> Self {
        Self {
            leases: BTreeMap::new(),
            by_deadline: BTreeSet::new(),
            by_position: BTreeMap::new(),
            kept_count: 0,
            next,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.leases.len()
    }

    pub(super) fn kept_count(&self) -> usize {
        self.kept_count
    }

    pub(super) fn get(&self, id: LeaseId) -> Option<&Lease> {
        self.leases.get(&id)
    }

    /// The lease of a message.
    pub(super) fn at(&self, position: Position) -> Option<LeaseId> {
        self.by_position.get(&position).copied()
    }

    /// Messages that are in flight.
    pub(super) fn positions(&self) -> impl Iterator<Item = &Position> {
        self.by_position.keys()
    }

    /// Messages within a range that are in flight.
    pub(super) fn positions_in(&self, range: Range<Position>) -> impl Iterator<Item = &Position> {
        self.by_position.range(range).map(|(position, _)| position)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (LeaseId, &Lease)> {
        self.leases.iter().map(|(id, lease)| (*id, lease))
    }

    pub(super) fn next_id(&self) -> LeaseId {
        self.next
    }

    /// Makes sure that no later lease gets an id below `next`.
    pub(super) fn skip_to(&mut self, next: LeaseId) {
        self.next = self.next.max(next);
    }

    pub(super) fn insert(&mut self, lease: Lease) -> LeaseId {
        let id = self.next;
        self.next = LeaseId(id.0 + 1);
        self.insert_as(id, lease);
        id
    }

    /// Inserts a lease that already has an id.
    pub(super) fn insert_as(&mut self, id: LeaseId, lease: Lease) {
        self.by_deadline.insert((lease.deadline_ms, id));
        self.by_position.insert(lease.position, id);
        self.kept_count += usize::from(lease.is_kept);
        let replaced = self.leases.insert(id, lease);
        debug_assert!(replaced.is_none(), "{id:?} was issued twice");
        debug_assert_eq!(self.by_deadline.len(), self.leases.len(), "every lease has one deadline");
    }

    pub(super) fn remove(&mut self, id: LeaseId) -> Option<Lease> {
        let lease = self.leases.remove(&id)?;
        let had_deadline = self.by_deadline.remove(&(lease.deadline_ms, id));
        debug_assert!(had_deadline, "{id:?} had no deadline");
        self.by_position.remove(&lease.position);
        self.kept_count -= usize::from(lease.is_kept);
        Some(lease)
    }

    pub(super) fn extend(&mut self, id: LeaseId, deadline_ms: u64) -> bool {
        let Some(lease) = self.leases.get_mut(&id) else { return false };
        self.by_deadline.remove(&(lease.deadline_ms, id));
        lease.deadline_ms = deadline_ms;
        self.by_deadline.insert((deadline_ms, id));
        debug_assert_eq!(self.by_deadline.len(), self.leases.len(), "every lease has one deadline");
        true
    }

    pub(super) fn set_age(&mut self, id: LeaseId, age_ms: u64) {
        self.leases.entry(id).and_modify(|lease| lease.age_ms = age_ms);
    }

    pub(super) fn set_verdict(&mut self, id: LeaseId, counts: bool) {
        self.leases.entry(id).and_modify(|lease| lease.verdict = Some(counts));
    }

    pub(super) fn defer_ack(&mut self, id: LeaseId) {
        self.leases.entry(id).and_modify(|lease| lease.is_ack_deferred = true);
    }

    pub(super) fn mark_untaken(&mut self, id: LeaseId) {
        self.leases.entry(id).and_modify(|lease| lease.is_untaken = true);
    }

    pub(super) fn mark_prefetched(&mut self, id: LeaseId) {
        self.leases.entry(id).and_modify(|lease| lease.is_prefetched = true);
    }

    /// The earliest lease deadline.
    pub(super) fn first_deadline_ms(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline_ms, _)| *deadline_ms)
    }

    /// Finds a lease that has expired by `now_ms`.
    pub(super) fn overdue(&self, now_ms: u64) -> Option<LeaseId> {
        self.by_deadline.first().filter(|(deadline_ms, _)| *deadline_ms <= now_ms).map(|(_, id)| *id)
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        for (id, lease) in &self.leases {
            require("a message has one lease", self.at(lease.position) == Some(*id))?;
            require("every lease expires", self.by_deadline.contains(&(lease.deadline_ms, *id)))?;
        }
        require("kept leases are counted", self.leases.values().filter(|it| it.is_kept).count() == self.kept_count)?;
        require("only current leases are indexed", [self.by_position.len(), self.by_deadline.len()] == [self.len(); 2])
    }
}
