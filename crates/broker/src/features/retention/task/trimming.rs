//! Removes the log segments at the start of a log whose messages are old enough, and that nobody has to finish.

use std::time::Duration;

use quorate_model::limits::LOG_SEGMENTS_PER_LIMIT;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{Offset, PartitionCommand};
use tokio::time::Instant;
use tracing::debug;

use super::RetentionState;
use super::plan::{END, RemovalTimes};
use crate::delivery::dispatch::Dispatch;
use crate::features::retention::engine::Blocker;
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::kept_times::KeptTimes as _;
use crate::platform::limits::RETENTION_PROPOSAL_TIME;

/// The least time between two closings of a log segment for its finished messages, unless space is short.
const CLOSING_PAUSE: Duration = Duration::from_secs(10);

/// The value of `held_bytes_max` in a topic that has no limit on bytes.
const HELD_BYTES_DEFAULT: u64 = 1 << 30;

impl LedPartition<'_> {
    /// Trims a topic that is no queue. Returns the reason why a message stays although it is old enough to go.
    pub(super) async fn free_old_segments(
        &self,
        dispatch: &Dispatch,
        state: &mut RetentionState,
    ) -> Result<Option<Blocker>, ApiError> {
        let kept_ms = self.map.kept_ms(self.id.topic);
        let times = kept_ms.map(|kept_ms| RemovalTimes::of(kept_ms, self.now_ms(), self.purgeable_until_ms()));
        if let Some(kept_ms) = kept_ms {
            // The segment closes whatever is owed. Otherwise an old backlog would share it with much newer messages.
            self.close_segment_if_due(state, END, kept_ms, false).await?;
        }
        let has_old = |times: &RemovalTimes| {
            let open_since_ms = self.look(|machine| machine.retained().open_since_ms);
            self.last_end_before(END, times.old_ms).is_some() || open_since_ms.is_some_and(|ms| ms <= times.old_ms)
        };
        let times = times.filter(has_old);
        if times.is_none() && !self.group.has_voter_with_short_disk() {
            self.cluster.cleanup.update(self.group.id(), |work| work.settle(None, None));
            return Ok(None);
        }

        let subscriptions = self.look(|machine| machine.subscriptions().len());
        let owed = Box::pin(dispatch.scans.owed_by_all(self)).await;
        let (settled, holder) = self.settled(&owed);
        self.cluster.cleanup.update(self.group.id(), |work| work.needed = Some((settled, owed.seeks, subscriptions)));
        Box::pin(self.note_settled(dispatch, settled, holder.as_ref())).await?;
        self.cluster.cleanup.set_queue_limits(self.group, &self.map);
        let Some(times) = times else { return Ok(None) };

        let Some(old_end) = self.last_end_before(settled, times.old_ms) else { return Ok(holder) };
        let mut first = (old_end, Blocker::Deduplication);
        if let Some(from) = self.cluster.cleanup.holds.lowest(self.group.id()).filter(|from| *from < old_end)
            && self.bytes_before(old_end).saturating_sub(self.bytes_before(from)) <= self.held_bytes_max()
        {
            first = (from, Blocker::Export);
        }
        if self.last_end_before(first.0, times.until_ms).is_none() {
            return Ok(Some(first.1));
        }
        match Box::pin(self.first_uncommitted()).await {
            Ok(Some((offset, group))) if offset < first.0 => first = (offset, Blocker::Group(group)),
            Ok(_) => {}
            Err(_) => return Ok(Some(Blocker::Coordinator)),
        }

        let Some(end) = self.last_end_before(first.0, times.until_ms) else { return Ok(Some(first.1)) };
        Box::pin(self.trim(dispatch, state, end, owed.seeks)).await.map(|()| None)
    }

    /// Removes the log segments before `end`, which nobody owed when the partition had had this number of `seeks`.
    pub(super) async fn trim(
        &self,
        dispatch: &Dispatch,
        state: &mut RetentionState,
        mut end: Offset,
        seeks: u64,
    ) -> Result<(), ApiError> {
        // The lock comes first, because the map and the segments may change during the wait for it.
        let _trim_lock = self.group.lock_trims().await;

        // The newest map has every subscription whose creation was acknowledged. A later subscription is promised only
        // the messages from its creation on.
        let Some(newest) = self.with_newest_map().await else { return Ok(()) };
        if newest.map.version != self.map.version {
            let topic = self.id.topic;
            let rules = |led: &Self| (led.map.cleanup(topic), led.map.kept_ms(topic), led.map.keeps_unhandled(topic));
            if rules(&newest) != rules(self) || !newest.follow_map(state).await? {
                return Ok(());
            }
            end = end.min(newest.settled(&dispatch.scans.owed_by_all(&newest).await).0);
        }
        let is_unmoved = self.look(|machine| machine.subscriptions().seeks()) == seeks;
        let Some(offset) = self.last_end_before(end, u64::MAX).filter(|_| is_unmoved) else { return Ok(()) };

        // The map of a copy may still lack a subscription of its source, which must then count the messages as lost.
        let step = match self.is_copy() {
            true => CleanupStep::TrimSettled { offset, seeks },
            false => CleanupStep::TrimUnpromised { offset, seeks },
        };
        self.propose(step).await?;
        debug!(partition = self.label(), log_start = %offset, "finished messages are freed");
        Ok(())
    }

    /// Closes the open log segment, because only closed segments can be trimmed. That is due when the segment has
    /// reached its part of a limit, or when it has messages before `first_kept`, and is old enough or space is short.
    pub(super) async fn close_segment_if_due(
        &self,
        state: &mut RetentionState,
        first_kept: Offset,
        kept_ms: u64,
        is_short: bool,
    ) -> Result<(), ApiError> {
        let now_ms = self.cluster.env.wall_clock_ms();
        let has_paused = state.closed.is_none_or(|at| at.elapsed() >= CLOSING_PAUSE);
        let is_due = self.look(|machine| {
            let retained = machine.retained();
            let Some(since_ms) = retained.open_since_ms else { return false };
            let is_old = has_paused && now_ms.abs_diff(since_ms) >= kept_ms / LOG_SEGMENTS_PER_LIMIT;
            ((is_old || is_short) && first_kept > retained.open_start() && retained.has_spare_segments())
                || retained.closing_due(&self.topic.retention, now_ms).is_some()
        });
        if is_due {
            state.closed = Some(Instant::now());
            self.commit(&PartitionCommand::CloseSegment, RETENTION_PROPOSAL_TIME).await?;
        }
        Ok(())
    }

    /// The end of the last closed log segment that lies before `end`, and has only messages from until `time_ms`.
    pub(super) fn last_end_before(&self, end: Offset, time_ms: u64) -> Option<Offset> {
        self.look(|machine| machine.retained().last_end_before(end, time_ms))
    }

    pub(super) fn bytes_before(&self, offset: Offset) -> u64 {
        self.look(|machine| machine.retained().bytes_before(offset))
    }

    /// The most bytes of finished messages that stay for backups and mirrors. None stay while a replica's disk is low.
    pub(super) fn held_bytes_max(&self) -> u64 {
        if self.group.has_voter_with_low_disk() { 0 } else { self.topic.retention.bytes.unwrap_or(HELD_BYTES_DEFAULT) }
    }
}
