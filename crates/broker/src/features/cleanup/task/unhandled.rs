//! Announces the messages that nobody has handled, and decides for how long they stay (docs/design/retention.md). An
//! announcement is a command with the messages' offsets and the time. From then on, the status reports them, and every
//! replica counts them when they are removed.

use std::time::Duration;

use quorate_model::meta::unhandled::{UNHANDLED_MS, Unhandled};
use quorate_model::partition::OffsetSet;
use quorate_model::partition::jobs::{HANDLED_BYTES_MAX, Handled, JobsStep};
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{Offset, PartitionMachine, Retention};
use tokio::time::Instant;
use tracing::warn;

use super::queue_plan::{END, FirstKept};
use super::usage::Usage;
use super::{CleanupState, LedPartition};
use crate::features::cleanup::engine::has_just_removed;
use crate::platform::error::ApiError;

/// The value of `held_bytes_max` in a topic that has no limit on bytes.
const HELD_BYTES_DEFAULT: u64 = 1 << 30;

/// The least time between two warnings about one partition.
const WARNING_PAUSE: Duration = Duration::from_secs(600);

/// The messages of a queue that no subscription needs, and that stay nevertheless.
#[derive(Default)]
pub(super) struct KeptJobs {
    /// The unhandled jobs that haven't been reported for long enough yet, or that the topic keeps for good.
    pub(super) unhandled: OffsetSet,
    /// The dead-lettered jobs that can still be redriven.
    pub(super) failed: OffsetSet,
    /// The jobs that have ended lately, and whose states clients may still read.
    pub(super) finished: OffsetSet,
    /// The messages that count towards the queue's limits.
    pub(super) counted: OffsetSet,
}

impl KeptJobs {
    /// The oldest message of each kind, together with the settled offset. The result has no hold of an export yet.
    pub(super) fn first_offsets(&self, settled: Offset) -> FirstKept {
        FirstKept {
            settled,
            unhandled: self.unhandled.first().unwrap_or(END),
            failed: self.failed.first().unwrap_or(END),
            exported: END,
            finished: self.finished.first().unwrap_or(END),
        }
    }

    /// The queue's messages that no subscription needs, and that are neither kept as unhandled nor as failed.
    pub(super) fn unneeded_in(&self, usage: &Usage) -> OffsetSet {
        usage.present.clone().without(&usage.needed).without(&self.unhandled).without(&self.failed)
    }
}

