//! Replays what the leaders of 0.4.0 and 0.5.0 proposed about a queue's jobs. No leader proposes it any more.
//!
//! Such a leader *announced* the unhandled jobs, removed them a day later, and had the partition count them. It also
//! made the jobs that a deleted subscription still owed unhandled again, even if another subscription had handled them.
//! No new subscription gets these *abandoned* jobs.

use std::ops::Range;

use super::Handled;
use crate::ids::{Offset, SubscriptionId};
use crate::partition::{OffsetFilter, OffsetSet, PartitionMachine};

impl Handled {
    /// The bitmap for a backup or a mirror. Their format has no abandoned jobs. A subscription did handle those, so a
    /// new subscription of the copy must not run them again.
    pub(in crate::partition) fn exported(mut self) -> Self {
        self.offsets |= &std::mem::take(&mut self.abandoned);
        self
    }
}

impl PartitionMachine {
    /// Applies [`JobsStep::Confirm`](super::JobsStep::Confirm).
    pub(super) fn confirm_all_but(&mut self, needed: &OffsetSet) -> Option<()> {
        let handled = self.parts.jobs.handled.as_mut()?;
        let assumed = handled.floor..std::mem::take(&mut handled.assumed_end).min(self.next_offset);
        handled.offsets |= &OffsetSet::from_iter(self.deleted.kept(assumed)).without(needed);
        Some(())
    }

    /// Applies [`JobsStep::Announce`](super::JobsStep::Announce).
    pub(super) fn announce(&mut self, time_ms: u64, added: OffsetSet, withdrawn: &OffsetSet) -> Option<()> {
        let log = self.log_start()..self.next_offset;
        let handled = self.parts.jobs.handled.as_mut()?;
        handled.announced.change(|set| *set -= withdrawn);
        let added = handled.unhandled_of(added.within(&log)).without(&handled.announced.selected(|_| true));
        handled.announced.add(time_ms, added);
        Some(())
    }

    /// Applies [`EndsStep::Abandon`](crate::partition::subscription::EndsStep::Abandon).
    pub(in crate::partition) fn abandon(&mut self, subscription: SubscriptionId, mut owed: OffsetSet) {
        let is_known = self.subscriptions.get(subscription).is_some();
        if let Some(handled) = self.parts.jobs.handled.as_mut().filter(|_| is_known) {
            owed &= &handled.offsets;
            handled.offsets -= &owed;
            handled.abandoned |= &owed;
        }
        self.subscriptions.end(subscription);
    }

    /// Computes the values that [`Handled::removed`] and [`Handled::removed_announced_ms`] will have after a removal.
    /// `select` reduces a set of announced messages to those that are being removed.
    pub(super) fn count_unhandled(&self, select: impl Fn(&mut OffsetSet)) -> (u64, u64) {
        let Some(handled) = &self.parts.jobs.handled else { return (0, 0) };
        let mut count = handled.removed;
        let mut latest_ms = handled.removed_announced_ms;
        for (time_ms, announced) in handled.announced.batches() {
            let mut removed = handled.unhandled_of(announced.clone());
            select(&mut removed);
            self.deleted.ranges().for_each(|range| removed.remove_range(&range));
            if !removed.is_empty() {
                count = count.saturating_add(removed.len());
                latest_ms = latest_ms.max(time_ms);
            }
        }
        (count, latest_ms)
    }

    /// The filter of a new subscription that gets only the announced jobs in `range` that none of the `others` owes.
    pub(super) fn announced_and_not_left_to(
        &self,
        others: &[SubscriptionId],
        handled: &Handled,
        range: Range<Offset>,
    ) -> OffsetFilter {
        let announced = handled.unhandled_of(handled.announced.selected(|_| true));
        let mut listed = announced.without(&handled.abandoned).within(&range);
        for state in others.iter().filter_map(|id| self.subscriptions.get(*id)) {
            state.unsettled(range.clone(), &self.deleted).for_each(|unsettled| listed.remove_range(&unsettled));
        }
        OffsetFilter { range, listed, skips_listed: false }
    }
}
