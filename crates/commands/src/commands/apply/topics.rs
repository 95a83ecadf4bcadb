//! The `[[topic]]` tables in the file of `quorate apply`, and the steps that create or update their topics.

use std::collections::BTreeMap;
use std::num::NonZeroU32;

use quorate_client::{Partitioner, SchemaEncoding, SchemaType, Topic, TopicId, TopicSchema, TopicUpdate};
use quorate_model::bus::BusTopic;
use serde::Deserialize;

use super::buses::DeclaredBus;
use super::plan::{Operation, Step, changed, unchangeable};
use super::values::{
    AcknowledgedLimit, AgeLimit, CountLimit, LocalSizeLimit, MessageSize, Period, SizeLimit, UnhandledAction,
};
use crate::commands::schema::{Encoding, TopicSchemaRow};
use crate::commands::topic;
use crate::commands::topic::settings::texts;

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct DeclaredTopic {
    pub(super) name: String,
    keyed: Option<bool>,
    partitioner: Option<Partitioner>,
    partitions: Option<NonZeroU32>,
    replication_factor: Option<NonZeroU32>,
    retention: Option<AgeLimit>,
    retention_bytes: Option<SizeLimit>,
    retention_messages: Option<CountLimit>,
    local_retention: Option<AcknowledgedLimit>,
    local_retention_bytes: Option<LocalSizeLimit>,
    max_message_bytes: Option<MessageSize>,
    deduplication_window: Option<Period>,
    labels: Option<BTreeMap<String, String>>,
    queue: Option<bool>,
    retention_acknowledged: Option<AcknowledgedLimit>,
    unhandled: Option<UnhandledAction>,
    compact: Option<bool>,
    tombstone_retention: Option<Period>,
    min_compaction_lag: Option<Period>,
    max_compaction_lag: Option<AgeLimit>,
    #[serde(default)]
    kafka_settings: BTreeMap<String, String>,
    /// The name of the schema that the topic enforces. An empty text detaches the present schema.
    pub(super) schema: Option<String>,
    schema_encoding: Option<Encoding>,
    schema_registry_header: Option<bool>,
    /// The declared bus that the topic belongs to, and its part in it. The topic's own keys override those of the bus.
    #[serde(skip)]
    pub(super) bus: Option<(DeclaredBus, BusTopic)>,
}

impl DeclaredTopic {
    pub(super) fn named(name: String) -> Self {
        Self { name, ..Self::default() }
    }

    pub(super) fn create(&self) -> Result<Step, String> {
        let mut keyed = self.keyed == Some(true);
        let mut settings = self.given();
        if let Some((bus, topic)) = &self.bus {
            keyed |= topic.is_keyed();
            bus.complete_new(*topic, &mut settings);
        }
        let (spec, options) = settings.creation(&self.name, self.partitioner.unwrap_or_default())?;
        Ok(Step::create("topic", &self.name, Operation::CreateTopic { spec, keyed, options }))
    }

    pub(super) fn update(&self, old: &Topic) -> Result<Option<Step>, String> {
        unchangeable("keyed", &old.is_keyed(), &self.keyed.unwrap_or(old.is_keyed()))?;
        unchangeable("partitioner", &old.partitioner(), &self.partitioner.unwrap_or(old.partitioner()))?;
        let mut settings = self.given();
        if let Some((bus, topic)) = &self.bus {
            bus.complete_existing(*topic, &mut settings);
        }
        let (given, mut options) = settings.update(old)?;
        let mut new = old.clone();
        let update = TopicUpdate {
            partitions: changed(&mut new.partitions, given.partitions),
            replication_factor: changed(&mut new.replication_factor, given.replication_factor),
            retention: changed(&mut new.retention, given.retention),
            max_message_bytes: changed(&mut new.max_message_bytes, given.max_message_bytes),
            labels: changed(&mut new.labels, given.labels),
            etag: Some(old.etag.clone()),
        };
        options.deduplication_window = changed(&mut new.deduplication_window, options.deduplication_window);
        options.local_retention = changed(&mut new.local_retention, options.local_retention);
        options.queue = changed(&mut new.queue, options.queue);
        // New limits, or a change of `queue`, could remove a kept time that the update doesn't name.
        let is_named = update.retention.is_some() || options.queue.is_some();
        options.acknowledged_retention = changed(&mut new.acknowledged_retention, options.acknowledged_retention)
            .or(options.acknowledged_retention.filter(|_| is_named));
        options.unhandled = changed(new.unhandled.get_or_insert_default(), options.unhandled);
        options.compaction = changed(&mut new.compaction, options.compaction)
            .or(options.compaction.filter(|_| update.retention.is_some()));
        options.kafka_settings.retain(|name, value| old.kafka_settings.get(name).map_or("", String::as_str) != value);
        new.kafka_settings.extend(options.kafka_settings.clone());
        let present = old.partitions;
        let asked = new.partitions;
        if TopicId::new(old.topic_id).has_fixed_placement() {
            unchangeable("partitions", &present, &asked)?;
        } else if asked < present {
            return Err(format!("partitions is {asked}, but it has {present} and can only grow"));
        }
        Ok(Step::update("topic", &self.name, texts(old), texts(&new), Operation::UpdateTopic(update, options)))
    }

