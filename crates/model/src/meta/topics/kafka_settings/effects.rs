//! The Kafka settings that take effect only if a topic opts in, and the explanations for settings that have no effect.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::table::{MIN_INSYNC_REPLICAS, Setting};
use super::tier::{COPY_DISABLE, OF_TIER, is_beyond_retention};
use super::{
    KEEP_SOURCE_PARTITION, KafkaSettings, MAX_MESSAGE_BYTES, OWN_FIELDS, RECORD_LIMITS, TIMESTAMP_LIMITS,
    TIMESTAMP_TYPE,
};
use crate::limits::MESSAGE_BYTES_CAP;
use crate::meta::cleanup::{DIRTY_RATIO, MAX_LAG_MS, MIN_LAG_MS, SEGMENT_BYTES, SEGMENT_MS, TOMBSTONE_MS};
use crate::{ClusterMap, TopicId, TopicState};

/// The settings that decide when a topic is compacted.
pub const OF_COMPACTION: [&str; 6] = [DIRTY_RATIO, MAX_LAG_MS, MIN_LAG_MS, SEGMENT_BYTES, SEGMENT_MS, TOMBSTONE_MS];

impl KafkaSettings {
    /// Whether `max.message.bytes` limits a producer's compressed batch, and the limits on timestamps apply.
    pub fn has_kafka_limits(&self) -> bool {
        self.0.get(RECORD_LIMITS).is_some_and(|it| it == "kafka")
    }

    /// The timestamps that a producer's records may have now; `None`: any.
    pub fn allowed_timestamps(&self, now_ms: i64) -> Option<RangeInclusive<i64>> {
        (self.has_kafka_limits() && !self.has_log_append_time()).then(|| {
            let limit = |name: &str| self.0.get(name)?.parse().ok().filter(|ms| *ms < i64::MAX);
            let [before, after, either] = TIMESTAMP_LIMITS.map(limit);
            let [before, after] = [before, after].map(|ms| ms.or(either).unwrap_or(i64::MAX));
            now_ms.saturating_sub(before)..=now_ms.saturating_add(after)
        })
    }

    /// The settings that don't have Kafka's meaning in a topic, each with the reason. A default value isn't listed.
    pub fn ineffective(&self, topic: &TopicState) -> BTreeMap<String, String> {
        let changed =
            self.0.iter().filter(|(name, value)| !Setting::named(name).is_ok_and(|it| it.default == Some(value)));
        changed
            .filter_map(|(name, value)| Some((name.clone(), self.difference(name, value, topic)?.to_owned())))
            .collect()
    }

    /// Explains how a setting's effect in this topic differs from its effect in Kafka; `None` if it doesn't.
    fn difference(&self, name: &str, value: &str, topic: &TopicState) -> Option<&'static str> {
        let exceeds = |limit: u64| value.parse::<u64>().is_ok_and(|number| number > limit);
        match name {
            MAX_MESSAGE_BYTES if exceeds(MESSAGE_BYTES_CAP) && topic.max_message_bytes == MESSAGE_BYTES_CAP => {
                Some("is capped at 16 MiB")
            }
            MAX_MESSAGE_BYTES if !self.has_kafka_limits() => {
                Some("limits each record before compression, unless record.limits=kafka")
            }
            MIN_INSYNC_REPLICAS => exceeds((topic.replication_factor / 2 + 1).into())
                .then_some("has no effect: a write waits for a majority of the replicas"),
            KEEP_SOURCE_PARTITION => {
                topic.id.has_fixed_placement().then_some("has no effect: the key decides in this topic")
            }
            SEGMENT_BYTES | SEGMENT_MS if !self.is_compacted() => Some("has no effect without compaction"),
            _ if TIMESTAMP_LIMITS.contains(&name) => (!self.has_kafka_limits()
                && !exceeds(i64::MAX.unsigned_abs() - 1))
            .then_some("has no effect without record.limits=kafka"),
            COPY_DISABLE => None,
            _ if OF_TIER.contains(&name) => self.local_retention(topic.id.is_keyed()).map_or_else(Some, |local| {
                is_beyond_retention(local, topic.retention).then_some("has no effect: retention removes messages first")
            }),
            // The settings `flush.*` limit unsynced writes. Every write is synced, so they always hold.
            RECORD_LIMITS | TIMESTAMP_TYPE | "flush.messages" | "flush.ms" => None,
            _ if OWN_FIELDS.contains(&name) || OF_COMPACTION.contains(&name) => None,
            _ => Some("has no effect"),
        }
    }
}

impl ClusterMap {
    /// Whether routed messages and dead letters keep the number of their partition in this topic, whatever their key.
    pub fn keeps_source_partition(&self, topic: TopicId) -> bool {
        self.kafka_settings(topic).0.get(KEEP_SOURCE_PARTITION).is_some_and(|it| it == "true")
            && !topic.has_fixed_placement()
    }
}
