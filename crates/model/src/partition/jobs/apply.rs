//! Applies the commands that change a partition's [`Jobs`](super::Jobs).

use std::ops::Range;

use super::{BeginRecorded, Handled, JobsStep};
use crate::ids::{Offset, SubscriptionId};
use crate::machine::Change;
use crate::partition::rewrite::Tombstones;
use crate::partition::subscription::{Lane, SubscriptionChanged, SubscriptionState};
use crate::partition::{OffsetFilter, OffsetSet, PartitionMachine};
use crate::sabotage::{Bug, is_planted};

fn single(offset: Offset) -> Range<Offset> {
    offset..offset.checked_add(1).unwrap_or(offset)
}

impl PartitionMachine {
    /// Applies a step to the partition's jobs. Returns the changes for storage, or `None` if the step is refused.
    pub(in crate::partition) fn apply_jobs_step(&mut self, index: u64, step: JobsStep) -> Option<Vec<Change>> {
        let log = self.log_start()..self.next_offset;

        match step {
            JobsStep::BeginFreeing(purpose, offsets) if self.rewrites().running.is_none() && !purpose.compacts => {
                self.parts.jobs.freeing = Some(offsets.within(&log));
                return Some(self.begin_rewrite(index, purpose));
            }
            JobsStep::BeginFreeing(..) => return None,
            JobsStep::FinishFreeing { generation, time_ms, seeks, subscriptions } => {
                let is_running = self.rewrites().running.as_ref().is_some_and(|it| it.generation == generation);
                let are_known = self.subscriptions.ids().all(|id| subscriptions.binary_search(&id).is_ok());
                let is_unmoved = seeks == self.subscriptions.seeks() || is_planted(Bug::RewriteIgnoresSeek);
                return (is_running && are_known && is_unmoved).then(|| self.finish_freeing(index, time_ms))?;
            }
            // A partition that is being imported gets the bitmap of handled jobs from its source.
            _ if self.is_importing() => return None,
            JobsStep::Record(true) => self.record_handled(),
            JobsStep::Record(false) => {
                self.parts.jobs.handled.take_if(|handled| handled.closed_at.is_some_and(|end| end <= log.start));
                self.parts.jobs.handled.as_mut().map(|handled| handled.closed_at.get_or_insert(log.end));
            }
            JobsStep::Confirm(needed) => self.confirm_all_but(&needed)?,
            JobsStep::Announce { time_ms, added, withdrawn } => self.announce(time_ms, added, &withdrawn)?,
            JobsStep::Forget(offset) => self.forget_jobs_before(offset.min(log.end)),
        }

        Some(Vec::new())
    }

    fn finish_freeing(&mut self, index: u64, time_ms: u64) -> Option<Vec<Change>> {
        let freed = self.parts.jobs.freeing.clone()?;
        // Deleted messages don't count as unhandled. They are counted first, because finishing the rewrite forgets
        // which messages were deleted.
        let removed = self.count_unhandled(|set| *set &= &freed);
        let changes = self.finish_rewrite(index, time_ms, Tombstones::default())?;
        if let Some(handled) = &mut self.parts.jobs.handled {
            (handled.removed, handled.removed_announced_ms) = removed;
            handled.offsets |= &freed;
            handled.offsets.remove_before(handled.floor);
            handled.offsets.compress();
            handled.announced.change(|set| *set -= &freed);
            handled.failed.change(|set| *set -= &freed);
            handled.abandoned -= &freed;
        }
        self.parts.jobs.freeing = None;
        self.parts.jobs.freed = freed;
        Some(changes)
    }

    /// Applies [`EndsStep::Confirm`](crate::partition::subscription::EndsStep::Confirm).
    pub(in crate::partition) fn confirm_handled(&mut self, mut earlier: OffsetSet) {
        let Some(handled) = self.parts.jobs.handled.as_mut().filter(|it| !it.is_confirmed()) else { return };

        // A redrive may have been applied since the leader proposed this command. Its jobs stay unhandled.
        let retries = self.subscriptions.states().values().flat_map(SubscriptionState::retries);
        let redriven = retries.filter(|(_, retry)| retry.attempts == 0);
        redriven.for_each(|(position, _)| earlier.remove_range(&single(position.offset())));

        handled.assumed_end = Offset::ZERO;
        handled.offsets |= &earlier.within(&(handled.floor..self.next_offset));
    }

    /// Opens the bitmap of handled jobs, or reopens a closed one. Messages that a subscription has already read count
    /// as handled until the leader confirms the bitmap.
    fn record_handled(&mut self) {
        let has_lanes = !self.lanes.end_offsets().is_empty();
        let read_to = |state: &SubscriptionState| {
            let last = state.lanes().get(&Lane::LOG).and_then(|settled| settled.intervals().next_back());
            last.filter(|_| !has_lanes).map_or(self.next_offset, |places| places.end.offset.min(self.next_offset))
        };
        let new = || {
            let assumed_end = self.subscriptions.states().values().map(read_to).max().unwrap_or_default();
            Handled { floor: self.log_start(), assumed_end, ..Handled::default() }
        };
        let new = self.parts.jobs.handled.is_none().then(new);
        self.parts.jobs.handled = self.parts.jobs.handled.take().or(new).map(|it| Handled { closed_at: None, ..it });
    }

    fn forget_jobs_before(&mut self, end: Offset) {
        let removed = self.count_unhandled(|set| *set = std::mem::take(set).within(&(Offset::ZERO..end)));
        if let Some(handled) = &mut self.parts.jobs.handled {
            (handled.removed, handled.removed_announced_ms) = removed;
            handled.forget_before(end);
        }
    }

    /// Drops the state of the jobs before the log start, and counts the announced ones as removed. Call it before the
    /// deleted ranges are trimmed, because deleted jobs must not be counted.
    pub(in crate::partition) fn trim_jobs(&mut self) {
        let log_start = self.log_start();
        self.forget_jobs_before(log_start);
        self.parts.jobs.freed.remove_before(log_start);
    }

    pub(in crate::partition) fn begin_recorded(&mut self, begin: BeginRecorded) -> SubscriptionChanged {
        let BeginRecorded { subscription, start, takes_unhandled } = begin;
        let start = self.promised_start(start);
        self.record_handled();
        let is_new = self.subscriptions.get(subscription).is_none() && !is_planted(Bug::DefaultStartIsLatest);
        let Some(mut skipped) = takes_unhandled.filter(|_| is_new).and_then(|it| self.handled_before(start, &it))
        else {
            return self.subscriptions.begin(subscription, start, self.first_offset());
        };
        let first = skipped.first_kept(skipped.range.start);
        skipped.trim_to(first);
        let changed = self.subscriptions.begin(subscription, first, self.first_offset());
        let skips_any = skipped.kept(skipped.range.clone()).next().is_some_and(|kept| kept != skipped.range);
        if skips_any {
            self.subscriptions.set_skipped_if_room(subscription, skipped);
        }
        changed
    }

    /// Builds the filter of the messages before `end` that a new subscription skips: the handled ones.
    fn handled_before(&self, end: Offset, others: &[SubscriptionId]) -> Option<OffsetFilter> {
        let handled = self.parts.jobs.handled.as_ref()?;
        let range = handled.first_unhandled().max(self.first_offset()).min(end)..end;
        if !others.is_empty() {
            return Some(self.announced_and_not_left_to(others, handled, range));
        }
        let mut listed = handled.offsets.clone();
        listed |= &handled.abandoned;
        Some(OffsetFilter { listed: listed.within(&range), range, skips_listed: true })
    }
}