    /// Returns the step that changes the topic's schema from `old`, if one is needed. `schemas` has the type of each
    /// schema that will exist when the step runs.
    pub(super) fn set_schema(
        &self,
        old: Option<&TopicSchema>,
        schemas: &BTreeMap<&String, SchemaType>,
    ) -> Result<Option<Step>, String> {
        let new = match &self.schema {
            Some(name) if !name.is_empty() => {
                let missing = || format!("schema {name} isn't in the file, and isn't listed by the cluster");
                let is_json = *schemas.get(name).ok_or_else(missing)? == SchemaType::JsonSchema;
                let mut new = TopicSchema::named(name);
                let kept = old.filter(|old| old.name == *name);
                let default = if is_json { SchemaEncoding::Json } else { SchemaEncoding::Binary };
                new.encoding = self.schema_encoding.map(Into::into).or(kept.map(|it| it.encoding)).unwrap_or(default);
                new.registry_header = self.schema_registry_header.unwrap_or(kept.is_some_and(|it| it.registry_header));
                if is_json && new.encoding != default {
                    return Err(format!("schema_encoding is binary, but {name} is a JSON Schema"));
                }
                Some(new)
            }
            _ if self.schema_encoding.is_some() || self.schema_registry_header.is_some() => {
                return Err("schema_encoding and schema_registry_header need a `schema`".to_owned());
            }
            Some(_) => None,
            None => return Ok(None),
        };
        let text =
            |it: Option<&TopicSchema>| vec![("schema", it.map(|it| TopicSchemaRow::of(it).text()).unwrap_or_default())];
        Ok(Step::update("topic", &self.name, text(old), text(new.as_ref()), Operation::SetTopicSchema(new)))
    }

    /// The declared settings, as the options of `quorate topic`.
    fn given(&self) -> topic::settings::Settings {
        topic::settings::Settings {
            partitions: self.partitions.map(NonZeroU32::get),
            replication_factor: self.replication_factor.map(NonZeroU32::get),
            retention: self.retention.as_ref().map(|age| age.0),
            retention_bytes: self.retention_bytes.as_ref().map(|bytes| bytes.0),
            retention_messages: self.retention_messages.as_ref().map(|count| count.0),
            max_message_bytes: self.max_message_bytes.as_ref().map(|size| size.0),
            deduplication_window: self.deduplication_window.as_ref().map(|window| window.0),
            labels: self.labels.clone().map(Vec::from_iter),
            local_retention: self.local_retention.as_ref().map(|age| age.0),
            local_retention_bytes: self.local_retention_bytes.as_ref().map(|bytes| bytes.0),
            queue: self.queue,
            retention_acknowledged: self.retention_acknowledged.as_ref().map(|age| age.0),
            unhandled: self.unhandled.as_ref().map(|action| action.0),
            compact: self.compact,
            kafka_settings: Vec::from_iter(self.kafka_settings.clone()),
            tombstone_retention: self.tombstone_retention.as_ref().map(|time| time.0),
            min_compaction_lag: self.min_compaction_lag.as_ref().map(|lag| lag.0),
            max_compaction_lag: self.max_compaction_lag.as_ref().map(|lag| lag.0),
        }
    }
}
