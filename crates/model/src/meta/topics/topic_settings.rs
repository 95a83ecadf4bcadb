//! All settings of a topic in one type, and their changes in another (docs/design/cluster-map.md).
//!
//! Both exist only in memory: released formats store the settings in several places. Code that must handle every
//! setting destructures these types without `..`, so that it stops compiling when one is added.

use std::collections::BTreeMap;

use crate::meta::catalog::ResourceChange;
use crate::meta::cleanup::{Cleanup, CleanupChange};
use crate::meta::import::ImportChange;
use crate::meta::kafka_settings::KafkaSettings;
use crate::meta::topic_options::TopicOptions;
use crate::meta::{ClusterMap, Retention, TopicChange, TopicState};
use crate::names::TopicName;
use crate::partitioner::Partitioner;

/// The settings of a topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicSettings {
    /// Whether messages are indexed by ordering key. Fixed at creation.
    pub is_keyed: bool,
    /// The hash that places ordering keys. Fixed at creation.
    pub partitioner: Partitioner,
    /// Number of partitions.
    pub partitions: u32,
    /// Replicas of each partition.
    pub replication_factor: u32,
    /// The retention limits.
    pub retention: Retention,
    /// Maximum size of a message's data.
    pub max_message_bytes: u64,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The time for which a repeated deduplication id is recognised.
    pub deduplication_window_ms: u64,
    /// The settings that Kafka clients have set.
    pub kafka: KafkaSettings,
    /// The queue and compaction settings.
    pub cleanup: Cleanup,
}

/// New values for the fields of [`TopicSettings`] with the same names. `None` leaves a setting as it is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[allow(missing_docs, reason = "`TopicSettings` describes the fields")]
pub struct TopicSettingsChange {
    pub partitions: Option<u32>,
    pub replication_factor: Option<u32>,
    pub retention: Option<Retention>,
    pub max_message_bytes: Option<u64>,
    pub labels: Option<BTreeMap<String, String>>,
    pub deduplication_window_ms: Option<u64>,
    pub kafka: Option<KafkaSettings>,
    pub cleanup: Option<CleanupChange>,
}

impl ClusterMap {
    /// Collects the settings of a topic.
    pub fn topic_settings(&self, topic: &TopicState) -> TopicSettings {
        TopicSettings {
            is_keyed: topic.id.is_keyed(),
            partitioner: topic.id.partitioner(),
            partitions: topic.partition_count(),
            replication_factor: topic.replication_factor,
            retention: topic.retention,
            max_message_bytes: topic.max_message_bytes,
            labels: topic.labels.clone(),
            deduplication_window_ms: self.deduplication_window_ms(topic.id),
            kafka: self.kafka_settings(topic.id).clone(),
            cleanup: self.cleanup(topic.id),
        }
    }
}

impl TopicSettings {
    /// The change that turns these settings into `wanted`. It ignores the settings that are fixed at creation.
    pub fn change_to(&self, wanted: Self) -> TopicSettingsChange {
        let Self {
            is_keyed: _,
            partitioner: _,
            partitions,
            replication_factor,
            retention,
            max_message_bytes,
            labels,
            deduplication_window_ms,
            kafka,
            cleanup,
        } = wanted;
        TopicSettingsChange {
            partitions: Some(partitions).filter(|it| *it != self.partitions),
            replication_factor: Some(replication_factor).filter(|it| *it != self.replication_factor),
            retention: Some(retention).filter(|it| *it != self.retention),
            max_message_bytes: Some(max_message_bytes).filter(|it| *it != self.max_message_bytes),
            labels: Some(labels).filter(|it| *it != self.labels),
            deduplication_window_ms: Some(deduplication_window_ms).filter(|it| *it != self.deduplication_window_ms),
            kafka: Some(kafka).filter(|it| *it != self.kafka),
            cleanup: (cleanup != self.cleanup).then(|| cleanup.as_change_of(self.cleanup)),
        }
    }
}

impl TopicSettingsChange {
    /// Joins the two parts in which a command stores a change.
    pub(in crate::meta) fn from_stored(change: TopicChange, options: TopicOptions) -> Self {
        let TopicChange { partitions, replication_factor, retention, max_message_bytes, labels, .. } = change;
        let TopicOptions { window_ms: deduplication_window_ms, partitioner: _, kafka, cleanup } = options;
        Self {
            partitions,
            replication_factor,
            retention,
            max_message_bytes,
            labels,
            deduplication_window_ms,
            kafka,
            cleanup,
        }
    }

