//! Tells an acknowledged message from one that a subscription has skipped (docs/design/delivery.md).
//!
//! An ack stores nothing but the settled position. So a settled message counts as acknowledged only if no other end is
//! recorded for it. [`Outcomes`](super::Outcomes) records the dead, expired and cancelled messages. [`Ends`], the
//! *record of ends*, adds the messages for which a filter or a route has failed, and those whose ends are unknown.
//!
//! A message's *end* is the way in which its delivery has finished, such as an ack, an expiry or a skip by the filter.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::outcomes::failures;
use super::{Position, Settlement, Snapshot, SubscriptionState, Subscriptions};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::{OffsetSet, PartitionMachine};
use crate::sabotage::{Bug, is_planted};

/// The most intervals with which [`Unrecorded`] lists the messages whose ends are unknown. Beyond that, the intervals
/// are joined, and the ends of the messages between them count as unknown too.
const UNRECORDED_INTERVALS_MAX: usize = 64;

/// The [`Ends`] of each subscription that has them.
pub(in crate::partition) type EndsBySubscription = BTreeMap<SubscriptionId, Ends>;

/// A command that changes the record of how messages have ended. It needs feature level 6. A new variant needs a new
/// command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EndsStep {
    /// Begin a subscription's record of ends, or note that its filter has changed.
    NoteFilter {
        /// The subscription.
        subscription: SubscriptionId,
        /// The filter with which the subscription reads from now on.
        filter: FilterVersion,
    },
    /// Confirm a queue's new bitmap of handled jobs. Only old logs list jobs here, which were handled before it began.
    Confirm(OffsetSet),
    /// Only for replay: remove a deleted subscription, and make the jobs that it owed unhandled again.
    Abandon {
        /// The subscription.
        subscription: SubscriptionId,
        /// The jobs that the subscription still had to process.
        owed: OffsetSet,
    },
    /// Drop the unsent dead letters with numbers below `next`. Their messages don't become handled.
    DropLetters {
        /// The subscription.
        subscription: SubscriptionId,
        /// The number of the first dead letter that stays.
        next: u32,
    },
    /// Drop the error texts of these messages, which the log no longer has. An error text often quotes its message, so
    /// it must be removed too.
    DropErrors(OffsetSet),
}

/// Identifies a subscription's filter without its text, which an erasure would have to remove from the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FilterVersion {
    /// The hash of the filter's text; `None`: the subscription has no filter.
    hash: Option<u64>,
    /// Whether the subscription was ever updated. A new record of ends can't know whether an update has changed the
    /// filter, so it assumes that.
    was_updated: bool,
}

impl FilterVersion {
    /// Describes a filter. The empty text is no filter.
    pub fn new(text: &str, was_updated: bool) -> Self {
        Self { hash: (!text.is_empty()).then(|| xxh3_64(text.as_bytes())), was_updated }
    }
}

/// A subscription's record of ends: the part of its [`Outcomes`](super::Outcomes) that needs feature level 6.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::partition) struct Ends {
    /// The hash of the filter that has skipped messages since `unrecorded` was last extended.
    filter_hash: Option<u64>,
    /// The messages for which the filter or the route has failed, and which didn't become dead letters.
    pub(super) failed: OffsetSet,
    unrecorded: Option<Unrecorded>,
}

/// The messages that were settled while the record was incomplete.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Unrecorded {
    settled: Snapshot,
    extent: Incomplete,
}

/// Describes where a subscription's record of ends is incomplete: up to which offset settled messages may lack a
/// recorded end, and what is still known about those messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Incomplete {
    /// The ends of the messages from this offset on are recorded.
    end: Offset,
    /// Whether a message without a recorded end may have been skipped, although the present filter matches it. If not,
    /// each matching message was handled, and only the kind of its end is unknown.
    may_have_skips: bool,
}

impl Incomplete {
    fn join(self, other: Self) -> Self {
        Self { end: self.end.max(other.end), may_have_skips: self.may_have_skips || other.may_have_skips }
    }
}

impl Unrecorded {
    fn covers(&self, position: Position) -> bool {
        position.offset() < self.extent.end && self.settled.is_settled(position)
    }
}

impl Ends {
    /// Whether a settled message was skipped after a failure.
    pub(super) fn has_failed(&self, offset: Offset) -> bool {
        self.failed.contains(offset)
    }

    /// Whether a message was settled while the record was incomplete.
    pub(super) fn is_unrecorded(&self, position: Position) -> bool {
        self.unrecorded.as_ref().is_some_and(|it| it.covers(position))
    }

