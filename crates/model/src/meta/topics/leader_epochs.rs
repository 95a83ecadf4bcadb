//! The leader epochs that Kafka's clients see (ADR 0074).
//!
//! A client ignores a leader whose epoch is below one that it has seen under the topic's name. Raft's terms begin again
//! in a copy and in a new topic of that name, so each topic adds a base to them.

use std::time::Duration;

use crate::ids::TopicId;
use crate::level::EPOCH_BASES_LEVEL;
use crate::meta::ClusterMap;

/// The time from which bases count, in ms since 1970: the start of 2026.
const ORIGIN_MS: u64 = 1_767_225_600_000;

/// A topic counts as created this much earlier, so that its copy's base is above its first terms.
const COPY_MARGIN_SECONDS: u64 = 60;

/// What each topic id adds, for a topic that is created in the same second as its predecessor.
const EPOCHS_PER_ID: u64 = 16;
const IDS_MAX: u64 = 1 << 22;

/// The base for a topic that begins at this time. Elections add less than one a second, so it counts seconds.
pub fn base_at(time_ms: u64) -> u32 {
    let seconds = Duration::from_millis(time_ms.saturating_sub(ORIGIN_MS)).as_secs();
    u32::try_from(seconds).unwrap_or(u32::MAX).min(i32::MAX.unsigned_abs() / 4 * 3)
}

impl ClusterMap {
    /// The epoch of a partition's leader for Kafka's clients.
    pub fn leader_epoch(&self, topic: TopicId, term: u64) -> i32 {
        let mut base = self.parts.leader_epoch_bases.get(&topic).copied().unwrap_or(0);
        if self.level >= EPOCH_BASES_LEVEL {
            let created = self.topic_by_id(topic).map_or(0, |topic| u64::from(base_at(topic.created_ms)));
            base = base.max(created.saturating_sub(COPY_MARGIN_SECONDS)) + topic.unmarked() % IDS_MAX * EPOCHS_PER_ID;
        }
        i32::try_from(base.saturating_add(term)).unwrap_or(i32::MAX)
    }
}
