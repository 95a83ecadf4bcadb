//! Decides when a partition needs a rewrite.

use serde::{Deserialize, Serialize};

use super::apply::RANGES_KEPT_MAX;
use crate::ids::Offset;
use crate::meta::cleanup::CompactionRules;
use crate::partition::PartitionMachine;
use crate::sabotage::{Bug, is_planted};

/// After this many rewrites with wrong copies, a partition waits for an operator's request.
pub const FAILURES_MAX: u32 = 2;

/// The sequence numbers of operators' requests for a rewrite. Each new request of a kind has a higher number.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// The number of the cluster's latest erasure.
    pub erasure: u64,
    /// The number of the latest request to compact the topic at once.
    pub compaction: u64,
    /// The number of the last erasure whose compaction was only partial, so that it left some replaced records in the
    /// log.
    pub erasure_without_compaction: u64,
}

impl Requests {
    /// Combines two sets of requests, by taking the higher number of each kind.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self {
            erasure: self.erasure.max(other.erasure),
            compaction: self.compaction.max(other.compaction),
            erasure_without_compaction: self.erasure_without_compaction.max(other.erasure_without_compaction),
        }
    }

    /// Whether any of these requests has a higher number than in `other`.
    pub fn is_beyond(self, other: Self) -> bool {
        self.with(other) != other
    }
}

impl PartitionMachine {
    /// Whether the partition has stopped rewriting after failures.
    pub fn has_given_up(&self, requests: Requests) -> bool {
        self.rewrites().failures >= FAILURES_MAX && !requests.is_beyond(self.rewrites().failed_at)
    }

    /// Whether the stored log or the stream index may hold a message that was deleted, or that a trim has removed.
    pub fn may_store_deleted(&self) -> bool {
        let rewrites = self.rewrites();
        let has_trimmed_copies = rewrites.copied_from < self.log_start().min(rewrites.finished.end);
        self.deleted.deletions() > rewrites.erased_deletions || has_trimmed_copies || self.has_trimmed_stream_rows()
    }

    /// Whether a period of the stream index begins before the log start. Its rows have copies of small messages, and a
    /// trim deletes only whole periods. A rewrite replaces all of them.
    fn has_trimmed_stream_rows(&self) -> bool {
        self.partition.topic.is_keyed() && self.index_scope().periods.iter().any(|start| *start < self.log_start())
    }

    /// The number of the last erasure that is complete: neither the readable log nor the tier still has a message that
    /// it must remove.
    pub fn completed_erasure(&self) -> u64 {
        let fulfilled = self.rewrites().fulfilled.erasure;
        if self.tier().is_used() { fulfilled.min(self.tier().erased) } else { fulfilled }
    }

    /// A number that grows whenever records were removed which an earlier backup or mirror of the log may still hold.
    /// Those records must not be copied again.
    pub fn exported_generation(&self) -> u64 {
        let generation = self.rewrites().finished.index;
        // An erasure can complete without a rewrite, if its messages were removed by retention or are in the tier. So
        // the erasure's number is part of the result.
        let has_removed = generation > 0 || self.log_start() > Offset::ZERO || self.deleted.deletions() > 0;
        let erasure =
            if has_removed && !is_planted(Bug::ErasureKeepsGeneration) { self.completed_erasure() } else { 0 };
        generation.saturating_add(erasure << 32)
    }

    /// Whether so many ranges are deleted that a rewrite would free them.
    pub fn has_ranges_to_free(&self) -> bool {
        self.deleted.range_count() > RANGES_KEPT_MAX
    }

    /// The bytes that were appended since the last compaction began, and are still stored.
    pub fn uncompacted_bytes(&self) -> u64 {
        self.appended_bytes.saturating_sub(self.rewrites().compacted_bytes).min(self.bytes())
    }

    /// The offset before which tombstones have been readable for `rules.tombstone_ms` since their compaction, and may
    /// be removed.
    pub fn tombstones_expire_before(&self, rules: &CompactionRules, now_ms: u64) -> Offset {
        let is_expired =
            |(_, ms): &&(Offset, u64)| now_ms.checked_sub(*ms).is_some_and(|age| age >= rules.tombstone_ms);
        self.rewrites().compactions.iter().take_while(is_expired).last().map_or(Offset::ZERO, |(end, _)| *end)
    }

    /// Whether a compaction would remove a tombstone.
    pub fn has_expired_tombstones(&self, rules: &CompactionRules, now_ms: u64) -> bool {
        let first = self.rewrites().tombstones.first_kept;
        first.is_some_and(|first| first < self.tombstones_expire_before(rules, now_ms))
    }

    /// Whether the rules ask for a compaction. `oldest_ms` is when the oldest uncompacted record was appended, and
    /// `now_ms` is `None` while the time is uncertain.
    pub fn is_compaction_due(&self, rules: &CompactionRules, oldest_ms: Option<u64>, now_ms: Option<u64>) -> bool {
        let new_bytes = self.uncompacted_bytes();
        let age_ms = now_ms.zip(oldest_ms).filter(|_| new_bytes > 0).map(|(now, oldest)| now.saturating_sub(oldest));
        let is_ripe = new_bytes >= rules.segment_bytes || age_ms >= Some(rules.segment_ms);
        let is_worth_it = new_bytes as f64 >= self.bytes() as f64 * rules.dirty_ratio;
        let is_late = rules.max_lag_ms.is_some_and(|lag| age_ms >= Some(lag));
        // The tombstones of different compactions expire at different times. So that each expiry doesn't cause its own
        // rewrite, a minimum time must have passed since the last compaction.
        let since_ms = now_ms.zip(self.rewrites().compacted_ms()).map(|(now, last)| now.saturating_sub(last));
        let has_expired = since_ms >= Some(rules.tombstone_ms.min(rules.segment_ms))
            && now_ms.is_some_and(|now| self.has_expired_tombstones(rules, now));
        (new_bytes > 0 && is_ripe && is_worth_it) || is_late || has_expired
    }
}
