//! Frees the log segments whose messages all subscriptions have settled (ADR 0090).

use std::time::Duration;

use quorate_consensus::Exempt;
use quorate_model::limits::LOG_SEGMENTS_PER_LIMIT;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{Offset, PartitionCommand};
use tokio::time::Instant;
use tracing::debug;

use super::needed::Settled;
use super::{CleanupState, LedPartition};
use crate::deadline::Deadline;
use crate::error::ApiError;
use crate::limits::PEER_CALL_TIMEOUT;
use crate::status::cleanup::{Blocker, queue_limits};

/// A segment with settled messages is closed at most this often, unless space is short.
const CLOSING_PAUSE: Duration = Duration::from_secs(10);

impl LedPartition<'_> {
    /// Proposes a trim or a segment boundary. Returns what keeps the oldest message.
    pub(super) async fn free_settled(&self, state: &mut CleanupState) -> Result<Option<Blocker>, ApiError> {
        let Some(kept_ms) = self.map.cleanup(self.id.topic).acknowledged_ms else { return Ok(None) };
        let (progress, limits) = (*self.group.progress().borrow(), queue_limits(&self.map, &self.topic));
        // Acknowledged messages must not make a queue refuse publishers. They go from half of its limit on.
        let is_short = limits.reached(&progress, 2).is_some() || self.group.has_voter_with_low_disk();
        let kept_ms = if is_short { 0 } else { kept_ms }.max(self.acknowledged_retention_of_subscriptions_ms());
        let old_ms = if kept_ms == 0 { u64::MAX } else { self.now_ms().map_or(0, |now| now.saturating_sub(kept_ms)) };
        let until_ms = old_ms.min(self.purgeable_until_ms());
        let Some(settled) = self.settled_by_any(state).await? else {
            self.close_segment_if_due(state, Offset::ZERO, kept_ms, false).await?;
            return Ok((progress.bytes > 0 && !self.is_partial_copy()).then_some(Blocker::NoSubscription));
        };
        self.cluster.cleanup.update(self.group.id(), |work| {
            if work.settled.replace(settled.offset) != Some(settled.offset) {
                work.block(None);
            }
        });
        self.close_segment_if_due(state, settled.offset, kept_ms, is_short).await?;
        let free_end = |settled: Offset, ms| self.look(|machine| machine.retained().last_end_before(settled, ms));
        let held_end = free_end(settled.offset, old_ms).filter(|_| free_end(settled.offset, until_ms).is_none());
        // Messages that a Pub/Sub subscription retains must count, or nothing would limit them.
        let is_retained = self.acknowledged_retention_of_subscriptions_ms() > 0;
        let exempt = if is_retained { held_end } else { Some(settled.offset) };
        let exempt = exempt.map(|end| Exempt { end, bytes: self.look(|machine| machine.retained().bytes_before(end)) });
        self.cluster.cleanup.update(self.group.id(), |work| work.exempt = exempt.unwrap_or_default());
        if free_end(settled.offset, until_ms).is_some() {
            // A subscription that this map lacks is created later, and is promised only messages from then on.
            let newest = self.cluster.newest_map(Deadline::after(PEER_CALL_TIMEOUT)).await;
            let newest = newest.and_then(|map| LedPartition::in_map(self.cluster, self.group, map));
            let Some(newest) = newest.filter(|it| it.map.cleanup(self.id.topic) == self.map.cleanup(self.id.topic))
            else {
                return Ok(settled.blocker);
            };
            if let Some(Settled { offset, seeks, .. }) = newest.settled_by_any(state).await?
                && let Some(offset) = free_end(offset.min(settled.offset), until_ms)
            {
                self.propose(CleanupStep::TrimSettled { offset, seeks }).await?;
                debug!(partition = self.label(), log_start = %offset, "settled messages are freed");
            }
        } else if held_end.is_some() {
            return Ok(Some(Blocker::Deduplication));
        }
        Ok(settled.blocker)
    }

    /// `None` without a subscription: nothing is acknowledged then.
    async fn settled_by_any(&self, state: &mut CleanupState) -> Result<Option<Settled>, ApiError> {
        if self.map.subscriptions_of(self.id.topic).is_empty() || self.is_partial_copy() {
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
