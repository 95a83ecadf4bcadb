//! The topic settings that Kafka clients have set. They are stored as text; the broker acts on only some of them.

mod effects;
pub mod table;
pub mod tier;

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

pub use self::effects::OF_COMPACTION;
use crate::ids::TopicId;
use crate::meta::maps::{Measure, MeasuredMap};
use crate::meta::{ClusterMap, MetaMachine, MetaRejected, MetaReply, Retention};

/// The name of the setting that selects retention, compaction or both.
pub const CLEANUP_POLICY: &str = "cleanup.policy";
/// The name of the setting that selects whose clock stamps a record.
pub const TIMESTAMP_TYPE: &str = "message.timestamp.type";
/// The name of the setting for [`Retention::age_ms`].
pub const RETENTION_MS: &str = "retention.ms";
/// The name of the setting for [`Retention::bytes`].
pub const RETENTION_BYTES: &str = "retention.bytes";
/// The name of the setting for a topic's `max_message_bytes`.
pub const MAX_MESSAGE_BYTES: &str = "max.message.bytes";

/// The name of the setting that, with the value `kafka`, makes `max.message.bytes` limit a producer's compressed batch,
/// and makes the limits on timestamps apply. Kafka has no such setting, because it always behaves that way.
pub const RECORD_LIMITS: &str = "record.limits";
/// The name of the setting for [`ClusterMap::keeps_source_partition`]. Kafka has no such setting.
pub const KEEP_SOURCE_PARTITION: &str = "keep.source.partition";
/// The names of the settings that limit how far a record's timestamp may be from the leader's clock: before it, after
/// it, and in either direction.
pub const TIMESTAMP_LIMITS: [&str; 3] =
    ["message.timestamp.before.max.ms", "message.timestamp.after.max.ms", "message.timestamp.difference.max.ms"];
/// The settings for which a topic has fields of its own.
pub const OWN_FIELDS: [&str; 5] =
    [CLEANUP_POLICY, MAX_MESSAGE_BYTES, table::PARTITIONER, RETENTION_BYTES, RETENTION_MS];

/// A retention of a thousand years or more means forever. Clients write `Long.MAX_VALUE`, which doesn't fit into a
/// protobuf duration.
pub const FOREVER_MS: u64 = 1_000 * 365 * 24 * 3_600_000;

/// Maximum bytes of the names and values of one topic's settings.
const TOPIC_BYTES_MAX: u64 = 4 << 10;
/// Maximum bytes of the settings of all topics. They are part of the cluster map.
const CLUSTER_BYTES_MAX: u64 = 4 << 20;

static NO_SETTINGS: KafkaSettings = KafkaSettings(BTreeMap::new());

/// The values of a topic's settings, by Kafka's names. A setting that is absent has its default.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct KafkaSettings(pub BTreeMap<String, String>);

/// The settings of each topic that has any.
pub type SettingsByTopic = MeasuredMap<TopicId, Arc<KafkaSettings>>;

impl Measure<TopicId> for Arc<KafkaSettings> {
    fn measure(&self, _: &TopicId) -> u64 {
        self.bytes()
    }
}

impl KafkaSettings {
    /// Whether the cleanup policy includes `compact`. Messages then need a key, and can't have delivery options.
    pub fn is_compacted(&self) -> bool {
        self.has_policy("compact") == Some(true)
    }

    /// Whether the cleanup policy lacks `delete`. The topic then has no retention limits.
    pub fn keeps_everything(&self) -> bool {
        self.has_policy("delete") == Some(false)
    }

    /// Whether the leader's clock replaces the timestamps of Kafka producers.
    pub fn has_log_append_time(&self) -> bool {
        self.0.get(TIMESTAMP_TYPE).is_some_and(|kind| kind == "LogAppendTime")
    }

    /// The settings without the limits on retention and message size. A topic has fields of its own for those, and an
    /// update through the native API changes only the fields, so their text here may be outdated.
    pub fn without_native(&self) -> BTreeMap<String, String> {
        let mut values = self.0.clone();
        values.retain(|name, _| ![RETENTION_MS, RETENTION_BYTES, MAX_MESSAGE_BYTES].contains(&name.as_str()));
        values
    }

