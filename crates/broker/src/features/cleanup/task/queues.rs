//! Frees the log segments whose messages all subscriptions have settled (docs/design/retention.md).

use std::time::Duration;

use quorate_consensus::{Counted, Exempt};
use quorate_model::limits::LOG_SEGMENTS_PER_LIMIT;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand, PartitionMachine};
use tokio::time::Instant;
use tracing::debug;

use super::freeing::Unneeded;
use super::needed::Settled;
use super::queue_plan::{END, FirstKept, QueueStep, RemovalTimes};
use super::unhandled::KeptJobs;
use super::usage::Usage;
use super::{CleanupState, LedPartition};
use crate::delivery::dispatch::Dispatch;
use crate::features::cleanup::engine::{Blocker, OldestJob, queue_limits};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALL_TIMEOUT;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// The longest wait for the oldest needed message, so that a slow tier doesn't use up the time of the cleanup.
const OLDEST_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The least time between two closings of a log segment for its settled messages, unless space is short.
const CLOSING_PAUSE: Duration = Duration::from_secs(10);

impl LedPartition<'_> {
    /// Proposes the trim, segment boundary or rewrite that is due. Returns the reason why the oldest message stays.
    pub(super) async fn free_settled(&self, state: &mut CleanupState) -> Result<Option<Blocker>, ApiError> {
        let cleanup = self.map.cleanup(self.id.topic);
        let Some(topic_ms) = cleanup.acknowledged_ms else { return Ok(None) };
        let progress = *self.group.progress().borrow();
        let limits = queue_limits(&self.map, &self.topic);
        // Acknowledged messages must not fill the disk, so space counts as short from half of the queue's limit on.
        let is_short = limits.reached(&progress, 2).is_some() || self.group.has_voter_with_low_disk();
        let subscriptions_ms = self.acknowledged_retention_of_subscriptions_ms();
        let times = RemovalTimes::of(topic_ms, subscriptions_ms, is_short, self.now_ms(), self.purgeable_until_ms());
        let stuck_bytes = std::mem::take(&mut state.held_bytes);
        let begun = self.look(|machine| machine.subscriptions().len());
        let finished_ms = if is_planted(Bug::FinishedJobFreedAtOnce) { 0 } else { times.kept_ms };

        if self.has_jobs_to_abandon() {
            return Ok(None);
        }
        let Some(settled) = self.settled_by_any(state).await? else {
            self.count_waiting(state, finished_ms).await?;
            self.free_redriven(state, times.kept_ms, times.until_ms).await?;
            return Ok((progress.bytes > 0 && !self.is_partial_copy()).then_some(Blocker::NoSubscription));
        };

        // Find the messages that must stay. Only a queue looks at each message; other topics just trim.
        let usage = if cleanup.is_queue { Some(self.usage(state, &settled).await?) } else { None };
        let kept = match &usage {
            Some(usage) => self.review_jobs(state, usage, times.old_ms, finished_ms).await?,
            None => KeptJobs::default(),
        };
        let mut first = kept.first_offsets(settled.offset);
        self.note_settled(&settled, (first.deliverable(), settled.seeks, begun)).await;
        let unneeded = usage.as_ref().map(|usage| kept.unneeded_in(usage));
        first.exported = self.first_held_for_export(usage.as_ref(), unneeded.as_ref(), first.deliverable());
        self.close_segment_if_due(state, first.deliverable_or_exported(), times.kept_ms, is_short).await?;

        let last_end_before = |end: Offset, ms: u64| self.look(|machine| machine.retained().last_end_before(end, ms));
        let step = QueueStep::choose(first, times, last_end_before);
        self.exempt_unneeded(step, first, usage.as_ref(), &kept, stuck_bytes);

        match (step, usage.zip(unneeded)) {
            (QueueStep::Trim, _) => self.trim(state, first.any(), times.until_ms).await?,
            (QueueStep::WaitForDeduplication(_), _) => return Ok(Some(Blocker::Deduplication)),
            (QueueStep::ConsiderRewrite, Some((usage, unneeded))) => {
                let offsets = unneeded.without(&kept.finished).within(&(Offset::ZERO..first.exported));
                let unneeded = Unneeded { offsets, oldest_kept: first.deliverable(), old_ms: times.old_ms, is_short };
                let held_bytes = self.begin_freeing_if_due(state, &usage, unneeded).await?;
                state.held_bytes = held_bytes;
                self.cluster.cleanup.update(self.group.id(), |work| work.held_bytes = held_bytes);
            }
            (QueueStep::ConsiderRewrite, None) => {}
        }
        Ok(first.blocker(settled.blocker))
    }

    /// The first message that stays for a backup or a mirror, or [`END`]. A hold is ignored if it keeps more than
    /// `held_bytes_max` of otherwise unneeded messages. Only a queue has `usage` and `unneeded`.
    fn first_held_for_export(
        &self,
        usage: Option<&Usage>,
        unneeded: Option<&OffsetSet>,
        oldest_kept: Offset,
    ) -> Offset {
        let Some(from) = self.cluster.cleanup.holds.lowest(self.group.id()) else { return END };
        let held_bytes = match usage.zip(unneeded) {
            Some((usage, unneeded)) => usage.bytes_of(&unneeded.clone().within(&(from..END))),
            None => self.bytes_before(oldest_kept).saturating_sub(self.bytes_before(from)),
        };
        if held_bytes <= self.held_bytes_max() { from } else { END }
    }

    /// Exempts the messages that nobody needs from the queue's limits. `stuck_bytes` is the size of the unneeded
    /// messages that the last period couldn't free, because the topic allows no rewrite.
    fn exempt_unneeded(
        &self,
        step: QueueStep,
        first: FirstKept,
        usage: Option<&Usage>,
        kept: &KeptJobs,
        stuck_bytes: u64,
    ) {
        // Messages that a Pub/Sub subscription retains must count, or nothing would limit them.
        if self.acknowledged_retention_of_subscriptions_ms() > 0 {
            let end = if let QueueStep::WaitForDeduplication(end) = step { end } else { Offset::ZERO };
            self.set_exempt(end, None);
            return;
        }

        let keeps_unhandled = self.map.cleanup(self.id.topic).unhandled == Unhandled::Keep;
        let first_counted = if keeps_unhandled { first.settled.min(first.unhandled) } else { first.settled };
        // Beyond `held_bytes_max`, the messages that can't be freed count too, or nothing would limit them.
        let usage = usage.filter(|_| stuck_bytes <= self.held_bytes_max());
        self.set_exempt(first_counted, usage.map(|it| it.counted(&kept.counted)));
    }

    /// Frees the log segments before `free` whose messages were appended until `until_ms`.
    async fn trim(&self, state: &mut CleanupState, free: Offset, until_ms: u64) -> Result<(), ApiError> {
        // The lock comes first, because the map and the segments may change during the wait for it.
        let _trim_lock = self.group.lock_trims().await;

        // The newest map has every subscription whose creation was acknowledged. A later subscription is promised only
        // the messages from its creation on.
        let newest = self.with_newest_map().await;
        let Some(newest) = newest.filter(|it| it.map.cleanup(self.id.topic) == self.map.cleanup(self.id.topic)) else {
            return Ok(());
        };
        if let Some(Settled { offset, seeks, .. }) = newest.settled_by_any(state).await?
            && let Some(offset) = self.look(|machine| machine.retained().last_end_before(offset.min(free), until_ms))
        {
            self.begin_subscriptions_before_trim(offset).await?;
            self.announce_removal(offset).await?;
            self.propose(self.trim_step(offset, seeks)).await?;
            debug!(partition = self.label(), log_start = %offset, "settled messages are freed");
        }
        Ok(())
    }

    /// Trims a queue of dead letters that has no consumer, but a subscription in which redrives mark the letters that
    /// they have sent again. Those letters are handled, so the trim ends at the first unhandled letter.
    async fn free_redriven(&self, state: &mut CleanupState, kept_ms: u64, until_ms: u64) -> Result<(), ApiError> {
        let has_only_marks = |led: &Self| {
            let topic = led.id.topic;
            led.map.cleanup(topic).is_queue
                && !led.map.subscriptions_of(topic).is_empty()
                && led.map.consumers_of(topic).next().is_none()
                && !led.has_jobs_to_abandon()
        };
        let seeks = self.look(|machine| machine.subscriptions().seeks());
        let handled = self.handled().filter(|it| has_only_marks(self) && it.is_confirmed() && !self.is_copy());
        let free = handled.map_or(Offset::ZERO, |it| it.unhandled_of(self.contents().present).first().unwrap_or(END));
        let free = free.min(self.cluster.cleanup.holds.lowest(self.group.id()).unwrap_or(END));
        let free = free.min(self.look(PartitionMachine::stable_offset));
        self.close_segment_if_due(state, free, kept_ms, false).await?;

        let Some(offset) = self.look(|machine| machine.retained().last_end_before(free, until_ms)) else {
            return Ok(());
        };
        let _trim_lock = self.group.lock_trims().await;
        if self.with_newest_map().await.is_some_and(|newest| has_only_marks(&newest)) {
            self.propose(self.trim_step(offset, seeks)).await?;
        }
        Ok(())
    }

    /// The step that frees the messages before `offset`, which no subscription in the newest map needs. The map of a
    /// copy may still lack a subscription of its source, so that subscription must count the messages as lost.
    fn trim_step(&self, offset: Offset, seeks: u64) -> CleanupStep {
        if self.is_copy() {
            CleanupStep::TrimSettled { offset, seeks }
        } else {
            CleanupStep::TrimUnpromised { offset, seeks }
        }
    }

    /// Returns this partition with a cluster map that has every change acknowledged so far; `None` if the metadata
    /// leader doesn't answer, or the topic is gone.
    pub(super) async fn with_newest_map(&self) -> Option<Self> {
        let map = self.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await?;
        LedPartition::in_map(self.cluster, self.group, map)
    }

    fn bytes_before(&self, offset: Offset) -> u64 {
        self.look(|machine| machine.retained().bytes_before(offset))
    }

    /// Tells the Raft group that no message before `end` counts towards the queue's limits. `counted` has the later
    /// messages that count; without it, all of them do.
    fn set_exempt(&self, end: Offset, counted: Option<Counted>) {
        let counted = counted.filter(|_| !is_planted(Bug::SettledCountsTowardsLimit));
        let exempt = Exempt { end, bytes: self.bytes_before(end), counted };
        self.cluster.cleanup.update(self.group.id(), |work| work.exempt = exempt);
        self.cluster.cleanup.set_queue_limits(self.group, &self.cluster.map.current());
    }

    /// Makes only the unhandled jobs count towards the limits of a queue that has no consumer, and resets the queue's
    /// status.
    async fn count_waiting(&self, state: &mut CleanupState, retention_ms: u64) -> Result<(), ApiError> {
        if self.map.cleanup(self.id.topic).is_queue {
            let usage = self.contents();
            let waiting = self.review_waiting(state, &usage).await?;
            // A new subscription may finish these jobs before the next period. They must count as unfinished now, or
            // their states couldn't be read afterwards.
            state.recently_unfinished.update(&waiting, self.cluster.env.wall_clock_ms(), retention_ms);

            // Redriven letters can't be trimmed while an older letter waits. Once they exceed `held_bytes_max`, they
            // count too, or nothing would limit them.
            let held_bytes = usage.bytes_of(&usage.present.clone().without(&waiting));
            let is_redriven = !self.map.subscriptions_of(self.id.topic).is_empty();
            let counted = if is_redriven && held_bytes > self.held_bytes_max() { &usage.present } else { &waiting };
            self.set_exempt(Offset::ZERO, Some(usage.counted(counted)));
        }
        self.cluster.cleanup.update(self.group.id(), |work| {
            work.needed = None;
            work.held_bytes = 0;
            work.oldest = OldestJob::default();
        });
        Ok(())
    }

    /// Records the settled offset for the status. If the offset hasn't moved since the last period, also records the
    /// delivery time, the expiry and the attempts of its message. `needed` is the value for `Work::needed`.
    async fn note_settled(&self, settled: &Settled, needed: (Offset, u64, usize)) {
        let mut known = None;
        self.cluster.cleanup.update(self.group.id(), |work| {
            work.needed = Some(needed);
            work.needed_by.clone_from(&settled.blocker);
            if work.settled.replace(settled.offset) == Some(settled.offset) {
                known = Some(work.oldest);
            } else {
                work.block(None);
                work.oldest = OldestJob::default();
                work.held_bytes = 0;
            }
        });
        let Some(mut oldest) = known.filter(|_| matches!(settled.blocker, Some(Blocker::Subscription(_)))) else {
            return;
        };
        if oldest.due_ms.is_none()
            && let Some((due_ms, expires_ms)) = self.delivery_and_expiry_ms(settled.offset).await
        {
            oldest.due_ms = Some(due_ms);
            oldest.expires_ms = expires_ms;
        }
        let attempts = settled.holders.iter().filter_map(|it| it.failed.get(&settled.offset)).max();
        oldest.attempts = attempts.copied().unwrap_or(0);
        self.cluster.cleanup.update(self.group.id(), |work| work.oldest = oldest);
    }

    /// The delivery time and the expiry time of a message; 0 for one that isn't set. `None` if it can't be read.
    async fn delivery_and_expiry_ms(&self, offset: Offset) -> Option<(u64, u64)> {
        // A read from the tier may take longer than a period, so it is avoided if neither time could matter.
        let has_moved = offset < self.group.records().local_start();
        let has_delays = self.look(|machine| machine.lanes().delayed().next().is_some());
        if has_moved && !has_delays && !self.cluster.config.expires_without_subscriber {
            return Some((0, 0));
        }
        let read = tokio::time::timeout(OLDEST_READ_TIMEOUT, self.group.read(offset, 1)).await;
        let stored = read.ok()?.ok()?.into_iter().next()?;
        let found = records(&stored, self.id).ok()?.find(|(at, _)| *at == offset);
        Some(found.map_or((0, 0), |(_, record)| (record.options.deliver_at_ms, record.options.expire_at_ms)))
    }

    /// If the oldest needed message has expired, asks its subscription's actor to settle expired messages. If
    /// `retention.expire_without_subscriber` is false, the actor does that only while it delivers.
    pub(super) fn expire_oldest(&self, dispatch: &Dispatch, blocker: Option<&Blocker>) -> Result<(), ApiError> {
        let Some(Blocker::Subscription(name)) = blocker else { return Ok(()) };
        // A mirror's or a restore's copy gets its positions from its source, so it must not settle messages itself.
        let is_copy = self.map.imports.get(&self.id.topic).is_some_and(|import| !import.is_finished);
        if is_copy || !self.cluster.config.expires_without_subscriber {
            return Ok(());
        }
        let mut expires_ms = 0;
        self.cluster.cleanup.update(self.group.id(), |work| expires_ms = work.oldest.expires_ms);
        if (1..=self.now_ms().unwrap_or(0)).contains(&expires_ms)
            && let Some(info) = self.map.subscriptions_of(self.id.topic).iter().find(|it| it.name.as_str() == name)
        {
            dispatch.of(self.group, &Partition::of(&self.topic, self.id.index)?, info).expire();
        }
        Ok(())
    }

    /// Like [`LedPartition::settled`], but `None` in a partial copy, and in a topic without a consumer: nothing is
    /// acknowledged there. Also `None` while a deleted subscription's jobs must stay until they are abandoned.
    pub(super) async fn settled_by_any(&self, state: &mut CleanupState) -> Result<Option<Settled>, ApiError> {
        if self.map.consumers_of(self.id.topic).next().is_none() || self.is_partial_copy() || self.has_jobs_to_abandon()
        {
            return Ok(None);
        }
        self.settled(state).await.map(Some)
    }

    /// Closes the open log segment, because only closed segments can be trimmed. That is due when the segment has
    /// reached its part of a limit on size, or when it has settled messages and is old enough or space is short.
    async fn close_segment_if_due(
        &self,
        state: &mut CleanupState,
        settled: Offset,
        kept_ms: u64,
        is_short: bool,
    ) -> Result<(), ApiError> {
        let now_ms = self.cluster.env.wall_clock_ms();
        let has_paused = state.closed.is_none_or(|at| at.elapsed() >= CLOSING_PAUSE);
        let is_due = self.look(|machine| {
            let retained = machine.retained();
            let Some(since_ms) = retained.open_since_ms else { return false };
            let is_old = has_paused && now_ms.abs_diff(since_ms) >= kept_ms / LOG_SEGMENTS_PER_LIMIT;
            let is_reached = settled > retained.open_start() && retained.has_spare_segments();
            (is_reached && (is_old || is_short)) || retained.closing_due(&self.topic.retention, now_ms).is_some()
        });
        if is_due {
            state.closed = Some(Instant::now());
            let closed = self.group.propose(PartitionCommand::CloseSegment.encode()).await;
            closed.map_err(|error| ApiError::internal(error.to_string()))?;
        }
        Ok(())
    }
}
