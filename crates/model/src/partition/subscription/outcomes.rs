//! Records the settled messages of a subscription that weren't acknowledged, so that the state of any message can be
//! looked up without reading the log (ADR 0117).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ends::Ends;
use super::{
    DeadLetter, DeliveryCounters, Exclusions, Position, Retry, Settlement, SubscriptionChanged, SubscriptionRejected,
    SubscriptionState, count,
};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::trace::Notes;
use crate::partition::{Deleted, OffsetFilter, OffsetSet, PartitionMachine};

/// The size of a partition's dead and expired messages from which the oldest are forgotten.
const OUTCOMES_BYTES_MAX: usize = 1 << 20;

/// The sizes of a partition's cancelled and of its skipped messages from which no further one can be cancelled.
const CANCELLED_BYTES_MAX: usize = 2 << 20;
const SKIPPED_BYTES_MAX: usize = 5 << 20;

/// The number of a subscription's dead letters whose error is kept.
const ERRORS_KEPT: usize = 100;

/// The [`Outcomes`] of each subscription that has any.
pub type OutcomesBySubscription = BTreeMap<SubscriptionId, Arc<Outcomes>>;

/// The dead, expired and cancelled messages of a subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes {
    /// [`failures`] after the last recorded settlement. Any other value shows that some weren't recorded.
    pub(super) failures: u64,
    /// Earlier messages may be missing from the sets.
    pub(super) complete_from: Offset,
    pub(super) dead: OffsetSet,
    pub(super) expired: OffsetSet,
    pub(super) cancelled: OffsetSet,
    /// The attempts and the error of the newest dead letters, the oldest first.
    pub(super) errors: VecDeque<(Offset, u32, String)>,
    cancelled_total: u64,
    /// `None` until a leader of feature level 6 has begun this part of the record. Encoded apart.
    #[serde(skip)]
    pub(super) ends: Option<Ends>,
}

/// The replicated state of one message in one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MessageState {
    /// It isn't settled. It may have a failed attempt.
    Unsettled(Option<Retry>),
    /// It was acknowledged, if the subscription's filter matches it.
    Done,
    /// It became a dead letter. The attempts and the error are 0 and empty once they are forgotten.
    Dead(u32, String),
    /// It has expired.
    Expired,
    /// It was cancelled.
    Cancelled,
    /// It is gone, the subscription has skipped it, or its end wasn't recorded.
    Unknown,
}

/// The number of a subscription's dead letters and expired messages.
pub(super) fn failures(tally: DeliveryCounters) -> u64 {
    tally.dead_lettered.wrapping_add(tally.expired)
}

/// An upper limit for the encoded size of a set. It depends only on the offsets, so all replicas agree on it.
fn size(set: &OffsetSet) -> usize {
    /// Roaring keeps 65,536 offsets in at most 8 KiB, and each in at most two bytes.
    const BLOCK_BYTES: u64 = 8 << 10;
    const BLOCK_OVERHEAD_BYTES: u64 = 8;
    let Some((first, last)) = set.first().zip(set.last()) else { return 0 };
    let blocks = ((last.get() >> 16) - (first.get() >> 16) + 1).min(set.len());
    let bytes = set.len().saturating_mul(2).min(blocks.saturating_mul(BLOCK_BYTES));
    usize::try_from(bytes.saturating_add(blocks.saturating_mul(BLOCK_OVERHEAD_BYTES)))
        .unwrap_or(usize::MAX)
        .min(usize::MAX >> 16)
}

impl Outcomes {
    fn bytes(&self) -> usize {
        let errors: usize = self.errors.iter().map(|(.., error)| error.len() + size_of::<(u64, u64)>()).sum();
        self.sets().map(size).sum::<usize>() + errors
    }

    /// The sets that may be forgotten. A seek needs all of `cancelled`.
    fn sets(&self) -> impl Iterator<Item = &OffsetSet> {
        [&self.dead, &self.expired].into_iter().chain(self.ends.iter().map(|ends| &ends.failed))
    }

    fn has_messages_before(&self, end: Offset) -> bool {
        self.sets().any(|set| set.first().is_some_and(|first| first < end))
            || self.ends.as_ref().is_some_and(|ends| ends.has_messages_before(end))
    }

    fn forget_before(&mut self, end: Offset) {
        self.complete_from = self.complete_from.max(end);
        [&mut self.dead, &mut self.expired].into_iter().for_each(|set| set.remove_before(end));
        self.errors.retain(|(offset, ..)| *offset >= end);
        self.ends.iter_mut().for_each(|ends| ends.forget_before(end));
    }

    fn add_dead(&mut self, offset: Offset, attempts: u32, error: String) {
        self.dead.insert(offset);
        self.errors.push_back((offset, attempts, error));
        self.errors.drain(..self.errors.len().saturating_sub(ERRORS_KEPT));
    }

