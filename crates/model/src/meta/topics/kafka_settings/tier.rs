//! The Kafka settings that move a topic's older messages to the *tier*, which is in object storage.

use super::{FOREVER_MS, KafkaSettings};
use crate::{ClusterMap, Retention, TopicId};

/// The name of the setting that lets messages move to the tier.
pub const ENABLE: &str = "remote.storage.enable";
/// The name of the setting for the age at which messages move to the tier.
pub const LOCAL_MS: &str = "local.retention.ms";
/// The name of the setting for the bytes that a partition keeps on local disks.
pub const LOCAL_BYTES: &str = "local.retention.bytes";
/// The name of the setting that suspends uploads.
pub const COPY_DISABLE: &str = "remote.log.copy.disable";
/// The names of all settings about the tier.
pub const OF_TIER: [&str; 4] = [ENABLE, LOCAL_MS, LOCAL_BYTES, COPY_DISABLE];

impl KafkaSettings {
    /// The limits beyond which messages move to the tier. If none ever move, the error says why the settings have no
    /// effect.
    pub fn local_retention(&self, is_keyed: bool) -> Result<Retention, &'static str> {
        let is_set = |name: &str| self.0.get(name).is_some_and(|it| it == "true");
        if !is_set(ENABLE) {
            return Err("has no effect without remote.storage.enable");
        }
        // Kafka's special values -1 (no limit) and -2 (the same as the topic's retention) don't parse as `u64`. They
        // set no local limit, so messages stay on the local disks until retention removes them.
        let limit = |name: &str| self.0.get(name)?.parse::<u64>().ok();
        let age_ms = limit(LOCAL_MS).filter(|ms| *ms < FOREVER_MS);
        let limits = Retention { age_ms, bytes: limit(LOCAL_BYTES), messages: None };
        if is_keyed || self.is_compacted() {
            Err("has no effect in a keyed or compacted topic")
        } else if is_set(COPY_DISABLE) {
            Err("has no effect with remote.log.copy.disable")
        } else if limits == Retention::UNLIMITED {
            Err("has no effect without local.retention.ms or local.retention.bytes")
        } else {
            Ok(limits)
        }
    }
}

/// Whether retention removes messages before any local limit lets them move.
pub fn is_beyond_retention(local: Retention, whole: Retention) -> bool {
    let limits = [(local.age_ms, whole.age_ms), (local.bytes, whole.bytes)];
    limits.into_iter().all(|(local, whole)| local.is_none_or(|local| whole.is_some_and(|whole| whole <= local)))
}

impl ClusterMap {
    /// The limits beyond which a topic's messages move to the tier; `None` if they stay local. It doesn't check whether
    /// the nodes have an object store.
    pub fn local_retention(&self, topic: TopicId) -> Option<Retention> {
        self.kafka_settings(topic).local_retention(topic.is_keyed()).ok()
    }
}
