//! Decides for how long a compaction waits: for its minimum lag, for readers, and for subscriptions.
//!
//! Lags count from the age of a record. If the maximum lag or an erasure allows no further wait, the compaction becomes
//! partial: it covers only the records that it needn't wait for.

use std::ops::Range;
use std::time::Duration;

use quorate_model::meta::cleanup::CompactionRules;
use quorate_model::partition::rewrite::{CleanupStep, Rewrite, RewriteKind, RewriteKindStep};
use quorate_model::{Offset, PartitionMachine};
use tokio::time::Instant;

use super::{CleanupState, LedPartition};
use crate::features::cleanup::engine::Blocker;
use crate::platform::error::ApiError;

/// The longest time that readers at the end of the log get to see every record before it is compacted.
const LIVE_READERS_MS: u64 = 60_000;
/// For how long an erasure, or a deletion that needs ranges, waits for a compaction that a subscription blocks.
const URGENT_WAIT_MAX: Duration = Duration::from_secs(5);
/// The most partial compactions within one maximum lag. Behind a stopped subscription, each new record would cause one.
const PARTIAL_COMPACTIONS_PER_LAG: u64 = 16;

fn pause_for_readers_ms(rules: &CompactionRules) -> u64 {
    LIVE_READERS_MS.min(rules.segment_ms).min(rules.max_lag_ms.unwrap_or(u64::MAX))
}

