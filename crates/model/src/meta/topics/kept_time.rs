//! The default of topics from feature level 7 on: a kept time instead of a limit on age (docs/design/retention.md).
//!
//! Brokers propose the former default, a limit of seven days, at every level, and the state machine converts it. A
//! request that races with the raise of the level thus has the same result whichever is applied first.

use super::cleanup::{Cleanup, CleanupChange};
use super::kafka_settings::{KafkaSettings, RETENTION_MS};
use super::topic_options::TopicOptions;
use crate::ids::TopicId;
use crate::limits::RETENTION_AGE_MS_DEFAULT;
use crate::meta::{
    ClusterMap, MetaMachine, MetaRejected, MetaReply, NewTopic, Retention, TopicChange, TopicSettings, TopicState,
};

/// The feature level from which topics have a kept time by default, and remove messages without a subscription. An
/// older leader would empty such a topic when a disk runs short.
pub const KEPT_TIME_LEVEL: u32 = 7;

/// The kept time of a topic that chooses no retention.
pub const KEPT_MS_DEFAULT: u64 = RETENTION_AGE_MS_DEFAULT;

/// Whether a topic has the limit on age that was the default below [`KEPT_TIME_LEVEL`]. A limit of seven days that was
/// chosen is also stored as Kafka's `retention.ms`.
pub fn has_former_default(retention: Retention, is_keyed: bool, kafka: &KafkaSettings) -> bool {
    retention.age_ms == Some(RETENTION_AGE_MS_DEFAULT)
        && !is_keyed
        && !kafka.is_compacted()
        && !kafka.0.contains_key(RETENTION_MS)
}

impl Cleanup {
    /// Whether this is a topic with the default kept time.
    pub fn has_default_kept_time(self) -> bool {
        !self.is_queue && self.acknowledged_ms == Some(KEPT_MS_DEFAULT)
    }
}

impl TopicSettings {
    /// Converts the settings of a topic from below [`KEPT_TIME_LEVEL`], so that no message goes sooner than there.
    pub fn convert_to_kept_time(&mut self, has_subscription: bool) {
        if has_former_default(self.retention, self.is_keyed, &self.kafka) {
            self.retention.age_ms = None;
            self.cleanup.acknowledged_ms.get_or_insert(KEPT_MS_DEFAULT);
        } else if !has_subscription {
            self.keep_without_subscription();
        }
    }

    /// Removes a kept time that would begin to remove messages of a topic without subscriptions before its limit does.
    pub fn keep_without_subscription(&mut self) {
        if !self.cleanup.is_queue && !self.is_keyed {
            let limit_ms = self.retention.age_ms.unwrap_or(u64::MAX);
            self.cleanup.acknowledged_ms.take_if(|kept_ms| KEPT_MS_DEFAULT.max(*kept_ms) < limit_ms);
        }
    }
}

impl ClusterMap {
    /// The settings that a topic gets when the cluster reaches [`KEPT_TIME_LEVEL`], if that changes them.
    pub fn converted_settings(&self, topic: &TopicState) -> Option<TopicSettings> {
        if self.level >= KEPT_TIME_LEVEL || topic.name.is_of_system() {
            return None;
        }
        let present = self.topic_settings(topic);
        let mut converted = present.clone();
        converted.convert_to_kept_time(self.consumers_of(topic.id).next().is_some());
        (converted != present).then_some(converted)
    }
}

impl MetaMachine {
    /// Creates a topic that is no copy, with the default of the cluster's feature level.
    pub(in crate::meta) fn create_topic_with(
        &mut self,
        mut new: NewTopic,
        is_keyed: bool,
        mut options: TopicOptions,
    ) -> Result<MetaReply, MetaRejected> {
        if self.nodes.level >= KEPT_TIME_LEVEL
            && !new.name.is_of_system()
            && has_former_default(new.retention, is_keyed, &options.kafka.clone().unwrap_or_default())
        {
            new.retention.age_ms = None;
            let kept_ms = options.cleanup.get_or_insert_default().acknowledged_ms.get_or_insert_default();
            kept_ms.get_or_insert(KEPT_MS_DEFAULT);
        }
        self.create_topic_as(new, None, is_keyed, options)
    }

    /// Whether an update removes the default kept time, which would otherwise override a longer limit, or contradict
    /// compaction. `kafka` are the topic's new Kafka settings. A copy keeps what its source has.
    pub(super) fn ends_default_kept_time(
        &self,
        topic: TopicId,
        change: &TopicChange,
        cleanup: CleanupChange,
        kafka: &KafkaSettings,
    ) -> bool {
        self.nodes.level >= KEPT_TIME_LEVEL
            && self.imports.get(&topic).is_none_or(|import| import.is_finished)
            && self.parts.cleanup(topic).has_default_kept_time()
            && cleanup.acknowledged_ms.is_none()
            && (change.retention.is_some() || kafka.is_compacted() || cleanup.is_queue == Some(true))
    }

    /// Converts the topics, just before the cluster reaches [`KEPT_TIME_LEVEL`]. The caller raises the map's version.
    pub(in crate::meta) fn convert_to_kept_times(&mut self) {
        let etag = self.version + 1;
        let map = self.cluster_map();
        for topic in map.topics.values() {
            let Some(converted) = map.converted_settings(topic) else { continue };
            self.set_cleanup(topic.id, converted.cleanup, false);
            self.topics.update(topic.id, |state| {
                state.retention = converted.retention;
                state.etag = etag;
            });
        }
    }
}

#[cfg(test)]
mod tests;
