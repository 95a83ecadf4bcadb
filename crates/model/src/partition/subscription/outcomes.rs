//! Records the settled messages of a subscription that weren't acknowledged, so that the state of any message can be
//! looked up without reading the log (docs/design/delivery.md).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::ends::Ends;
use super::{DeadLetter, DeliveryCounters, End, Position, SkipReason, SubscriptionState, count};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::{Deleted, OffsetFilter, OffsetSet, PartitionMachine};

/// The most bytes that the [`Outcomes`] of all subscriptions of a partition may take, without the cancelled messages.
/// Beyond that, the oldest outcomes are forgotten.
const OUTCOMES_BYTES_MAX: usize = 1 << 20;

/// The most bytes for the sets of cancelled messages, and for the sets of skipped messages, of all subscriptions of a
/// partition. At either limit, no further message can be cancelled.
const CANCELLED_BYTES_MAX: usize = 2 << 20;
const SKIPPED_BYTES_MAX: usize = 5 << 20;

/// The number of a subscription's dead letters whose error is kept.
const ERRORS_KEPT: usize = 100;

/// The [`Outcomes`] of each subscription that has any.
pub type OutcomesBySubscription = BTreeMap<SubscriptionId, Arc<Outcomes>>;

/// The dead, expired and cancelled messages of a subscription.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outcomes {
    /// The value of [`failures`] after the last settlement that recorded outcomes. If the subscription's counters give
    /// another value, some dead letters or expiries weren't recorded.
    pub(super) failures: u64,
    /// The sets are complete from this offset on. Earlier messages may be missing from them.
    pub(super) complete_from: Offset,
    pub(super) dead: OffsetSet,
    pub(super) expired: OffsetSet,
    pub(super) cancelled: OffsetSet,
    /// The offset, the number of attempts and the error text of the newest dead letters, the oldest first.
    pub(super) errors: VecDeque<(Offset, u32, String)>,
    pub(super) cancelled_total: u64,
    /// The record of ends; `None` until a leader of feature level 6 has begun it. A checkpoint stores it separately.
    #[serde(skip)]
    pub(super) ends: Option<Ends>,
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

    /// The sets whose oldest offsets may be forgotten to save space. `cancelled` isn't among them, because a seek must
    /// skip all cancelled messages again.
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

    /// Records that a number of `messages` have ended in the same way. `offsets` lists those that the log still has.
    pub(super) fn add(&mut self, end: End, messages: u64, offsets: &OffsetSet) {
        match end {
            End::Dead => self.dead |= offsets,
            End::Expired => self.expired |= offsets,
            End::Cancelled => self.cancelled |= offsets,
            End::Skipped(SkipReason::Failed) => self.ends.iter_mut().for_each(|ends| ends.failed |= offsets),
            // A settled message without an outcome was acknowledged, unless the filter or the log says otherwise.
            End::Acknowledged | End::Skipped(_) => {}
        }
        if matches!(end, End::Dead | End::Expired) {
            count(&mut self.failures, messages);
        }
    }

    /// Forgets the outcome of a message that is redriven.
    pub(super) fn remove(&mut self, position: Position) {
        let offset = position.offset();
        self.dead.remove_range(&(offset..offset.next()));
        self.expired.remove_range(&(offset..offset.next()));
        self.errors.retain(|(other, ..)| *other != offset);
        self.ends.iter_mut().for_each(|ends| ends.reopen(position));
    }

    pub(super) fn keep_errors(&mut self, letters: Vec<DeadLetter>) {
        self.errors.extend(letters.into_iter().map(|letter| (letter.offset, letter.attempts, letter.error)));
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
        let old = skipped.range.clone();
        let new = skipped.range.start.min(first)..skipped.range.end.max(end);
        if skipped.skips_listed {
            skipped.listed |= offsets;
        } else {
            let added = deleted.kept(new.start..old.start).chain(deleted.kept(old.end..new.end));
            added.for_each(|kept| skipped.listed.insert_range(&kept));
            skipped.listed -= offsets;
        }
        skipped.range = new;
    }

    /// Drops the outcomes and the skipped offsets of the messages before `log_start`, which retention has removed.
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

    /// Prepares the outcomes for a settlement that adds to them. A leader of an older version may have ended messages
    /// without recording how. In that case, the ends of all messages before `log_end` count as unknown.
    pub(super) fn resume_outcomes(&mut self, log_end: Offset) {
        let outcomes = self.outcomes.get_or_insert_default();
        if outcomes.failures != failures(self.tally) {
            let outcomes = Arc::make_mut(outcomes);
            outcomes.failures = failures(self.tally);
            outcomes.complete_from = log_end;
        }
    }

    /// The attempts and the error text of a dead message, while the subscription remembers them.
    pub fn error_of_dead(&self, offset: Offset) -> Option<(u32, String)> {
        let (_, attempts, error) = self.outcomes.as_ref()?.errors.iter().rfind(|(other, ..)| *other == offset)?;
        Some((*attempts, error.clone()))
    }
}

impl PartitionMachine {
    /// Whether a further message may be cancelled.
    pub fn has_room_for_cancellations(&self) -> bool {
        let skipped = self.subscriptions.states.values().filter_map(|state| state.skipped.as_ref());
        let outcomes = self.subscriptions.states.values().filter_map(|state| state.outcomes.as_ref());
        skipped.map(|it| it.listed.bytes()).sum::<usize>() < SKIPPED_BYTES_MAX
            && outcomes.map(|it| size(&it.cancelled)).sum::<usize>() < CANCELLED_BYTES_MAX
    }

    /// Shrinks the largest [`Outcomes`] until those of all subscriptions together fit into [`OUTCOMES_BYTES_MAX`].
    pub(in crate::partition) fn limit_outcomes(&mut self) {
        let all = self.subscriptions.states.values_mut().filter_map(|state| state.outcomes.as_mut());
        let mut all = Vec::from_iter(all);
        while all.iter().map(|it| it.bytes()).sum::<usize>() > OUTCOMES_BYTES_MAX
            && let Some(largest) = all.iter_mut().max_by_key(|it| it.bytes())
        {
            Arc::make_mut(largest).shrink();
        }
    }

    /// Resets a subscription's outcomes after a seek. Cancelled messages stay settled, and all other messages may end
    /// anew. `is_snapshot` says that the seek restored a snapshot, whose settled messages have unknown ends.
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