impl LedPartition<'_> {
    /// The time since a moment; 0 while the clock is uncertain. A moment in the future comes from a wrong clock, and
    /// must not stop compaction until then.
    fn age_ms(&self, time_ms: u64) -> u64 {
        self.now_ms().map_or(0, |now| now.abs_diff(time_ms))
    }

    /// The first record after the compacted offset.
    fn first_uncompacted(&self) -> Offset {
        let progress = *self.group.progress().borrow();
        self.group.after_gap(progress.compacted_offset.max(progress.log_start))
    }

    /// When the oldest record after the compacted offset was appended.
    pub(super) async fn oldest_uncompacted_ms(&self) -> Option<u64> {
        let first = self.first_uncompacted();
        if first >= self.group.progress().borrow().stable {
            return None;
        }
        Some(self.cluster.message_times.of(self.group, first).await?.appended_ms)
    }

    /// Whether the compaction may remove records that a subscription needs.
    pub(super) fn may_lose(&self, rewrite: &Rewrite) -> bool {
        match self.look(PartitionMachine::rewrite_kind) {
            Some(RewriteKind::Partial { counts_lost, .. }) => counts_lost,
            _ => self.is_overdue(rewrite),
        }
    }

    /// Whether all records of a rewrite have reached `max.compaction.lag.ms`, which ends the wait for subscriptions.
    fn is_overdue(&self, rewrite: &Rewrite) -> bool {
        let waited_ms = self.now_ms().map(|now| now.saturating_sub(rewrite.purpose.time_ms));
        self.rules().max_lag_ms.is_some_and(|lag| waited_ms >= Some(lag))
    }

    /// The reason why a full compaction has to wait, if any.
    pub(super) async fn compaction_blocker(
        &self,
        rewrite: &Rewrite,
        state: &mut CleanupState,
    ) -> Result<Option<Blocker>, ApiError> {
        if self.look(PartitionMachine::rewrite_kind).is_some() {
            return Ok(None);
        }
        let rules = self.rules();
        let waited_ms = self.age_ms(rewrite.purpose.time_ms);
        let is_requested = rewrite.purpose.requests.is_beyond(self.look(|machine| machine.rewrites().fulfilled));
        let is_asked_since =
            self.map.rewrite_requests(self.id.topic, self.group.id()).compaction > rewrite.purpose.requests.compaction;
        if waited_ms < pause_for_readers_ms(&rules) && !is_requested && !is_asked_since {
            return Ok(Some(Blocker::Lag));
        }
        if waited_ms < rules.min_lag_ms {
            let last = Offset::new(rewrite.end.get().saturating_sub(1));
            let times = self.cluster.message_times.of(self.group, last).await;
            if times.is_none_or(|it| self.age_ms(it.appended_ms) < rules.min_lag_ms) {
                return Ok(Some(Blocker::Lag));
            }
        }
        if self.is_overdue(rewrite) {
            return Ok(None);
        }
        let settled = self.settled(state).await?;
        Ok((settled.offset < rewrite.end).then(|| settled.blocker.unwrap_or(Blocker::Lag)))
    }

    /// Makes a waiting compaction partial, or aborts it, if something can't wait any longer. Returns whether it may be
    /// copied now.
    pub(super) async fn end_wait(
        &self,
        rewrite: &Rewrite,
        blocker: &Blocker,
        may_limit: bool,
        state: &mut CleanupState,
    ) -> Result<bool, ApiError> {
        let rules = self.rules();
        let erasure = self.map.rewrite_requests(self.id.topic, self.group.id()).erasure;
        let (erases, needs_ranges) = self.look(|it| (erasure > it.rewrites().fulfilled.erasure, self.needs_ranges(it)));
        state.urgent_since = (erases || needs_ranges).then(|| state.urgent_since.unwrap_or_else(Instant::now));
        let is_urgent =
            state.urgent_since.is_some_and(|since| *blocker == Blocker::Lag || since.elapsed() >= URGENT_WAIT_MAX);
        let serves_erasure = erases && rewrite.purpose.requests.erasure == erasure;
        let min_age_ms = if serves_erasure {
            is_urgent.then_some(rules.min_lag_ms)
        } else {
            let for_readers_ms = pause_for_readers_ms(&rules).min(rules.max_lag_ms.unwrap_or(0) / 2);
            // Only a whole compaction fulfils an operator's request.
            let is_asked = rewrite.purpose.requests.compaction > self.look(|it| it.rewrites().fulfilled.compaction);
            (!is_asked && self.is_late(&rules).await).then_some(rules.min_lag_ms.max(for_readers_ms))
        };
        if let Some(min_age_ms) = min_age_ms.filter(|_| may_limit && rewrite.cursor == rewrite.start)
            && self.limit_compaction(rewrite, min_age_ms, state).await?
        {
            state.urgent_since = None;
            return Ok(true);
        }
        if is_urgent {
            // A compaction that began before the erasure gives way to one that serves it.
            let gives_way = erases && !serves_erasure && (may_limit || *blocker == Blocker::Lag);
            state.skips_compaction = !gives_way;
            state.urgent_since = state.urgent_since.filter(|_| gives_way && *blocker != Blocker::Lag);
            self.propose(CleanupStep::Abort { generation: rewrite.generation, has_failed: false }).await?;
        }
        Ok(false)
    }

    /// Whether a record has reached the maximum lag, and the last compaction isn't too recent for a partial one.
    async fn is_late(&self, rules: &CompactionRules) -> bool {
        let Some(lag_ms) = rules.max_lag_ms else { return false };
        let last_ms = self.look(|machine| machine.rewrites().compacted_ms());
        last_ms.is_none_or(|ms| self.age_ms(ms) >= lag_ms / PARTIAL_COMPACTIONS_PER_LAG)
            && self.oldest_uncompacted_ms().await.is_some_and(|ms| self.age_ms(ms) >= lag_ms)
    }

    /// Limits a compaction to the records of an age that are settled, or have reached the maximum lag. Returns `false`
    /// if there are none.
    async fn limit_compaction(
        &self,
        rewrite: &Rewrite,
        min_age_ms: u64,
        state: &mut CleanupState,
    ) -> Result<bool, ApiError> {
        let first = self.first_uncompacted();
        let settled = self.settled(state).await?.offset;
        let old_end = self.first_younger(first..rewrite.end, min_age_ms).await?;
        let overdue_end = match self.rules().max_lag_ms {
            Some(lag_ms) if settled < old_end => self.first_younger(first.max(settled)..old_end, lag_ms).await?,
            _ => settled,
        };
        let before = old_end.min(overdue_end);
        if before <= first {
            return Ok(false);
        }
        let step =
            RewriteKindStep::CompactBefore { generation: rewrite.generation, before, counts_lost: before > settled };
        self.propose(CleanupStep::Kind(step)).await.map(|()| true)
    }

    /// The first of some offsets whose record is younger than an age, or their end.
    async fn first_younger(&self, offsets: Range<Offset>, age_ms: u64) -> Result<Offset, ApiError> {
        let Range { mut start, mut end } = offsets;
        while start < end && age_ms > 0 {
            let middle = Offset::new(start.get().midpoint(end.get()));
            let read = self.group.read(middle, 1).await.map_err(|error| ApiError::from_read(error, &self.label()))?;
            match read.first().filter(|stored| self.age_ms(stored.appended_ms) >= age_ms) {
                Some(stored) => start = stored.end_offset().clamp(middle.next(), end),
                None => end = middle,
            }
        }
        Ok(end)
    }
}