    /// Forgets the end of a message that is redriven.
    pub(super) fn reopen(&mut self, position: Position) {
        self.failed.remove_range(&(position.offset()..position.offset().next()));
        if let Some(unrecorded) = &mut self.unrecorded {
            unrecorded.settled.unsettle(position);
            unrecorded.settled.limit_intervals(UNRECORDED_INTERVALS_MAX);
        }
    }

    /// Whether [`Ends::forget_before`] would change the record.
    pub(super) fn has_messages_before(&self, end: Offset) -> bool {
        self.failed.first().is_some_and(|first| first < end)
            || self.unrecorded.as_ref().is_some_and(|it| it.extent.end <= end)
    }

    pub(super) fn forget_before(&mut self, end: Offset) {
        self.failed.remove_before(end);
        self.unrecorded.take_if(|it| it.extent.end <= end);
    }

    /// The record after a seek. It keeps the filter's hash, and forgets all ends.
    pub(super) fn after_seek(&self) -> Self {
        Self { filter_hash: self.filter_hash, ..Self::default() }
    }
}

impl SubscriptionState {
    pub(super) fn ends(&self) -> Option<&Ends> {
        self.outcomes.as_ref()?.ends.as_ref()
    }

    pub(super) fn ends_mut(&mut self) -> Option<&mut Ends> {
        let outcomes = self.outcomes.as_mut().filter(|it| it.ends.is_some())?;
        Arc::make_mut(outcomes).ends.as_mut()
    }

    /// Whether the subscription has a record of ends that knows this filter.
    pub fn has_noted(&self, filter: FilterVersion) -> bool {
        self.ends().is_some_and(|ends| ends.filter_hash == filter.hash)
    }

    /// The messages that a settlement cancels, although a transaction has settled them just before. Only the first end
    /// of a message counts, so the caller ignores these cancellations. The result is empty without a record of ends,
    /// because replicas of feature level 5 record both ends.
    pub(super) fn overtaken_cancels(&self, settlement: &Settlement, cancelled: &OffsetSet) -> OffsetSet {
        let mut overtaken = OffsetSet::default();
        if cancelled.is_empty() || self.ends().is_none() {
            return overtaken;
        }

        for (lane, settled) in &settlement.settled {
            let Some(known) = self.lanes.get(lane) else { continue };
            for places in settled.intervals().filter(|places| known.contains(places.start)) {
                // The positions of a delayed lane don't follow the offsets, so only the first one names its message.
                let end = known.first_unsettled(places.start).min(places.end).offset;
                let first = places.start.offset;
                let end = if lane.delayed { first.checked_add(1).unwrap_or(first) } else { end };
                cancelled.runs(first..end).for_each(|run| overtaken.insert_range(&run));
            }
        }
        overtaken
    }

    /// Marks the ends of all messages before `end` that are settled now as unknown.
    pub(super) fn forget_ends(&mut self, end: Offset) {
        self.extend_unrecorded(Incomplete { end, may_have_skips: true });
    }

    fn extend_unrecorded(&mut self, extent: Incomplete) {
        let mut settled = self.settled_positions();
        settled.limit_intervals(UNRECORDED_INTERVALS_MAX);
        // An export keeps only `extent.end`, and treats the ends of all earlier messages as unknown. So that offset
        // must not lie beyond the settled messages.
        let extent = Incomplete { end: extent.end.min(settled.end_offset()), ..extent };
        if extent.end <= self.start {
            return;
        }

        if let Some(ends) = self.ends_mut() {
            let extent = ends.unrecorded.as_ref().map_or(extent, |earlier| earlier.extent.join(extent));
            ends.unrecorded = Some(Unrecorded { settled, extent });
        }
    }

    /// Begins the record of ends if there is none, and stores the filter's hash in it. `incomplete` describes the
    /// messages whose ends the record has missed.
    fn note_filter(&mut self, filter: FilterVersion, incomplete: Option<Incomplete>) {
        let outcomes = Arc::make_mut(self.outcomes.get_or_insert_default());
        if outcomes.ends.is_none() {
            // These two fields mark missing ends at feature level 5. `unrecorded` does that from now on, so they are
            // reset, or they would make later ends look unknown too.
            outcomes.failures = failures(self.tally);
            outcomes.complete_from = Offset::ZERO;
        }
        outcomes.ends.get_or_insert_default().filter_hash = filter.hash;

        if let Some(extent) = incomplete {
            self.extend_unrecorded(extent);
        }
    }
}

impl Subscriptions {
    pub(in crate::partition) fn ends(&self) -> EndsBySubscription {
        self.states.iter().filter_map(|(id, state)| Some((*id, state.ends()?.clone()))).collect()
    }