    /// Forgets the older half of the errors, or of the largest set if the sets take more room.
    fn shrink(&mut self) {
        let are_errors_larger = self.bytes() > 2 * self.sets().map(size).sum::<usize>();
        let largest = self.sets().max_by_key(|set| size(set)).filter(|_| !are_errors_larger);
        match largest.and_then(|set| set.nth(set.len() / 2)?.checked_add(1)) {
            Some(end) => self.forget_before(end),
            None if self.errors.is_empty() => {
                (self.dead, self.expired) = Default::default();
                self.ends.iter_mut().for_each(|ends| ends.failed = OffsetSet::default());
            }
            None => drop(self.errors.drain(..self.errors.len().div_ceil(2))),
        }
    }
}

impl SubscriptionState {
    /// The number of messages that were cancelled.
    pub fn cancelled_total(&self) -> u64 {
        self.outcomes.as_ref().map_or(0, |it| it.cancelled_total)
    }

    /// Adds cancelled messages to the [skipped](Self::skipped) ones. That costs about a bit each, where settling their
    /// positions ahead of the dispatcher would cost an interval each.
    pub(super) fn skip(&mut self, offsets: &OffsetSet, deleted: &Deleted) {
        let Some((first, end)) = offsets.first().zip(offsets.last().and_then(|last| last.checked_add(1))) else {
            return;
        };
        let empty = || Arc::new(OffsetFilter { range: first..first, listed: OffsetSet::default(), skips_listed: true });
        let skipped = Arc::make_mut(self.skipped.get_or_insert_with(empty));
        let (old, new) = (skipped.range.clone(), skipped.range.start.min(first)..skipped.range.end.max(end));
        if skipped.skips_listed {
            skipped.listed |= offsets;
        } else {
            let added = deleted.kept(new.start..old.start).chain(deleted.kept(old.end..new.end));
            added.for_each(|kept| skipped.listed.insert_range(&kept));
            skipped.listed -= offsets;
        }
        skipped.range = new;
    }

    /// Follows the log start.
    pub(super) fn trim_outcomes(&mut self, log_start: Offset) {
        let is_gone = |set: &OffsetSet| set.first().is_some_and(|first| first < log_start);
        let outcomes = self.outcomes.as_mut().filter(|it| is_gone(&it.cancelled) || it.has_messages_before(log_start));
        if let Some(outcomes) = outcomes.map(Arc::make_mut) {
            outcomes.forget_before(log_start);
            outcomes.cancelled.remove_before(log_start);
        }
        if let Some(skipped) = self.skipped.as_mut().filter(|it| is_gone(&it.listed)) {
            Arc::make_mut(skipped).trim_to(log_start);
        }
    }

    /// Forgets the outcome of a message that is redriven.
    pub(super) fn forget_outcome(&mut self, position: Position) {
        let offset = position.offset();
        if let Some(outcomes) = self.outcomes.as_mut().map(Arc::make_mut) {
            outcomes.dead.remove_range(&(offset..offset.next()));
            outcomes.expired.remove_range(&(offset..offset.next()));
            outcomes.errors.retain(|(other, ..)| *other != offset);
            outcomes.ends.iter_mut().for_each(|ends| ends.reopen(position));
        }
    }

    /// Records a dead letter that a route's transaction has just made. Feature level 5 doesn't record such letters.
    pub(super) fn record_routed_letter(&mut self, letter: DeadLetter) {
        if let Some(outcomes) = self.outcomes.as_mut().filter(|it| it.ends.is_some()).map(Arc::make_mut) {
            count(&mut outcomes.failures, 1);
            outcomes.add_dead(letter.offset, letter.attempts, letter.error);
        }
    }
}

impl PartitionMachine {
    /// The state of a message in a subscription that starts at `start`.
    pub fn message_state(&self, subscription: SubscriptionId, start: Offset, position: Position) -> MessageState {
        let (offset, none) = (position.offset(), Outcomes::default());
        let unbegun = SubscriptionState::begun(start, self.first_offset());
        let state = self.subscriptions.get(subscription).unwrap_or(&unbegun);
        let outcomes = state.outcomes.as_deref().unwrap_or(&none);
        // Without a record of ends, only a queue's record of handled jobs can show that a settled job was skipped.
        let is_unhandled = || self.jobs().handled.as_ref().is_some_and(|handled| handled.lacks(offset));

        if outcomes.cancelled.contains(offset) {
            MessageState::Cancelled
        } else if offset < state.start || offset >= self.next_offset || self.deleted.contains(offset) {
            MessageState::Unknown
        } else if !state.is_settled(position) {
            MessageState::Unsettled(state.retries.get(&position).cloned())
        } else if outcomes.dead.contains(offset) {
            let found = outcomes.errors.iter().rfind(|(other, ..)| *other == offset);
            let (_, attempts, error) = found.cloned().unwrap_or_default();
            MessageState::Dead(attempts, error)
        } else if outcomes.expired.contains(offset) {
            MessageState::Expired
        } else if outcomes.failures != failures(state.tally)
            || offset < outcomes.complete_from
            || state.skipped.as_ref().is_some_and(|skipped| skipped.skips(offset))
            || outcomes.ends.as_ref().map_or_else(is_unhandled, |ends| ends.denies_acknowledgement(position))
        {
            MessageState::Unknown
        } else {
            MessageState::Done
        }
    }

