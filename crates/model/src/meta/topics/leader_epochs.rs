//! The leader epochs that Kafka's clients see (docs/design/kafka-logs.md).
//!
//! A client ignores a leader whose epoch is below one that it has seen under the topic's name. Raft's terms begin again
//! in a copy and in a new topic of that name, so each topic adds a base to them.

use std::time::Duration;

use super::CLUSTER_BITS;
use crate::ids::TopicId;
use crate::meta::ClusterMap;

/// The time from which bases count, in ms since 1970: the start of 2026.
const ORIGIN_MS: u64 = 1_767_225_600_000;

/// A topic's base is this much higher than that of the topic before it, because both may be created in the same second.
const EPOCHS_PER_TOPIC: u32 = 16;
/// After this many topics, the part of the base that comes from a topic's number starts at 0 again.
const NUMBERS_MAX: u64 = 1 << 22;
/// A restored or mirrored topic's base is raised by this much, in case its original is less than a second old. It stays
/// below the base of a topic that is created later.
const EPOCHS_PER_COPY: u32 = EPOCHS_PER_TOPIC / 2;

/// The part of a base that comes from a time: the seconds since [`ORIGIN_MS`]. A partition has fewer than one election
/// a second, so this number grows faster than its Raft term. A later topic therefore starts above the epochs that an
/// earlier one has reached.
fn base_at(time_ms: u64) -> u32 {
    let seconds = Duration::from_millis(time_ms.saturating_sub(ORIGIN_MS)).as_secs();
    u32::try_from(seconds).unwrap_or(u32::MAX).min(i32::MAX.unsigned_abs() / 4 * 3)
}

/// The part of a base that comes from the topic's sequence number in its cluster.
fn base_of_number(topic: TopicId) -> u32 {
    u32::try_from((topic.unmarked() >> CLUSTER_BITS) % NUMBERS_MAX).unwrap_or(0) * EPOCHS_PER_TOPIC
}

impl ClusterMap {
    /// The epoch of a partition's leader for Kafka's clients.
    pub fn leader_epoch(&self, topic: TopicId, term: u64) -> i32 {
        let of_copy = self.parts.leader_epoch_bases.get(&topic).copied().unwrap_or(0);
        let created = self.topic_by_id(topic).map_or(0, |topic| base_at(topic.created_ms));
        let base = of_copy.max(created.into()) + u64::from(base_of_number(topic));
        i32::try_from(base.saturating_add(term)).unwrap_or(i32::MAX)
    }

    /// The base to store for a copy that is opened now, so that its epochs exceed its original's.
    pub fn leader_epoch_base_of_copy(now_ms: u64) -> u32 {
        base_at(now_ms) + EPOCHS_PER_COPY
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_topic_has_a_higher_epoch_base_than_the_previous_topic_whatever_its_cluster_and_kind() {
        let base = |number: u64| base_of_number(TopicId::new(number << CLUSTER_BITS | (0xffff - number % 7)).keyed());
        assert!((1..100_000).all(|number| base(number + 1) == base(number) + EPOCHS_PER_TOPIC));
    }
}
