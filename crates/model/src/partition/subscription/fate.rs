//! The ways in which a message ends in a subscription. [`PartitionMachine::end`] writes an end, and
//! [`PartitionMachine::fate`] reads one (docs/design/delivery.md).

use std::ops::Range;
use std::sync::Arc;

use super::outcomes::failures;
use super::{Outcomes, Position, Retry, SubscriptionState, count};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::{OffsetFilter, OffsetSet, PartitionMachine};

/// The replicated state of one message in one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Fate {
    /// The message hasn't ended. It may have a failed attempt.
    Open(Option<Retry>),
    /// The message has ended in this way.
    Ended(End),
    /// The message has ended, but the subscription has no record of how. It counts neither as acknowledged nor as a
    /// handled job.
    Unknown,
}

/// How a message has ended in a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// A consumer has acknowledged the message.
    Acknowledged,
    /// The message became a dead letter.
    Dead,
    /// The message expired before a consumer acknowledged it.
    Expired,
    /// A client has cancelled the message.
    Cancelled,
    /// The subscription doesn't deliver the message.
    Skipped(SkipReason),
}

/// Why a subscription doesn't deliver a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SkipReason {
    /// The filter doesn't match the message.
    Filter,
    /// The message lies before the subscription's start, or before its last seek.
    Start,
    /// When the subscription was created, the queue's job was handled or belonged to another subscription.
    HandledBefore,
    /// The filter or the route has failed for the message, and has made no dead letter.
    Failed,
    /// The log no longer has the message.
    Removed,
}

impl End {
    /// Whether this end allows a queue to free the job. A dead job must wait until its letter is published, because the
    /// unsent letters are deleted with their subscription.
    fn handles_job(self) -> bool {
        match self {
            Self::Acknowledged | Self::Expired | Self::Cancelled => true,
            Self::Dead | Self::Skipped(_) => false,
        }
    }
}

/// Messages that have ended in the same way.
pub(super) struct Ended {
    pub(super) end: End,
    /// The number of the messages. Older commands, and very large ones, count more messages than they list.
    pub(super) count: u64,
    pub(super) offsets: Vec<Range<Offset>>,
    /// Whether the messages are added to the subscription's [`Outcomes`]. Replicas of released versions record outcomes
    /// only for certain commands, and all replicas must reach the same state.
    pub(super) has_outcome: bool,
}

impl Ended {
    /// Skipped messages that are only counted. Their offsets needn't be stored, because the filter or the log shows
    /// later that they were skipped.
    pub(super) fn skipped(reason: SkipReason, count: u64) -> Self {
        Self { end: End::Skipped(reason), count, offsets: Vec::new(), has_outcome: false }
    }
}

impl PartitionMachine {
    /// Records the end of settled messages: in the subscription's counters, in its outcomes, and in a queue's record of
    /// handled jobs. All ends pass through here, except the messages that a trim removes. The trim counts those itself,
    /// and has nothing to record for them.
    pub(super) fn end(&mut self, subscription: SubscriptionId, ended: &Ended) {
        let log = self.log_start()..self.next_offset;
        let Some(state) = self.subscriptions.states.get_mut(&subscription) else { return };
        if ended.count == 0 && ended.offsets.is_empty() {
            return;
        }

        let excluded = &mut self.subscriptions.excluded;
        let counter = match ended.end {
            End::Acknowledged => &mut state.tally.acknowledged,
            End::Dead => &mut state.tally.dead_lettered,
            End::Expired => &mut state.tally.expired,
            End::Cancelled => &mut Arc::make_mut(state.outcomes.get_or_insert_default()).cancelled_total,
            End::Skipped(SkipReason::Filter) => &mut excluded.entry(subscription).or_default().filtered,
            End::Skipped(SkipReason::Failed) => &mut excluded.entry(subscription).or_default().failed,
            End::Skipped(SkipReason::Removed) => &mut state.tally.lost,
            // These two reasons follow from where the subscription started, and have no counter.
            End::Skipped(SkipReason::Start | SkipReason::HandledBefore) => return,
        };
        count(counter, ended.count);

        if ended.has_outcome {
            let in_log = ended.offsets.iter().map(|range| range.start.max(log.start)..range.end.min(log.end));
            let offsets: OffsetSet = in_log.collect();
            Arc::make_mut(state.outcomes.get_or_insert_default()).add(ended.end, ended.count, &offsets);
            if ended.end == End::Cancelled {
                state.skip(&offsets, &self.deleted);
            }
        }

        if let Some(handled) = self.parts.jobs.handled.as_mut().filter(|_| ended.end.handles_job()) {
            ended.offsets.iter().for_each(|range| handled.insert(range));
        }
    }

