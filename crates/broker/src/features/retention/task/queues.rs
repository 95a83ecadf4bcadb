//! Decides which jobs of a queue stay, which of them count towards its limits, and frees the others.
//!
//! A job is *owed* by a subscription that has yet to finish it, and *handled* once any subscription has finished it. A
//! job that is neither is *unhandled*.

use std::ops::Range;

use quorate_consensus::{Counted, Exempt};
use quorate_model::Offset;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::jobs::{HANDLED_BYTES_MAX, Handled, JobsStep};
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::sabotage::{Bug, is_planted};

use super::RetentionState;
use super::freeing::Unneeded;
use super::plan::{END, FirstKept, QueueStep, RemovalTimes, Space};
use crate::delivery::dispatch::Dispatch;
use crate::delivery::owed::OwedByAll;
use crate::features::retention::engine::{Blocker, queue_limits};
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::kept_times::KeptTimes as _;

/// For so many periods, a new leader doesn't count the handled jobs that it hasn't searched yet towards the limits.
const SEARCH_PERIODS: u64 = 60;

/// The readable jobs of a partition at one moment, with their sizes.
pub(super) struct StoredJobs {
    pub(super) all: OffsetSet,
    /// The offsets and the bytes of the log segments.
    segments: Vec<(Range<Offset>, u64)>,
    end: Offset,
    appended_bytes: u64,
}

/// The jobs that stay, by reason.
struct KeptJobs {
    owed: OffsetSet,
    unhandled: OffsetSet,
    /// The dead-lettered jobs that a redrive can still reopen.
    failed: OffsetSet,
    /// The jobs that have ended lately, and whose states clients may still read.
    finished: OffsetSet,
    /// The jobs that count towards the queue's limits.
    counted: OffsetSet,
}

impl StoredJobs {
    /// Estimates the size of some jobs. All jobs of one log segment count as equally large.
    pub(super) fn bytes_of(&self, jobs: &OffsetSet) -> u64 {
        let share = |(offsets, bytes): &(Range<Offset>, u64)| {
            u128::from(*bytes) * u128::from(jobs.count(offsets)) / u128::from(self.all.count(offsets).max(1))
        };
        u64::try_from(self.segments.iter().map(share).sum::<u128>()).unwrap_or(u64::MAX)
    }

    fn counted(&self, jobs: &OffsetSet) -> Counted {
        let bytes = self.bytes_of(jobs);
        Counted { messages: jobs.len(), bytes, log_end: self.end, appended_bytes: self.appended_bytes }
    }
}

