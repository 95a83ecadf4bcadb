//! [`MapSupplement`]: the settings that backups and mirrors carry beside the exported cluster map.
//!
//! Each release added its settings in a form of its own. Together, these are the format of backups.

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::codec::{self, CodecError};
use crate::limits::{CHECKPOINT_BYTES_MAX, DEDUPLICATION_MS};
use crate::meta::cleanup::{Cleanup, CleanupByTopic};
use crate::meta::deduplication::DeduplicationWindows;
use crate::meta::details::{Controls, Details};
use crate::meta::formats::later_settings::LaterSettings;
use crate::meta::formats::parts::Parts;
use crate::meta::kafka_export::KafkaTopics;
use crate::meta::kafka_settings::SettingsByTopic;
use crate::meta::numbered::SettingsBySubscription;
use crate::meta::share_groups::ShareGroups;
use crate::meta::unhandled::UnhandledByTopic;
use crate::meta::{ClusterMap, ExportedOwners, TopicSettings};

/// The settings that [`ClusterMap::encode_for_export`] leaves out.
#[derive(Clone, Debug)]
pub struct MapSupplement {
    /// The deduplication windows that differ from the default.
    pub deduplication_windows: DeduplicationWindows,
    /// Pauses, circuit breakers and push destinations.
    pub delivery_controls: Controls,
    /// Kafka's settings, and the names for which the exported map has aliases.
    pub kafka_topics: KafkaTopics,
    /// The numbered settings of subscriptions.
    pub subscription_settings: SettingsBySubscription,
    /// The queue and compaction settings.
    pub cleanup: CleanupByTopic,
    /// The settings of feature level 5. They are left out of the fields above.
    pub level_5: Level5Settings,
    /// The settings of feature level 6 and higher.
    pub later: LaterSettings,
}

/// The settings of feature level 5. Backups contain them.
///
/// This format is closed. Export a later setting as a part of [`LaterSettings`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level5Settings {
    subscriptions: SettingsBySubscription,
    unhandled: UnhandledByTopic,
    #[serde(default)]
    share_groups: ShareGroups,
    #[serde(default)]
    schedules: crate::meta::schedules::Schedules,
}

/// The version byte of exported [`Level5Settings`].
const LEVEL_5_VERSION: u8 = 1;

impl Level5Settings {
    /// Whether the cluster has no such settings.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Encodes the settings for a backup or a mirror. Empty if there are none.
    pub fn encode(&self) -> Bytes {
        if self.is_empty() { Bytes::new() } else { codec::encode(LEVEL_5_VERSION, self) }
    }

    /// Decodes [`Level5Settings::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        if bytes.is_empty() {
            return Ok(Self::default());
        }
        codec::decode("settings of feature level 5", LEVEL_5_VERSION, CHECKPOINT_BYTES_MAX, bytes)
    }
}

/// The version byte of exported owners.
const OWNERS_VERSION: u8 = 1;

/// Encodes owners for a backup or a mirror. The result is never empty.
pub fn encode_owners(owners: &ExportedOwners) -> Bytes {
    codec::encode(OWNERS_VERSION, owners)
}

/// Decodes the result of [`encode_owners`]. Returns `None` for empty bytes, as in a backup of 0.1.0.
pub fn decode_owners(bytes: &[u8]) -> Result<Option<ExportedOwners>, CodecError> {
    (!bytes.is_empty()).then(|| codec::decode("owners", OWNERS_VERSION, CHECKPOINT_BYTES_MAX, bytes)).transpose()
}

