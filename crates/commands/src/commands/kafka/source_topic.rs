//! A topic of a Kafka cluster: the settings of its copy, and how an existing topic differs from it.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_client::{Compaction, Retention, Topic, TopicOptions, TopicSpec};
use quorate_model::limits::{MESSAGE_BYTES_CAP, PARTITIONS_MAX, REPLICATION_FACTOR_DEFAULT};
use quorate_model::meta::kafka_settings::table::Setting;
use quorate_model::meta::kafka_settings::{
    CLEANUP_POLICY, FOREVER_MS, KafkaSettings, MAX_MESSAGE_BYTES, OF_COMPACTION, OWN_FIELDS, RECORD_LIMITS,
    RETENTION_BYTES, RETENTION_MS, TIMESTAMP_LIMITS, TIMESTAMP_TYPE,
};
use quorate_model::period::duration_text;
use serde::Serialize;

use super::topics_file::Description;

pub(super) struct SourceTopic {
    pub(super) name: String,
    partitions: u32,
    replication_factor: u32,
    retention: Retention,
    max_message_bytes: u64,
    is_compacted: bool,
    /// The retention limits of a topic whose cleanup policy lacks `delete`. They have no effect now, but are stored
    /// with the copy, and apply if its policy gets `delete` later.
    remembered: BTreeMap<String, String>,
    /// The other Kafka settings that have an effect in Quorate. The copy gets them at its creation.
    settings: BTreeMap<String, String>,
    /// The settings about timestamps. The copy gets them only with `--finish`, because they would replace or refuse the
    /// timestamps of the records that MirrorMaker copies.
    pub(super) deferred: BTreeMap<String, String>,
    /// A note for each setting that is left out.
    pub(super) notes: Vec<String>,
}

#[derive(Serialize)]
pub(super) struct Difference {
    topic: String,
    setting: String,
    kafka: String,
    quorate: String,
}

impl Difference {
    pub(super) fn cells(&self) -> Vec<String> {
        vec![self.topic.clone(), self.setting.clone(), self.kafka.clone(), self.quorate.clone()]
    }
}

fn timestamp_settings() -> impl Iterator<Item = &'static str> {
    TIMESTAMP_LIMITS.into_iter().chain([TIMESTAMP_TYPE])
}

/// A setting's value, or else its default.
fn effective(settings: &BTreeMap<String, String>, name: &str) -> String {
    let default = Setting::named(name).ok().and_then(|it| it.default).map(str::to_owned);
    let unset = || if name == RECORD_LIMITS { "native".to_owned() } else { i64::MAX.to_string() };
    settings.get(name).cloned().or(default).unwrap_or_else(unset)
}

impl SourceTopic {
    pub(super) fn new(name: &str, description: &Description) -> Result<Self, String> {
        let (partitions, replication_factor) = description
            .counts
            .ok_or("its partitions are unknown; add the whole output of `kafka-topics.sh --describe`")?;
        if !(1..=PARTITIONS_MAX).contains(&partitions) {
            return Err(format!("it has {partitions} partitions; expected 1 to {PARTITIONS_MAX}"));
        }

        let value = |name: &str| description.settings.get(name).map(|it| Setting::named(name)?.parse(it)).transpose();
        let required = |name: &str| {
            let command = "kafka-configs.sh --describe --all --entity-type topics";
            value(name)?.ok_or_else(|| format!("its {name} is unknown; add the whole output of `{command}`"))
        };
        // In Kafka, a negative value means no limit. Quorate's lowest limit is 1, so 0 is raised to that.
        let limit = |name| required(name).map(|text| text.parse::<u64>().ok().map(|it| it.max(1)));

        let policy = KafkaSettings([(CLEANUP_POLICY.to_owned(), required(CLEANUP_POLICY)?)].into());
        let age = limit(RETENTION_MS)?.filter(|ms| *ms < FOREVER_MS).map(Duration::from_millis);
        let retention = Retention { age, bytes: limit(RETENTION_BYTES)?, messages: None };

        let mut settings = BTreeMap::from([(RECORD_LIMITS.to_owned(), "kafka".to_owned())]);
        for name in OF_COMPACTION.into_iter().filter(|_| policy.is_compacted()) {
            settings.extend(value(name)?.map(|value| (name.to_owned(), value)));
        }
        let mut remembered = BTreeMap::new();
        for name in [RETENTION_MS, RETENTION_BYTES].into_iter().filter(|_| policy.keeps_everything()) {
            remembered.insert(name.to_owned(), required(name)?);
        }
        let mut deferred = BTreeMap::new();
        for name in timestamp_settings() {
            let value = value(name)?.filter(|value| *value != effective(&BTreeMap::new(), name));
            deferred.extend(value.map(|value| (name.to_owned(), value)));
        }

        let is_copied = |name: &str| {
            OWN_FIELDS.contains(&name) || settings.contains_key(name) || timestamp_settings().any(|it| it == name)
        };
        let left_out = description.overridden.iter().filter(|name| !is_copied(name));
        let notes = left_out
            .map(|name| format!("{name}={} is left out: it has no effect", description.settings[name]))
            .collect();

        Ok(Self {
            name: name.to_owned(),
            partitions,
            replication_factor,
            retention: if policy.keeps_everything() { Retention::default() } else { retention },
            max_message_bytes: limit(MAX_MESSAGE_BYTES)?.unwrap_or(MESSAGE_BYTES_CAP),
            is_compacted: policy.is_compacted(),
            remembered,
            settings,
            deferred,
            notes,
        })
    }