    /// Whether the cleanup policy lists this word; `None` if the cleanup policy isn't set.
    fn has_policy(&self, policy: &str) -> Option<bool> {
        Some(self.0.get(CLEANUP_POLICY)?.split(',').any(|it| it == policy))
    }

    /// The size that counts against the limits. It includes two bytes for the length of each name and value.
    fn bytes(&self) -> u64 {
        self.0.iter().map(|(name, value)| (name.len() + value.len() + 4) as u64).sum()
    }

    /// Refuses retention limits that contradict the cleanup policy.
    pub(in crate::meta) fn check_retention(&self, retention: Retention) -> Result<(), MetaRejected> {
        if self.keeps_everything() && retention != Retention::UNLIMITED {
            let why = "the topic is compacted, and a limit would also remove the last message of each key; to allow \
                       that, give `--compact` together with the limit";
            return Err(refused("retention", why.to_owned()));
        }
        Ok(())
    }
}

pub(in crate::meta) fn refused(field: &str, why: String) -> MetaRejected {
    MetaRejected::Setting { field: field.to_owned(), why }
}

impl ClusterMap {
    /// The settings that Kafka clients have given a topic.
    pub fn kafka_settings(&self, topic: TopicId) -> &KafkaSettings {
        self.details.kafka.get(&topic).map_or(&NO_SETTINGS, |settings| &**settings)
    }
}

impl MetaMachine {
    pub(in crate::meta) fn kafka_settings(&self, topic: TopicId) -> &KafkaSettings {
        self.details.kafka.get(&topic).map_or(&NO_SETTINGS, |settings| &**settings)
    }

    /// Checks the new settings of a topic. A topic that is being created has no id yet.
    pub(in crate::meta) fn check_kafka_settings(
        &self,
        topic: Option<TopicId>,
        is_keyed: bool,
        settings: &KafkaSettings,
    ) -> Result<(), MetaRejected> {
        let is_store = is_keyed && topic.is_some_and(|topic| self.kafka_settings(topic).is_compacted());
        if is_store && !settings.is_compacted() {
            return Err(refused(
                CLEANUP_POLICY,
                "the topic is a key-value store, so it must include `compact`".to_owned(),
            ));
        }
        if is_keyed && !is_store && settings.is_compacted() {
            let why = "a keyed topic can't be compacted, because its streams need all their events";
            return Err(refused(CLEANUP_POLICY, why.to_owned()));
        }
        let replaced = topic.map_or(0, |topic| self.details.kafka.bytes_of(&topic));
        let all = self.details.kafka.bytes() - replaced + settings.bytes();
        for (whose, bytes, limit) in
            [("the topic", settings.bytes(), TOPIC_BYTES_MAX), ("all topics", all, CLUSTER_BYTES_MAX)]
        {
            if bytes > limit {
                return Err(refused(
                    "kafka_settings",
                    format!("{whose} would have {bytes} bytes, the limit is {limit}"),
                ));
            }
        }
        Ok(())
    }

    /// Replaces a topic's Kafka settings, and returns whether they have changed. Empty settings aren't stored, so that
    /// the older formats can be written.
    pub(in crate::meta) fn set_kafka_settings(&mut self, topic: TopicId, settings: KafkaSettings) -> bool {
        if *self.kafka_settings(topic) == settings {
            return false;
        }
        let all = &mut Arc::make_mut(&mut self.details).kafka;
        if settings.0.is_empty() {
            all.remove(&topic);
        } else {
            all.insert(topic, Arc::new(settings));
        }
        true
    }

    /// Sets the settings of a topic that is being imported.
    pub(in crate::meta) fn import_kafka_settings(
        &mut self,
        topic: TopicId,
        settings: KafkaSettings,
    ) -> Result<MetaReply, MetaRejected> {
        self.check_kafka_settings(Some(topic), topic.is_keyed(), &settings)?;
        let is_changed = self.set_kafka_settings(topic, settings);
        Ok(self.reply_with_etag(topic, is_changed))
    }
}