impl ClusterMap {
    /// Collects the settings that the exported map lacks.
    pub fn supplement(&self) -> MapSupplement {
        let mut deduplication_windows = DeduplicationWindows::new();
        let mut settings = SettingsByTopic::default();
        for topic in self.topics.values() {
            // The settings that are ignored here are exported elsewhere: in the map itself, or in `cleanup` below.
            let TopicSettings {
                is_keyed: _,
                partitioner: _,
                partitions: _,
                replication_factor: _,
                retention: _,
                max_message_bytes: _,
                labels: _,
                deduplication_window_ms,
                kafka,
                cleanup: _,
            } = self.topic_settings(topic);
            if deduplication_window_ms != DEDUPLICATION_MS {
                deduplication_windows.insert(topic.id, deduplication_window_ms);
            }
            if !kafka.0.is_empty() {
                settings.insert(topic.id, Arc::new(kafka));
            }
        }
        let kafka_topics = KafkaTopics { names: self.extended_names(), settings };

        let mut subscription_settings = SettingsBySubscription::new();
        let mut of_level_5 = SettingsBySubscription::new();
        for (id, settings) in &self.parts.subscription_settings {
            for (setting, value) in settings {
                let all = if setting.is_of_level_5() { &mut of_level_5 } else { &mut subscription_settings };
                all.get_or_default(id).insert(*setting, *value);
            }
        }

        let mut schedules = self.schedules_for_export();
        let mut later = LaterSettings::take_from(&mut schedules);
        later.awaiting_nodes.clone_from(&self.parts.awaiting_nodes);
        MapSupplement {
            deduplication_windows,
            delivery_controls: self.details.to_controls(),
            kafka_topics,
            subscription_settings,
            cleanup: self.parts.cleanup.clone(),
            level_5: Level5Settings {
                subscriptions: of_level_5,
                unhandled: self.parts.unhandled.clone(),
                share_groups: self.parts.share_groups.clone(),
                schedules,
            },
            later,
        }
    }

    /// Adds the settings to an exported map, which [`ClusterMap::encode_for_export`] has left out of it.
    #[must_use]
    pub fn with_supplement(mut self, supplement: MapSupplement) -> Self {
        let MapSupplement {
            deduplication_windows,
            delivery_controls,
            kafka_topics,
            subscription_settings,
            cleanup,
            level_5,
            later,
        } = supplement;
        let mut details = Details::of(delivery_controls);
        let mut parts = Parts { subscription_settings, ..Parts::default() };
        cleanup.iter().for_each(|(topic, cleanup)| parts.set_cleanup(*topic, *cleanup));
        // The backup of an older command has no cleanup settings. But a topic that is both keyed and compacted can only
        // be a key-value store, whose compaction is always started.
        for (topic, _) in kafka_topics.settings.iter().filter(|(topic, it)| topic.is_keyed() && it.is_compacted()) {
            parts.set_cleanup(*topic, Cleanup { compacts: true, ..Cleanup::default() });
        }
        parts.unhandled = level_5.unhandled;
        parts.share_groups = level_5.share_groups;
        parts.schedules = level_5.schedules;
        parts.awaiting_nodes.clone_from(&later.awaiting_nodes);
        later.add_to(&mut parts.schedules);
        for (id, settings) in &level_5.subscriptions {
            parts.subscription_settings.get_or_default(id).extend(settings);
        }
        details.kafka = kafka_topics.settings;
        self.parts = Arc::new(parts);
        self.details = Arc::new(details);
        self.deduplication_windows = Arc::new(deduplication_windows);
        self.rename_topics(kafka_topics.names);
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::TopicId;
    use crate::meta::kafka_settings::KafkaSettings;

    #[test]
    fn a_key_value_store_still_compacts_in_a_backup_without_cleanup_settings() {
        let store = TopicId::new(1).keyed();
        let plain = TopicId::new(2);
        let compact = Arc::new(KafkaSettings([("cleanup.policy".to_owned(), "compact".to_owned())].into()));
        let mut supplement = ClusterMap::default().supplement();
        supplement.kafka_topics.settings.extend([store, plain].map(|topic| (topic, Arc::clone(&compact))));
        let map = ClusterMap::default().with_supplement(supplement);
        assert_eq!([store, plain].map(|topic| map.cleanup(topic).compacts), [true, false]);
    }
}