impl LedPartition<'_> {
    pub(super) fn handled(&self) -> Option<Handled> {
        self.look(|machine| machine.jobs().handled.clone())
    }

    /// Whether a mirror or a restore is importing the partition. It then gets the record of its handled messages from
    /// its source, and must not change that record itself.
    pub(super) fn is_copy(&self) -> bool {
        self.map.is_importing(self.id.topic) || self.look(PartitionMachine::is_importing)
    }

    async fn propose_jobs(&self, step: JobsStep) -> Result<(), ApiError> {
        self.propose(CleanupStep::Jobs(step)).await
    }

    /// Starts or closes the record of handled messages, and limits its size. A closed record is dropped once all its
    /// messages are removed, and the status no longer reports their removal.
    pub(super) async fn keep_record(&self, is_wanted: bool) -> Result<(), ApiError> {
        let now_ms = self.cluster.env.wall_clock_ms();
        let (bytes, is_open, has_ended) = self.look(|machine| {
            let handled = machine.jobs().handled.as_ref();
            let is_gone = |end: Offset| end <= machine.log_start();
            let has_ended =
                handled.is_some_and(|it| it.closed_at.is_some_and(is_gone) && !has_just_removed(it, now_ms));
            (handled.map(Handled::bytes), handled.is_some_and(|it| it.closed_at.is_none()), has_ended)
        });
        if self.is_copy() {
            return Ok(());
        }
        if is_open != is_wanted || has_ended {
            // Only the newest map may close the record, because this node's map may lack a new subscription that uses
            // it.
            let newest = if is_wanted { None } else { self.with_newest_map().await };
            if is_wanted || newest.is_some_and(|it| it.map.recording_topics().all(|topic| topic != self.id.topic)) {
                self.propose_jobs(JobsStep::Record(is_wanted)).await?;
            }
            return Ok(());
        }
        let cleanup = self.map.cleanup(self.id.topic);
        let present = bytes.filter(|bytes| *bytes > HANDLED_BYTES_MAX).map(|_| self.contents().present);
        let is_refusing = present.is_some() && cleanup.unhandled == Unhandled::Keep;
        self.cluster.cleanup.update(self.group.id(), |work| work.is_record_full = is_refusing);
        if let Some(middle) = present.filter(|_| !is_refusing).and_then(|it| it.nth(it.len() / 2)) {
            self.announce_removal(middle).await?;
            self.propose_jobs(JobsStep::Forget(middle)).await?;
        }
        Ok(())
    }

    /// Announces the `unhandled` messages that aren't announced yet, and withdraws the announcements of all other
    /// messages before `known_end`. Later messages haven't been searched, so their announcements stay.
    async fn announce(
        &self,
        state: &mut CleanupState,
        unhandled: &OffsetSet,
        known_end: Offset,
    ) -> Result<(), ApiError> {
        let announced = self.look(|machine| Some(machine.jobs().handled.as_ref()?.announced.selected(|_| true)));
        let Some(announced) = announced.filter(|_| !self.is_copy()) else { return Ok(()) };
        let added = unhandled.clone().without(&announced);
        let withdrawn = announced.without(unhandled).within(&(Offset::ZERO..known_end));
        if added.is_empty() && withdrawn.is_empty() {
            return Ok(());
        }
        let cleanup = self.map.cleanup(self.id.topic);
        let warns = !added.is_empty() && cleanup.unhandled != Unhandled::Drop;
        self.propose_jobs(JobsStep::Announce { time_ms: self.cluster.env.wall_clock_ms(), added, withdrawn }).await?;
        if warns && state.warned.is_none_or(|at| at.elapsed() >= WARNING_PAUSE) {
            state.warned = Some(Instant::now());
            let partition = self.label();
            let messages = unhandled.len();
            match cleanup.is_queue {
                true => {
                    warn!(partition, messages, "no subscription takes some jobs; `quorate diagnose` has the remedy")
                }
                false => warn!(partition, messages, "retention will soon remove messages that nobody has handled"),
            }
        }
        Ok(())
    }

    /// Announces the unhandled messages before `end`, so that their removal is counted. Does nothing in a queue, whose
    /// review of its jobs has announced them already.
    pub(crate) async fn announce_removal(&self, end: Offset) -> Result<(), ApiError> {
        let Some(handled) = self.handled().filter(|_| !self.is_copy() && !self.map.cleanup(self.id.topic).is_queue)
        else {
            return Ok(());
        };
        let added = handled.unhandled_of(self.group.kept_set(self.look(PartitionMachine::first_offset)..end));
        if added.is_empty() {
            return Ok(());
        }
        let time_ms = self.cluster.env.wall_clock_ms();
        let withdrawn = OffsetSet::default();
        self.propose_jobs(JobsStep::Announce { time_ms, added, withdrawn }).await
    }

    /// Announces the unhandled dead letters that retention removes within a day.
    pub(super) async fn review_dead_letters(&self, state: &mut CleanupState) -> Result<(), ApiError> {
        let Some((handled, now_ms)) = self.handled().zip(self.now_ms()) else { return Ok(()) };
        let age_ms = self.topic.retention.age_ms.map(|age_ms| age_ms.saturating_sub(UNHANDLED_MS));
        let soon = Retention { age_ms, ..self.topic.retention };
        let (start, end, log_end) = self.look(|machine| {
            (machine.first_offset(), machine.retained().removable(&soon, now_ms), machine.next_offset())
        });
        let unhandled = handled.unhandled_of(self.group.kept_set(start..end.unwrap_or(start).max(start)));
        self.announce(state, &unhandled, log_end).await
    }

    /// Announces a queue's jobs again if they may have been announced before the topic became a queue. A dead-letter
    /// topic announces its messages too, and their time as unhandled jobs must not count from then.
    ///
    /// The map has only the time of the topic's last update. So a leader does this once, when it first finds the topic
    /// to be a queue, for all announcements before that update.
    pub(super) async fn renew_announcements(&self, state: &mut CleanupState) -> Result<(), ApiError> {
        if state.queue_since_ms.is_some() {
            return Ok(());
        }

        let updated_ms = self.map.topic_updated_ms(&self.topic);
        let earlier = self.handled().unwrap_or_default().announced.selected(|time_ms| time_ms < updated_ms);
        if !earlier.is_empty() && !self.is_copy() {
            // One command withdraws and adds them, so that a removal is counted at any moment.
            let time_ms = self.cluster.env.wall_clock_ms();
            self.propose_jobs(JobsStep::Announce { time_ms, added: earlier.clone(), withdrawn: earlier }).await?;
        }
        state.queue_since_ms = Some(updated_ms);
        Ok(())
    }

    /// Returns the jobs that wait in a queue without a consumer. They wait for the first subscription, so their
    /// announcements are withdrawn.
    pub(super) async fn review_waiting(&self, state: &mut CleanupState, usage: &Usage) -> Result<OffsetSet, ApiError> {
        self.announce(state, &OffsetSet::default(), usage.searched_end).await?;
        let waiting = |handled: Handled| handled.unhandled_of(usage.present.clone()).without(&handled.abandoned);
        Ok(self.handled().map_or_else(|| usage.present.clone(), waiting))
    }

    /// Announces the jobs that no subscription takes, and returns the unneeded jobs that must stay. A dead-lettered job
    /// stays if it has failed after `old_ms`. `retention_ms` is the age from which acknowledged jobs are removed now.
    pub(super) async fn review_jobs(
        &self,
        state: &mut CleanupState,
        usage: &Usage,
        old_ms: u64,
        retention_ms: u64,
    ) -> Result<KeptJobs, ApiError> {
        // The record is read after the positions, so a job that is acknowledged in between isn't unhandled.
        let Some(handled) = self.handled() else {
            return Ok(KeptJobs { counted: usage.needed.clone(), ..KeptJobs::default() });
        };
        let unneeded = usage.present.clone().without(&usage.needed);
        if !handled.is_confirmed() && !self.is_copy() {
            // Any of these jobs may turn out to be unhandled.
            return Ok(KeptJobs { unhandled: unneeded, counted: usage.needed.clone(), ..KeptJobs::default() });
        }

        let unhandled = handled.unhandled_of(unneeded.clone());
        self.announce(state, &unhandled, usage.searched_end).await?;

        let owed = usage.needed.clone().without(&usage.unsearched);
        let mut unfinished = unhandled.clone();
        unfinished |= &owed;
        let mut finished =
            state.recently_unfinished.update(&unfinished, self.cluster.env.wall_clock_ms(), retention_ms);
        finished &= &unneeded;
        finished -= &unhandled;

        let mut counted = owed;
        counted |= &handled.unhandled_of(usage.unsearched.clone());
        let unhandled = match self.map.cleanup(self.id.topic).unhandled_ms() {
            None => {
                // The topic keeps unhandled jobs for good, except abandoned jobs. Another consumer has handled those,
                // so they must not fill the queue.
                let for_good = unhandled.clone().without(&handled.abandoned);
                let mut kept = self.still_reported(unhandled.without(&for_good), usage, UNHANDLED_MS);
                kept |= &for_good;
                counted |= &for_good;
                kept
            }
            Some(_) if self.is_copy() => unhandled,
            Some(kept_ms) => self.still_reported(unhandled, usage, kept_ms),
        };

        let mut failed = self.failed_after(state, &handled, old_ms);
        failed &= &unneeded;
        Ok(KeptJobs { unhandled, failed, finished, counted })
    }

    /// The dead-lettered jobs that may have failed after `old_ms`. The record has no times for the failures before it
    /// began, so those jobs count as having failed when the topic became a queue.
    fn failed_after(&self, state: &CleanupState, handled: &Handled, old_ms: u64) -> OffsetSet {
        let mut failed = handled.failed.selected(|time_ms| time_ms > old_ms);
        if state.queue_since_ms.is_some_and(|since_ms| since_ms > old_ms) {
            let with_time = handled.failed.selected(|_| true);
            failed |= &self.look(PartitionMachine::dead_messages).without(&with_time);
        }
        failed
    }

    /// Selects the unhandled jobs that stay, which are those announced less than `kept_ms` ago. If they exceed
    /// `held_bytes_max`, the oldest of them don't stay.
    fn still_reported(&self, mut unhandled: OffsetSet, usage: &Usage, kept_ms: u64) -> OffsetSet {
        if unhandled.is_empty() {
            return unhandled;
        }
        // A time in the future comes from a wrong clock, and must not keep the jobs until then.
        let is_over = |time_ms: u64| self.now_ms().map_or(0, |now| now.abs_diff(time_ms)) >= kept_ms;
        unhandled -= &self.handled().unwrap_or_default().announced.selected(is_over);

        let bytes = usage.bytes_of(&unhandled);
        let limit = self.held_bytes_max();
        if bytes > limit {
            let excess = (u128::from(unhandled.len()) * u128::from(bytes - limit)).div_ceil(bytes.into());
            let first_kept = u64::try_from(excess).ok().and_then(|excess| unhandled.nth(excess));
            unhandled.remove_before(first_kept.unwrap_or(Offset::new(u64::MAX)));
        }
        unhandled
    }

    /// The most bytes that a partition keeps for unhandled jobs. As many more may stay for backups and mirrors. Nothing
    /// stays for either while a replica's disk is low.
    pub(super) fn held_bytes_max(&self) -> u64 {
        if self.group.has_voter_with_low_disk() { 0 } else { self.topic.retention.bytes.unwrap_or(HELD_BYTES_DEFAULT) }
    }
}
