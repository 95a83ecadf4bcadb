//! Uncommitted delivery outcomes. They take effect once their [`Settlement`] is committed.

use std::collections::BTreeMap;

use super::{KeyHash, Lane, LanePosition, Position, Retry, Settled, WaiterId};
use crate::ids::Offset;
use crate::partition::OffsetSet;
use crate::partition::subscription::DeadLetter;
use crate::partition::trace::{Observation, TraceOutcome};

/// The content of the next settlement, and the actions to run when it commits.
#[derive(Clone, Debug, Default)]
pub(super) struct Pending {
    pub(super) settled: BTreeMap<Lane, Settled>,
    pub(super) retries: Vec<(Position, Retry)>,
    pub(super) dead: Vec<(Position, DeadLetter)>,
    pub(super) acknowledged: u64,
    pub(super) expired: u64,
    pub(super) cancelled: OffsetSet,
    pub(super) observed: Vec<Observation>,
    /// Whether a request or a message waits for the commit. Skipped messages alone aren't urgent.
    pub(super) urgent: bool,
    pub(super) on_commit: OnCommit,
}

/// The actions to run when a settlement commits.
#[derive(Clone, Debug, Default)]
pub(super) struct OnCommit {
    /// Retries to schedule. A retry must not start before the failed attempt is committed.
    pub(super) scheduled: Vec<Position>,
    /// Messages that stop blocking their ordering key.
    pub(super) freed: Vec<(KeyHash, Position)>,
    pub(super) answers: Vec<Answer>,
    /// Number of dead letters in the settlement.
    pub(super) dead_letters: usize,
    /// The messages that the settlement ends as expired. [`Dispatcher::inspect`](super::Dispatcher::inspect) needs them
    /// to tell such a message from one that was acknowledged after its expiry.
    pub(super) expired: OffsetSet,
}

/// The answer to an ack, nack or lease extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    /// The request that is answered.
    pub waiter: WaiterId,
    /// The request's outcome.
    pub outcome: Outcome,
}

/// The outcome of an ack, nack or lease extension.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The request took effect.
    Done,
    /// The message had been settled before.
    AlreadySettled,
    /// The request had no effect: the lease has ended, and the message was or will be redelivered.
    LeaseLost,
}

impl Pending {
    pub(super) fn settle(&mut self, lane: Lane, places: std::ops::Range<LanePosition>) {
        self.settled.entry(lane).or_default().insert(places);
    }

    /// Counts a settled message as expired, and adds that outcome to the trace notes.
    pub(super) fn expire(&mut self, offset: Offset) {
        self.expired += 1;
        self.observed.push((offset, TraceOutcome::Expired, None));
        self.on_commit.expired.insert(offset);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.settled.is_empty() && self.retries.is_empty() && self.dead.is_empty() && self.cancelled.is_empty()
    }
}
