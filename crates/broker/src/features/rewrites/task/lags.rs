//! Decides for how long a compaction waits: for its minimum lag, for readers, and for subscriptions.
//!
//! The minimum and the maximum lag are limits on the age of a record. If the maximum lag or an erasure allows no
//! further wait, the compaction becomes *partial*: it covers only the records that it needn't wait for.

use std::ops::Range;
use std::time::Duration;

use quorate_model::meta::cleanup::CompactionRules;
use quorate_model::partition::rewrite::{CleanupStep, Rewrite, RewriteKind, RewriteKindStep};
use quorate_model::{Offset, PartitionMachine};
use tokio::time::Instant;

use super::{LedPartition, RewriteState};
use crate::delivery::dispatch::Dispatch;
use crate::features::retention::engine::Blocker;
use crate::platform::error::ApiError;

/// The longest time that readers at the end of the log get to see every record before it is compacted.
const LIVE_READERS_MS: u64 = 60_000;
/// For how long a compaction that a subscription blocks may hold up more urgent work: an erasure, or the rewrite that a
/// partition needs because it tracks too many ranges of deleted messages.
const URGENT_WAIT_MAX: Duration = Duration::from_secs(5);
/// The most partial compactions within one maximum lag. Without this limit, each record that reaches that lag behind a
/// stopped subscription would cause a compaction of its own.
const PARTIAL_COMPACTIONS_PER_LAG: u64 = 16;

fn pause_for_readers_ms(rules: &CompactionRules) -> u64 {
    LIVE_READERS_MS.min(rules.segment_ms).min(rules.max_lag_ms.unwrap_or(u64::MAX))
}

/// The situation of a compaction that has to wait. It decides whether the compaction is made partial, or aborted.
#[derive(Clone, Copy, Default)]
struct WaitingCompaction {
    /// For how long an erasure or the freeing of deleted ranges has waited for the compaction; `None` if neither waits.
    urgent_for: Option<Duration>,
    /// Whether the compaction waits for a lag to pass, and not for a subscription, a snapshot or a transaction.
    waits_for_lag: bool,
    /// Whether the partition has yet to fulfil an erasure.
    erases: bool,
    /// Whether the compaction began for that erasure, and so would fulfil it.
    serves_erasure: bool,
    /// Whether a compaction can be made partial now.
    may_limit: bool,
}

/// The leader's state after it has aborted a waiting compaction.
#[derive(Debug, PartialEq, Eq)]
struct AfterAbort {
    /// Whether the next rewrite does no compaction, so that it doesn't wait again.
    skips_compaction: bool,
    /// Whether the time that the erasure has waited so far also counts for the next compaction.
    stays_urgent: bool,
}

impl WaitingCompaction {
    /// Whether an erasure or the freeing of ranges can't wait any longer. A subscription gets a moment to catch up.
    fn is_urgent(self) -> bool {
        self.urgent_for.is_some_and(|time| self.waits_for_lag || time >= URGENT_WAIT_MAX)
    }

    /// The least age of the records that a partial compaction would cover; `None` if the compaction should stay whole.
    /// `is_late` is whether the maximum lag calls for a partial compaction.
    fn partial_age_ms(self, rules: &CompactionRules, is_late: bool) -> Option<u64> {
        if self.serves_erasure {
            return self.is_urgent().then_some(rules.min_lag_ms);
        }
        let for_readers_ms = pause_for_readers_ms(rules).min(rules.max_lag_ms.unwrap_or(0) / 2);
        is_late.then_some(rules.min_lag_ms.max(for_readers_ms))
    }

    /// Decides about a compaction that wasn't made partial. `None`: it goes on waiting.
    fn abort(self) -> Option<AfterAbort> {
        // A compaction that began before the erasure gives way to a new compaction that serves the erasure.
        let gives_way = self.erases && !self.serves_erasure && (self.may_limit || self.waits_for_lag);
        let after = AfterAbort { skips_compaction: !gives_way, stays_urgent: gives_way && !self.waits_for_lag };
        self.is_urgent().then_some(after)
    }
}