    /// Undoes [`PartitionMachine::end`] for a message that is redriven. The counters keep the earlier end.
    pub(super) fn reopen(&mut self, subscription: SubscriptionId, position: Position) {
        let outcomes = self.subscriptions.states.get_mut(&subscription).and_then(|state| state.outcomes.as_mut());
        if let Some(outcomes) = outcomes {
            Arc::make_mut(outcomes).remove(position);
        }
        if let Some(handled) = &mut self.parts.jobs.handled {
            handled.remove(position.offset());
        }
    }

    /// The fate of a message in a subscription that starts at `start`. A filter's skips aren't stored, so the caller
    /// says whether the filter `matches` the message.
    pub fn fate(&self, subscription: SubscriptionId, start: Offset, position: Position, matches: bool) -> Fate {
        let offset = position.offset();
        let unbegun = self.initial_state(start);
        let state = self.subscriptions.get(subscription).unwrap_or(&unbegun);
        let no_outcomes = Outcomes::default();
        let outcomes = state.outcomes.as_deref().unwrap_or(&no_outcomes);
        let skipped = |reason: SkipReason| Fate::Ended(End::Skipped(reason));
        // A rewind lists the older messages that it keeps, whereas a new subscription lists the jobs that it skips.
        let is_rewound = |filter: &Arc<OffsetFilter>| !filter.skips_listed && filter.skips(offset);

        if outcomes.cancelled.contains(offset) {
            Fate::Ended(End::Cancelled)
        } else if offset < self.first_offset() || offset >= self.next_offset || self.deleted.contains(offset) {
            skipped(SkipReason::Removed)
        } else if offset < state.start {
            skipped(SkipReason::Start)
        } else if !state.is_settled(position) {
            Fate::Open(state.retries.get(&position).cloned())
        } else if outcomes.dead.contains(offset) {
            Fate::Ended(End::Dead)
        } else if outcomes.expired.contains(offset) {
            Fate::Ended(End::Expired)
        } else if outcomes.ends.as_ref().is_some_and(|ends| ends.has_failed(offset)) {
            skipped(SkipReason::Failed)
        } else if !matches {
            skipped(SkipReason::Filter)
        } else if state.last_seek.is_some() && state.skipped.as_ref().is_some_and(is_rewound) {
            skipped(SkipReason::Start)
        } else if state.skipped.as_ref().is_some_and(|skipped| skipped.skips(offset)) {
            // An export adds the messages that a filter or a route has failed to `skipped`, so in an imported partition
            // the reason is unknown.
            if self.is_imported() { Fate::Unknown } else { skipped(SkipReason::HandledBefore) }
        } else if self.lacks_end(state, outcomes, position) {
            Fate::Unknown
        } else {
            Fate::Ended(End::Acknowledged)
        }
    }

    /// Whether a settled message may have an end that the subscription hasn't recorded.
    fn lacks_end(&self, state: &SubscriptionState, outcomes: &Outcomes, position: Position) -> bool {
        if outcomes.failures != failures(state.tally) || position.offset() < outcomes.complete_from {
            return true;
        }
        match &outcomes.ends {
            Some(ends) => ends.is_unrecorded(position),
            // At feature level 5, only a queue's record of handled jobs can show that a settled job was skipped.
            None => self.jobs().handled.as_ref().is_some_and(|handled| handled.lacks(position.offset())),
        }
    }
}