    /// The copy's maximum message size after `--finish`. Until then the copy has the highest possible limit, because
    /// old records may exceed the limit that the Kafka topic has today.
    pub(super) fn final_message_bytes(&self) -> u64 {
        self.max_message_bytes.min(MESSAGE_BYTES_CAP)
    }

    pub(super) fn creation(&self, is_final: bool) -> (TopicSpec, TopicOptions) {
        let mut options = TopicOptions::default();
        options.kafka_settings.clone_from(&self.settings);
        options.kafka_settings.extend(self.remembered.clone());
        options.compaction = self.is_compacted.then(|| Some(Compaction::default()));
        let spec = TopicSpec {
            name: self.name.clone(),
            partitions: Some(self.partitions),
            replication_factor: Some(self.replication_factor).filter(|count| *count > REPLICATION_FACTOR_DEFAULT),
            retention: Some(self.retention),
            max_message_bytes: Some(if is_final { self.final_message_bytes() } else { MESSAGE_BYTES_CAP }),
            labels: BTreeMap::new(),
        };
        (spec, options)
    }

    pub(super) fn differences(&self, copy: Option<&Topic>, with_deferred: bool) -> Vec<Difference> {
        let missing = || vec![("topic", ["exists", "missing"].map(str::to_owned))];
        let pairs = copy.map_or_else(missing, |copy| self.pairs(copy, with_deferred)).into_iter();
        let difference = |(setting, [kafka, quorate]): (&str, [String; 2])| Difference {
            topic: self.name.clone(),
            setting: setting.to_owned(),
            kafka,
            quorate,
        };
        pairs.map(difference).filter(|it| it.kafka != it.quorate).collect()
    }

    /// Each setting with its value in Kafka and in the copy.
    fn pairs(&self, copy: &Topic, with_deferred: bool) -> Vec<(&str, [String; 2])> {
        let age = |age: Option<Duration>| age.map_or_else(|| "forever".to_owned(), duration_text);
        let limit = |limit: Option<u64>| limit.map_or_else(|| "no limit".to_owned(), |it| it.to_string());
        // An upgrade turns a copy's limit of seven days into a kept time, which removes nothing sooner.
        let is_converted = copy.retention.age.is_none() && copy.acknowledged_retention == self.retention.age;
        let copy_age = if is_converted { self.retention.age } else { copy.retention.age };
        let policy = match copy.compaction {
            Some(compaction) if compaction.started => "compact",
            Some(_) => "compact, not started",
            None if copy.acknowledged_retention.is_some() && !is_converted => "delete when acknowledged",
            None => "delete",
        };
        let retentions = [self.retention, copy.retention];
        let mut pairs = vec![
            ("partitions", [self.partitions, copy.partitions].map(|it| it.to_string())),
            (RETENTION_MS, [self.retention.age, copy_age].map(age)),
            (RETENTION_BYTES, retentions.map(|it| limit(it.bytes))),
            ("retention_messages", retentions.map(|it| limit(it.messages))),
            (CLEANUP_POLICY, [if self.is_compacted { "compact" } else { "delete" }, policy].map(str::to_owned)),
        ];
        if with_deferred || self.max_message_bytes > copy.max_message_bytes {
            pairs.push((MAX_MESSAGE_BYTES, [self.max_message_bytes, copy.max_message_bytes].map(|it| it.to_string())));
        }
        let both = |own, name| (name, [own, &copy.kafka_settings].map(|settings| effective(settings, name)));
        pairs.extend(self.settings.keys().map(|name| both(&self.settings, name.as_str())));
        pairs.extend(timestamp_settings().filter(|_| with_deferred).map(|name| both(&self.deferred, name)));
        pairs
    }
}