impl LedPartition<'_> {
    /// Proposes the trim, segment boundary or rewrite that is due. Returns the reason why the oldest job stays.
    pub(super) async fn free_jobs(
        &self,
        dispatch: &Dispatch,
        state: &mut RetentionState,
    ) -> Result<Option<Blocker>, ApiError> {
        let space = self.space();
        let Some(times) = self.removal_times(space) else { return Ok(None) };
        let subscriptions = self.look(|machine| machine.subscriptions().len());
        let owed = dispatch.scans.owed_by_all(self).await;
        let (settled, holder) = self.settled(&owed);
        let stored = self.stored_jobs();
        let kept = self.kept_jobs(state, &stored, &owed, times);

        let unneeded = stored.all.clone().without(&kept.owed).without(&kept.unhandled).without(&kept.failed);
        let is_affordable =
            |from: &Offset| stored.bytes_of(&unneeded.clone().within(&(*from..END))) <= self.held_bytes_max();
        let first = FirstKept {
            settled,
            unhandled: kept.unhandled.first().unwrap_or(END),
            failed: kept.failed.first().unwrap_or(END),
            exported: self.cluster.cleanup.holds.lowest(self.group.id()).filter(is_affordable).unwrap_or(END),
            finished: kept.finished.first().unwrap_or(END),
        };
        let step = QueueStep::choose(first, times, |end, time_ms| self.last_end_before(end, time_ms));
        self.note_settled(dispatch, settled, holder.as_ref()).await?;
        self.set_exempt(step, first, stored.counted(&kept.counted));

        // Without a subscription, the jobs just wait for the first one.
        let has_consumer = self.map.consumers_of(self.id.topic).next().is_some();
        self.cluster.cleanup.update(self.group.id(), |work| {
            work.needed = Some((first.deliverable(), owed.seeks, subscriptions));
            work.unhandled = kept.unhandled.first().filter(|_| has_consumer).map(|first| (first, kept.unhandled.len()));
        });
        self.limit_bitmap(&stored).await?;
        let is_short = space != Space::Ample;
        self.close_segment_if_due(state, first.deliverable_or_exported(), times.kept_ms, is_short).await?;

        let obstacle = match step {
            QueueStep::Trim(end) => self.trim(dispatch, state, end, owed.seeks).await.map(|()| None)?,
            QueueStep::WaitForDeduplication(_) => Some(Blocker::Deduplication),
            QueueStep::ConsiderRewrite => {
                let offsets = unneeded.without(&kept.finished).within(&(Offset::ZERO..first.exported));
                let unneeded = Unneeded { offsets, oldest_kept: first.deliverable(), old_ms: times.old_ms, is_short };
                self.begin_freeing_if_due(state, &stored, unneeded).await?
            }
        };
        // A queue that fills up names the larger part of what fills it, even if that isn't the oldest.
        let filler = holder.clone().filter(|_| is_short && kept.owed.len() > kept.unhandled.len());
        Ok(obstacle.or(filler).or(first.blocker(holder, has_consumer)))
    }

    fn space(&self) -> Space {
        if self.group.has_voter_with_low_disk() {
            return Space::Exhausted;
        }
        // Finished jobs must not fill the disk, so space counts as short from half of the queue's limit on.
        let is_half_full = queue_limits(&self.map, &self.topic).reached(&self.group.progress().borrow(), 2).is_some();
        if is_half_full || self.group.has_voter_with_short_disk() { Space::Short } else { Space::Ample }
    }

    fn removal_times(&self, space: Space) -> Option<RemovalTimes> {
        let queue_ms = space.shortened(self.map.cleanup(self.id.topic).acknowledged_ms?);
        let kept_ms = queue_ms.max(self.map.retained_by_pubsub_ms(self.id.topic));
        Some(RemovalTimes::of(kept_ms, self.now_ms(), self.purgeable_until_ms()))
    }

    fn stored_jobs(&self) -> StoredJobs {
        let (start, end, appended_bytes, segments) = self.look(|machine| {
            let retained = machine.retained();
            (machine.first_offset(), retained.end, retained.appended_bytes, retained.sizes())
        });
        StoredJobs { all: self.group.kept_set(start..end), segments, end, appended_bytes }
    }

    /// Sorts the jobs that stay. The bitmap is read after the positions in `by_all`, so that a job which is
    /// acknowledged in between isn't taken for unhandled.
    fn kept_jobs(
        &self,
        state: &mut RetentionState,
        stored: &StoredJobs,
        by_all: &OwedByAll,
        times: RemovalTimes,
    ) -> KeptJobs {
        // Jobs that are newer than the positions count as owed.
        let mut owed = stored.all.clone().within(&(by_all.end..END));
        let mut counted = owed.clone();
        for (_, of_holder) in &by_all.holders {
            owed |= &of_holder.offsets;
            counted |= &of_holder.offsets.clone().within(&(Offset::ZERO..of_holder.searched_end));
        }
        // A new leader has yet to search the log. Finished jobs must not make it refuse publishers meanwhile.
        counted |= &if state.periods < SEARCH_PERIODS { self.unhandled_of(&owed) } else { owed.clone() };

        let rest = stored.all.clone().without(&owed);
        let keeps_unhandled = self.map.keeps_unhandled(self.id.topic) || self.is_copy();
        let unhandled = if keeps_unhandled { self.unhandled_of(&rest) } else { OffsetSet::default() };
        counted |= &unhandled;
        counted &= &stored.all;

        let finished_ms = if is_planted(Bug::FinishedJobFreedAtOnce) { 0 } else { times.kept_ms };
        let mut finished = state.recently_unfinished.update(&counted, self.cluster.env.wall_clock_ms(), finished_ms);
        finished &= &rest;
        let failed_lately = |handled: &Handled| handled.failed.selected(|time_ms| time_ms > times.old_ms);
        let mut failed = self.look(|machine| machine.jobs().handled.as_ref().map(failed_lately).unwrap_or_default());
        failed &= &rest;
        KeptJobs { owed, unhandled, failed, finished, counted }
    }

    /// Tells the Raft group which jobs count towards the queue's limits.
    fn set_exempt(&self, step: QueueStep, first: FirstKept, counted: Counted) {
        let held_bytes = self.cluster.cleanup.update(self.group.id(), |work| work.held_bytes);
        // Nothing else would limit the jobs that a Pub/Sub subscription retains, or that no rewrite may free.
        let is_retained = self.map.retained_by_pubsub_ms(self.id.topic) > 0;
        let held_max = if self.group.has_voter_with_short_disk() { 0 } else { self.held_bytes_max() };
        let counts_all = is_retained || held_bytes > held_max || is_planted(Bug::SettledCountsTowardsLimit);
        let end = match step {
            _ if !is_retained => first.settled.min(first.unhandled),
            QueueStep::WaitForDeduplication(end) => end,
            QueueStep::Trim(_) | QueueStep::ConsiderRewrite => Offset::ZERO,
        };
        let exempt = Exempt { end, bytes: self.bytes_before(end), counted: (!counts_all).then_some(counted) };
        self.cluster.cleanup.update(self.group.id(), |work| {
            work.exempt = exempt;
            if step != QueueStep::ConsiderRewrite {
                work.held_bytes = 0;
            }
        });
        self.cluster.cleanup.set_queue_limits(self.group, &self.cluster.map.current());
    }

    /// Keeps the bitmap from outgrowing a checkpoint. A queue that drops unhandled jobs forgets the older half of it.
    /// Any other queue refuses publishers.
    async fn limit_bitmap(&self, stored: &StoredJobs) -> Result<(), ApiError> {
        let bytes = self.look(|machine| machine.jobs().handled.as_ref().map_or(0, Handled::bytes));
        let is_full = bytes > HANDLED_BYTES_MAX && !self.is_copy();
        let keeps_unhandled = self.map.keeps_unhandled(self.id.topic);
        self.cluster.cleanup.update(self.group.id(), |work| work.is_bitmap_full = is_full && keeps_unhandled);
        match stored.all.nth(stored.all.len() / 2) {
            Some(middle) if is_full && !keeps_unhandled => {
                self.propose(CleanupStep::Jobs(JobsStep::Forget(middle))).await
            }
            _ => Ok(()),
        }
    }
}