    pub(in crate::partition) fn has_ends(&self) -> bool {
        self.states.values().any(|state| state.ends().is_some())
    }

    pub(in crate::partition) fn set_ends(&mut self, all: EndsBySubscription) {
        for (id, ends) in all {
            if let Some(state) = self.states.get_mut(&id) {
                Arc::make_mut(state.outcomes.get_or_insert_default()).ends = Some(ends);
            }
        }
    }
}

impl PartitionMachine {
    /// Applies a step, and returns whether it was accepted.
    pub(in crate::partition) fn apply_ends_step(&mut self, step: EndsStep) -> bool {
        match step {
            // A partition that is being imported gets this state from its source.
            _ if self.is_importing() => return false,
            EndsStep::NoteFilter { subscription, filter } => {
                let incomplete = self.missed_ends(subscription, filter);
                let Some(state) = self.subscriptions.states.get_mut(&subscription) else { return false };
                state.note_filter(filter, incomplete);
            }
            EndsStep::Confirm(handled) => self.confirm_handled(handled),
            EndsStep::Abandon { subscription, owed } => self.abandon(subscription, owed),
            EndsStep::DropLetters { subscription, next } => {
                return self.subscriptions.dead_letters_sent(subscription, next).is_ok();
            }
            EndsStep::DropErrors(removed) => {
                self.subscriptions.states.values_mut().for_each(|state| state.drop_errors(&removed));
            }
        }
        true
    }

    /// Finds the ends that a subscription's record has missed, because the record hasn't begun or knows another filter.
    fn missed_ends(&self, subscription: SubscriptionId, filter: FilterVersion) -> Option<Incomplete> {
        let state = self.subscriptions.get(subscription)?;
        let excluded = self.subscriptions.excluded(subscription);
        let with_skips = |end: Offset| Incomplete { end, may_have_skips: true };

        if let Some(ends) = state.ends() {
            // An import resets the count of filtered messages, so an imported partition may have filtered some although
            // the count is zero.
            let has_filtered = ends.filter_hash.is_some() && (excluded.filtered > 0 || self.is_imported());
            let has_changed = ends.filter_hash != filter.hash && !is_planted(Bug::FilterChangeUnnoted);
            return (has_filtered && has_changed).then(|| with_skips(self.next_offset));
        }

        // A seek may have restored a snapshot, which settles messages without saying how they ended.
        if excluded.failed > 0 || state.last_seek.is_some() || (filter.was_updated && excluded.filtered > 0) {
            return Some(with_skips(self.next_offset));
        }

        // The backup commands before 0.4.0 copy no outcomes, not even the cancellations.
        let lacks_outcomes = match &state.outcomes {
            Some(outcomes) => outcomes.failures != failures(state.tally),
            None => failures(state.tally) > 0 || self.is_imported(),
        };
        let complete_from = state.outcomes.as_ref().map(|it| it.complete_from).filter(|from| *from > state.start);
        let without_outcomes = lacks_outcomes.then_some(Incomplete { end: self.next_offset, may_have_skips: false });
        without_outcomes.into_iter().chain(complete_from.map(with_skips)).reduce(Incomplete::join)
    }

    /// Whether the subscription's record of ends has missed the end of the message at `offset`, if that is settled. The
    /// next [`EndsStep::NoteFilter`] would mark that end as unknown.
    pub fn has_missed_end(&self, subscription: SubscriptionId, filter: FilterVersion, offset: Offset) -> bool {
        self.missed_ends(subscription, filter).is_some_and(|incomplete| offset < incomplete.end)
    }

    /// A subscription's state for a backup or a mirror. Their format has no [`Ends`], so this translates the record
    /// into fields of feature level 5. That way, no skipped message shows as acknowledged in the copy. If `filter` is
    /// `None`, only the stored record is translated, without the ends that it has missed.
    pub(in crate::partition) fn exported_state(
        &self,
        subscription: SubscriptionId,
        filter: Option<FilterVersion>,
    ) -> Option<SubscriptionState> {
        let mut state = self.subscriptions.get(subscription)?.clone();
        if let Some(filter) = filter.filter(|_| !self.is_importing()) {
            state.note_filter(filter, self.missed_ends(subscription, filter));
        }
        let Some(outcomes) = state.outcomes.as_mut().filter(|it| it.ends.is_some()).map(Arc::make_mut) else {
            return Some(state);
        };

        let ends = outcomes.ends.take().unwrap_or_default();
        let unrecorded_end = ends.unrecorded.map_or(Offset::ZERO, |it| it.extent.end);
        outcomes.complete_from = outcomes.complete_from.max(unrecorded_end);
        state.skip(&ends.failed, &self.deleted);
        Some(state)
    }
}
