//! Frees the log segments whose messages all subscriptions have settled (ADR 0090).

use std::time::Duration;

use quorate_consensus::{Counted, Exempt};
use quorate_model::limits::LOG_SEGMENTS_PER_LIMIT;
use quorate_model::meta::unhandled::Unhandled;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{Offset, PartitionCommand, PartitionMachine};
use tokio::time::Instant;
use tracing::debug;

use super::freeing::Unneeded;
use super::needed::Settled;
use super::unhandled::Kept;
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

/// A segment with settled messages is closed at most this often, unless space is short.
const CLOSING_PAUSE: Duration = Duration::from_secs(10);

/// The offset after every message.
const END: Offset = Offset::new(u64::MAX);

impl LedPartition<'_> {
    /// Proposes a trim, a segment boundary or a rewrite. Returns what keeps the oldest message.
    pub(super) async fn free_settled(&self, state: &mut CleanupState) -> Result<Option<Blocker>, ApiError> {
        let cleanup = self.map.cleanup(self.id.topic);
        let Some(kept_ms) = cleanup.acknowledged_ms else { return Ok(None) };
        let progress = *self.group.progress().borrow();
        let limits = queue_limits(&self.map, &self.topic);
        // Acknowledged messages must not fill the disk. They go from half of the queue's limit on.
        let is_short = limits.reached(&progress, 2).is_some() || self.group.has_voter_with_low_disk();
        let kept_ms = if is_short { 0 } else { kept_ms }.max(self.acknowledged_retention_of_subscriptions_ms());
        let old_ms = if kept_ms == 0 { u64::MAX } else { self.now_ms().map_or(0, |now| now.saturating_sub(kept_ms)) };
        let until_ms = old_ms.min(self.purgeable_until_ms());
        let stuck_bytes = std::mem::take(&mut state.held_bytes);
        let begun = self.look(|machine| machine.subscriptions().len());
        let finished_ms = if is_planted(Bug::FinishedJobFreedAtOnce) { 0 } else { kept_ms };
        if self.has_jobs_to_abandon() {
            return Ok(None);
        }
        let Some(settled) = self.settled_by_any(state).await? else {
            self.count_waiting(state, finished_ms).await?;
            self.free_redriven(state, kept_ms, until_ms).await?;
            return Ok((progress.bytes > 0 && !self.is_partial_copy()).then_some(Blocker::NoSubscription));
        };
        let usage = if cleanup.is_queue { Some(self.usage(state, &settled).await?) } else { None };
        let kept = match &usage {
            Some(usage) => self.review_jobs(state, usage, old_ms, finished_ms).await?,
            None => Kept::default(),
        };
        let first_unhandled = kept.unhandled.first().unwrap_or(END);
        let oldest_kept = settled.offset.min(first_unhandled).min(kept.failed.first().unwrap_or(END));
        self.note_settled(&settled, (oldest_kept, settled.seeks, begun)).await;
        let unneeded = usage
            .as_ref()
            .map(|usage| usage.present.clone().without(&usage.needed).without(&kept.unhandled).without(&kept.failed));
        let held_from = self.cluster.cleanup.holds.lowest(self.group.id()).filter(|from| {
            let held_bytes = match usage.as_ref().zip(unneeded.clone()) {
                Some((usage, unneeded)) => usage.bytes_of(&unneeded.within(&(*from..END))),
                None => self.bytes_before(oldest_kept).saturating_sub(self.bytes_before(*from)),
            };
            held_bytes <= self.held_bytes_max()
        });
        let free = oldest_kept.min(held_from.unwrap_or(END));
        self.close_segment_if_due(state, free, kept_ms, is_short).await?;
        let after_finished = free;
        let free = free.min(kept.finished.first().unwrap_or(END));
        let free_end = |offset: Offset, ms| self.look(|machine| machine.retained().last_end_before(offset, ms));
        let held_end = free_end(free, old_ms).filter(|_| free_end(free, until_ms).is_none());
        // Messages that a Pub/Sub subscription retains must count, or nothing would limit them.
        if self.acknowledged_retention_of_subscriptions_ms() > 0 {
            self.set_exempt(held_end.unwrap_or_default(), None);
        } else {
            let first_counted = if cleanup.unhandled == Unhandled::Keep { first_unhandled } else { END };
            // Beyond `held_bytes_max`, the messages that can't be freed count too, or nothing would limit them.
            let usage = usage.as_ref().filter(|_| stuck_bytes <= self.held_bytes_max());
            self.set_exempt(settled.offset.min(first_counted), usage.map(|it| it.counted(&kept.counted)));
        }
        if free_end(free, until_ms).is_some() {
            self.trim(state, free, until_ms).await?;
        } else if held_end.is_some() {
            return Ok(Some(Blocker::Deduplication));
        } else if let Some((usage, unneeded)) = usage.zip(unneeded) {
            let offsets = unneeded.without(&kept.finished).within(&(Offset::ZERO..held_from.unwrap_or(END)));
            let held_bytes =
                self.begin_freeing_if_due(state, &usage, Unneeded { offsets, oldest_kept, old_ms, is_short }).await?;
            state.held_bytes = held_bytes;
            self.cluster.cleanup.update(self.group.id(), |work| work.held_bytes = held_bytes);
        }
        Ok(match after_finished {
            free if free == settled.offset => settled.blocker,
            free if free == first_unhandled => Some(Blocker::Unhandled),
            free if free < oldest_kept => Some(Blocker::Export),
            _ => settled.blocker,
        })
    }

    /// Frees the log segments before `free` whose messages were appended until `until_ms`.
    async fn trim(&self, state: &mut CleanupState, free: Offset, until_ms: u64) -> Result<(), ApiError> {
        // A subscription that this map lacks is created later, and is promised only messages from then on.
        let newest = self.with_newest_map().await;
        let Some(newest) = newest.filter(|it| it.map.cleanup(self.id.topic) == self.map.cleanup(self.id.topic)) else {
            return Ok(());
        };
        if let Some(Settled { offset, seeks, .. }) = newest.settled_by_any(state).await?
            && let Some(offset) = self.look(|machine| machine.retained().last_end_before(offset.min(free), until_ms))
        {
            self.begin_subscriptions_before_trim(offset).await?;
            self.announce_removal(offset).await?;
            self.propose(CleanupStep::TrimSettled { offset, seeks }).await?;
            debug!(partition = self.label(), log_start = %offset, "settled messages are freed");
        }
        Ok(())
    }

    /// Frees the oldest handled messages of a queue without a consumer, if a redrive has marked letters there.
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

        if let Some(offset) = self.look(|machine| machine.retained().last_end_before(free, until_ms))
            && self.with_newest_map().await.is_some_and(|newest| has_only_marks(&newest))
        {
            self.propose(CleanupStep::TrimSettled { offset, seeks }).await?;
        }
        Ok(())
    }

    /// The partition with a map that has every change acknowledged so far.
    pub(super) async fn with_newest_map(&self) -> Option<Self> {
        let map = self.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await?;
        LedPartition::in_map(self.cluster, self.group, map)
    }

    fn bytes_before(&self, offset: Offset) -> u64 {
        self.look(|machine| machine.retained().bytes_before(offset))
    }

    /// Tells the Raft group that no message before `end` counts towards the queue's limits, and which later ones do.
    fn set_exempt(&self, end: Offset, counted: Option<Counted>) {
        let counted = counted.filter(|_| !is_planted(Bug::SettledCountsTowardsLimit));
        let exempt = Exempt { end, bytes: self.bytes_before(end), counted };
        self.cluster.cleanup.update(self.group.id(), |work| work.exempt = exempt);
        self.cluster.cleanup.set_queue_limits(self.group, &self.cluster.map.current());
    }

    /// Counts only the unhandled jobs of a queue without a subscription.
    async fn count_waiting(&self, state: &mut CleanupState, retention_ms: u64) -> Result<(), ApiError> {
        if self.map.cleanup(self.id.topic).is_queue {
            let usage = self.contents();
            let waiting = self.review_waiting(state, &usage).await?;
            // A new subscription may finish these jobs before the next period sees them as owed.
            state.recently_unfinished.update(&waiting, self.cluster.env.wall_clock_ms(), retention_ms);

            // Redriven letters stay behind a waiting one. They count beyond `held_bytes_max`, which limits them.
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

    /// Records the settled offset for the status, and describes its message once that has stayed for a period.
    async fn note_settled(&self, settled: &Settled, needed: (Offset, u64, usize)) {
        let mut known = None;
        self.cluster.cleanup.update(self.group.id(), |work| {
            work.needed = Some(needed);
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
        // A read from the tier may take longer than a period.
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

    /// If the oldest needed message has expired, asks its subscription's actor to settle expired messages. Without
    /// `retention.expire_without_subscriber`, the actor does that only while it delivers.
    pub(super) fn expire_oldest(&self, dispatch: &Dispatch, blocker: Option<&Blocker>) -> Result<(), ApiError> {
        let Some(Blocker::Subscription(name)) = blocker else { return Ok(()) };
        // A copy gets its positions from its source.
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

    /// Closes the open segment at a part of a limit on size, or some time after subscriptions have reached it.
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