    /// Whether a further message may be cancelled.
    pub fn has_room_for_cancellations(&self) -> bool {
        let skipped = self.subscriptions.states.values().filter_map(|state| state.skipped.as_ref());
        let outcomes = self.subscriptions.states.values().filter_map(|state| state.outcomes.as_ref());
        skipped.map(|it| it.listed.bytes()).sum::<usize>() < SKIPPED_BYTES_MAX
            && outcomes.map(|it| size(&it.cancelled)).sum::<usize>() < CANCELLED_BYTES_MAX
    }

    /// Applies a settlement, and records its outcomes. `cancelled` become settled too.
    pub(in crate::partition) fn settle_with_outcomes(
        &mut self,
        settlement: Settlement,
        (notes, exclusions): (&Notes, &Exclusions),
        cancelled: OffsetSet,
    ) -> Result<SubscriptionChanged, SubscriptionRejected> {
        let (id, log) = (settlement.subscription, self.log_start()..self.next_offset);
        let before = self.subscriptions.get(id).map_or(0, |state| failures(state.tally));
        let dead = Vec::from_iter(settlement.dead.iter().map(|(_, it)| (it.offset, it.attempts, it.error.clone())));
        let overtaken = self.subscriptions.get(id).map(|state| state.overtaken_cancels(&settlement, &cancelled));
        let cancelled = cancelled.without(&overtaken.unwrap_or_default());
        let changed = self.settle(settlement, notes, Some(exclusions).filter(|it| !it.is_empty()))?;
        let cancelled = cancelled.within(&log);
        if let Some(handled) = &mut self.parts.jobs.handled {
            cancelled.runs(log.clone()).for_each(|run| handled.insert(&run));
        }
        let Some(state) = self.subscriptions.states.get_mut(&id) else { return Ok(changed) };
        state.skip(&cancelled, &self.deleted);
        let outcomes = Arc::make_mut(state.outcomes.get_or_insert_default());
        if std::mem::replace(&mut outcomes.failures, failures(state.tally)) != before {
            outcomes.complete_from = log.end;
        }
        count(&mut outcomes.cancelled_total, cancelled.len());
        outcomes.cancelled |= &cancelled;
        notes.expired().for_each(|it| outcomes.expired.insert_range(&(it.start.max(log.start)..it.end.min(log.end))));
        for (offset, attempts, error) in dead.into_iter().filter(|(offset, ..)| log.contains(offset)) {
            outcomes.add_dead(offset, attempts, error);
        }
        outcomes.errors.drain(..outcomes.errors.len().saturating_sub(ERRORS_KEPT));
        self.limit_outcomes();
        Ok(changed)
    }

    /// Shrinks the largest record while all together are too large.
    pub(in crate::partition) fn limit_outcomes(&mut self) {
        let all = self.subscriptions.states.values_mut().filter_map(|state| state.outcomes.as_mut());
        let mut all = Vec::from_iter(all);
        while all.iter().map(|it| it.bytes()).sum::<usize>() > OUTCOMES_BYTES_MAX
            && let Some(largest) = all.iter_mut().max_by_key(|it| it.bytes())
        {
            Arc::make_mut(largest).shrink();
        }
    }

    /// Follows a seek: cancelled messages stay settled, and the others may get new outcomes. A `snapshot` has settled
    /// messages whose outcomes it doesn't tell.
    pub(in crate::partition) fn reset_outcomes(&mut self, subscription: SubscriptionId, is_snapshot: bool) {
        let Some(state) = self.subscriptions.states.get_mut(&subscription) else { return };
        let Some(old) = state.outcomes.take() else { return };
        let Outcomes { cancelled, cancelled_total, ends, .. } = Arc::unwrap_or_clone(old);
        state.skip(&cancelled, &self.deleted);

        let ends = ends.as_ref().map(Ends::after_seek);
        let complete_from = if is_snapshot && ends.is_none() { self.next_offset } else { Offset::ZERO };
        let new = Outcomes { failures: failures(state.tally), complete_from, ends, ..Outcomes::default() };
        state.outcomes = Some(Arc::new(Outcomes { cancelled, cancelled_total, ..new }));
        if is_snapshot {
            state.forget_ends(self.next_offset);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_expired_messages_do_not_displace_a_cancellation() {
        let set = |offsets: std::ops::Range<u64>| {
            OffsetSet::from_iter([Offset::new(offsets.start)..Offset::new(offsets.end)])
        };
        let mut outcomes = Outcomes { cancelled: set(0..1), expired: set(1..10_000_000), ..Outcomes::default() };
        assert!(outcomes.bytes() > OUTCOMES_BYTES_MAX);
        outcomes.shrink();
        assert!(outcomes.bytes() < OUTCOMES_BYTES_MAX && outcomes.complete_from > Offset::new(5_000_000));
        assert_eq!(outcomes.cancelled, set(0..1));
    }
}