    /// Splits the change into the two parts that a command stores, without a request id or an etag.
    pub fn into_stored(self, name: TopicName) -> (TopicChange, TopicOptions) {
        let Self {
            partitions,
            replication_factor,
            retention,
            max_message_bytes,
            labels,
            deduplication_window_ms,
            kafka,
            cleanup,
        } = self;
        (
            TopicChange {
                partitions,
                replication_factor,
                retention,
                max_message_bytes,
                labels,
                ..TopicChange::new(name)
            },
            TopicOptions { window_ms: deduplication_window_ms, partitioner: Partitioner::default(), kafka, cleanup },
        )
    }

    /// The next step that applies the change to an imported topic.
    pub fn next_import(self, name: &TopicName) -> Option<ImportChange> {
        let (change, TopicOptions { window_ms, partitioner: _, kafka, cleanup }) = self.into_stored(name.clone());
        let window = window_ms.map(ImportChange::DeduplicationWindow);
        // A keyed topic may get `cleanup.policy=compact` only together with its cleanup settings, so that it becomes a
        // key-value store in one command.
        let cleanup = cleanup.map(|mut it| match it.unhandled.take() {
            Some(unhandled) => ImportChange::CleanupWithUnhandled(it, kafka.clone(), unhandled),
            None => ImportChange::Cleanup(it, kafka.clone()),
        });
        let kafka = kafka.map(ImportChange::KafkaSettings);
        let others = Some(change).filter(|it| *it != TopicChange::new(name.clone())).map(ResourceChange::UpdateTopic);
        // Kafka's settings are imported before the retention, because their cleanup policy may forbid a retention
        // limit.
        window.or(cleanup).or(kafka).or(others.map(ImportChange::Resource))
    }

    /// Describes the change for the audit log. The text is replicated state, so it must not change for any released
    /// command.
    pub(in crate::meta) fn described(self, partitioner: Partitioner) -> impl Iterator<Item = String> {
        let Self {
            partitions,
            replication_factor,
            retention,
            max_message_bytes,
            labels,
            deduplication_window_ms,
            kafka,
            cleanup,
        } = self;
        let names = [
            partitions.and(Some("partitions")),
            replication_factor.and(Some("replication_factor")),
            retention.and(Some("retention")),
            max_message_bytes.and(Some("max_message_bytes")),
            labels.and(Some("labels")),
        ];
        let with_values = [
            deduplication_window_ms.map(|ms| format!("deduplication_window {ms} ms")),
            (partitioner != Partitioner::default()).then(|| format!("partitioner {partitioner}")),
            kafka.map(|settings| {
                let pairs = Vec::from_iter(settings.0.iter().map(|(name, value)| format!("{name}={value}")));
                format!("Kafka settings [{}]", pairs.join(" "))
            }),
            cleanup.map(CleanupChange::described),
        ];
        names.into_iter().flatten().map(str::to_owned).chain(with_values.into_iter().flatten())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::deduplication::TopicCommand;

    fn everything() -> TopicSettingsChange {
        TopicSettingsChange {
            partitions: Some(2),
            replication_factor: Some(3),
            retention: Some(Retention::UNLIMITED),
            max_message_bytes: Some(4),
            labels: Some(BTreeMap::new()),
            deduplication_window_ms: Some(5_000),
            kafka: Some(KafkaSettings([("a".to_owned(), "b".to_owned())].into())),
            cleanup: Some(CleanupChange { is_queue: Some(true), ..CleanupChange::default() }),
        }
    }

    #[test]
    fn a_change_of_topic_settings_survives_its_stored_form_and_keeps_its_audit_text() {
        let (change, options) = everything().into_stored(TopicName::audit());
        assert_eq!(TopicSettingsChange::from_stored(change.clone(), options.clone()), everything());
        assert_eq!(
            TopicCommand::Update(change).described(options).2,
            "partitions, replication_factor, retention, max_message_bytes, labels, deduplication_window 5000 ms, \
             Kafka settings [a=b], queue true"
        );
    }
}