impl LedPartition<'_> {
    /// The time since a moment; 0 while the clock is uncertain. A moment in the future comes from a wrong clock. It
    /// counts like a moment in the past, so that compaction doesn't stop until then.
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
        dispatch: &Dispatch,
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
        let (settled, blocker) = self.settled(&dispatch.scans.owed_by_all(self).await);
        Ok((settled < rewrite.end).then(|| blocker.unwrap_or(Blocker::Lag)))
    }

    /// Makes a waiting compaction partial, or aborts it, if an erasure, the freeing of deleted ranges or the maximum
    /// lag can't wait any longer. Returns whether the compaction's copying may start now.
    pub(super) async fn end_wait(
        &self,
        rewrite: &Rewrite,
        blocker: &Blocker,
        may_limit: bool,
        dispatch: &Dispatch,
        state: &mut RewriteState,
    ) -> Result<bool, ApiError> {
        let rules = self.rules();
        let erasure = self.map.rewrite_requests(self.id.topic, self.group.id()).erasure;
        let (erases, needs_ranges) = self.look(|it| (erasure > it.rewrites().fulfilled.erasure, self.needs_ranges(it)));
        state.urgent_since = (erases || needs_ranges).then(|| state.urgent_since.unwrap_or_else(Instant::now));
        let waiting = WaitingCompaction {
            urgent_for: state.urgent_since.map(|since| since.elapsed()),
            waits_for_lag: *blocker == Blocker::Lag,
            erases,
            serves_erasure: erases && rewrite.purpose.requests.erasure == erasure,
            may_limit,
        };

        // Only a whole compaction fulfils an operator's request.
        let is_asked = rewrite.purpose.requests.compaction > self.look(|it| it.rewrites().fulfilled.compaction);
        let is_late = !waiting.serves_erasure && !is_asked && self.is_late(&rules).await;
        let min_age_ms = waiting.partial_age_ms(&rules, is_late);
        if let Some(min_age_ms) = min_age_ms.filter(|_| may_limit && rewrite.cursor == rewrite.start)
            && self.limit_compaction(rewrite, min_age_ms, dispatch).await?
        {
            state.urgent_since = None;
            return Ok(true);
        }

        if let Some(AfterAbort { skips_compaction, stays_urgent }) = waiting.abort() {
            state.skips_compaction = skips_compaction;
            state.urgent_since = state.urgent_since.filter(|_| stays_urgent);
            self.propose(CleanupStep::Abort { generation: rewrite.generation, has_failed: false }).await?;
        }
        Ok(false)
    }

    /// Whether an uncompacted record has reached the maximum lag, and the last compaction is long enough ago for a
    /// partial compaction to follow.
    async fn is_late(&self, rules: &CompactionRules) -> bool {
        let Some(lag_ms) = rules.max_lag_ms else { return false };
        let last_ms = self.look(|machine| machine.rewrites().compacted_ms());
        last_ms.is_none_or(|ms| self.age_ms(ms) >= lag_ms / PARTIAL_COMPACTIONS_PER_LAG)
            && self.oldest_uncompacted_ms().await.is_some_and(|ms| self.age_ms(ms) >= lag_ms)
    }

    /// Makes a compaction partial. It then covers the records that are at least `min_age_ms` old, and that are settled
    /// or have reached the maximum lag. Returns `false` and changes nothing if there is no such record.
    async fn limit_compaction(
        &self,
        rewrite: &Rewrite,
        min_age_ms: u64,
        dispatch: &Dispatch,
    ) -> Result<bool, ApiError> {
        let first = self.first_uncompacted();
        let (settled, _) = self.settled(&dispatch.scans.owed_by_all(self).await);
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

    /// Finds the first of `offsets` whose record is younger than `age_ms`, by a binary search. Returns the end of
    /// `offsets` if all are older.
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

#[cfg(test)]
mod tests {
    use super::*;

    const RULES: CompactionRules = CompactionRules {
        segment_bytes: 1 << 30,
        segment_ms: 3_600_000,
        dirty_ratio: 0.5,
        min_lag_ms: 1_000,
        max_lag_ms: Some(10_000),
        tombstone_ms: 0,
    };

    /// A compaction that waits for a subscription, and for which an erasure has waited for too long.
    fn blocking_an_erasure() -> WaitingCompaction {
        WaitingCompaction { urgent_for: Some(URGENT_WAIT_MAX), erases: true, ..WaitingCompaction::default() }
    }

    #[test]
    fn compaction_that_delays_no_urgent_work_becomes_partial_only_at_its_maximum_lag_and_is_never_aborted() {
        let waiting = WaitingCompaction { waits_for_lag: true, may_limit: true, ..WaitingCompaction::default() };

        assert_eq!(waiting.partial_age_ms(&RULES, false), None);
        assert_eq!(waiting.partial_age_ms(&RULES, true), Some(5_000), "readers get half of the maximum lag");
        assert_eq!(waiting.abort(), None);
    }

    #[test]
    fn compaction_of_an_erasure_becomes_partial_at_once_for_a_lag_and_after_a_wait_for_a_subscription() {
        let overdue = WaitingCompaction { serves_erasure: true, ..blocking_an_erasure() };
        let new = WaitingCompaction { urgent_for: Some(Duration::ZERO), ..overdue };
        let lagging = WaitingCompaction { waits_for_lag: true, ..new };

        let ages = [new, lagging, overdue].map(|waiting| waiting.partial_age_ms(&RULES, false));
        assert_eq!(ages, [None, Some(1_000), Some(1_000)]);
        assert_eq!(new.abort(), None);
        assert_eq!(overdue.abort(), Some(AfterAbort { skips_compaction: true, stays_urgent: false }));
    }

    #[test]
    fn compaction_from_before_an_erasure_is_replaced_by_another_unless_that_would_be_blocked_too() {
        let blocked = blocking_an_erasure();
        let limitable = WaitingCompaction { may_limit: true, ..blocked };
        let lagging = WaitingCompaction { waits_for_lag: true, ..blocked };

        assert_eq!(blocked.abort(), Some(AfterAbort { skips_compaction: true, stays_urgent: false }));
        assert_eq!(limitable.abort(), Some(AfterAbort { skips_compaction: false, stays_urgent: true }));
        assert_eq!(lagging.abort(), Some(AfterAbort { skips_compaction: false, stays_urgent: false }));
    }
}
