//! Declared topics.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use quorate_client::{Partitioner, Retention, Topic, TopicId, TopicSpec, TopicUpdate};
use quorate_model::period::duration_text;
use serde::Deserialize;

use super::plan::{Operation, Settings, Step, unchangeable};
use super::values::{AgeLimit, CountLimit, MessageSize, Period, SizeLimit, pairs};

#[derive(Debug, Deserialize)]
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
    max_message_bytes: Option<MessageSize>,
    pub(super) deduplication_window: Option<Period>,
    labels: Option<BTreeMap<String, String>>,
}

impl DeclaredTopic {
    pub(super) fn create(&self) -> Step {
        let keyed = self.keyed == Some(true);
        // Older nodes don't fill in single limits, so their default age is repeated here.
        let default = Retention { age: (!keyed).then_some(Duration::from_hours(7 * 24)), ..Retention::default() };
        let spec = TopicSpec {
            partitions: self.partitions.map(NonZeroU32::get),
            replication_factor: self.replication_factor.map(NonZeroU32::get),
            retention: Some(self.retention_over(default)),
            max_message_bytes: self.max_message_bytes.as_ref().map(|size| size.0),
            labels: self.labels.clone().unwrap_or_default(),
            ..TopicSpec::named(&self.name)
        };
        Step::create(
            "topic",
            &self.name,
            Operation::CreateTopic {
                spec,
                keyed,
                partitioner: self.partitioner.unwrap_or_default(),
                window: self.deduplication_window.as_ref().map(|it| it.0),
                default_age: self.retention.is_none(),
                default_bytes: self.retention_bytes.is_none(),
            },
        )
    }

    /// `old_window` is the topic's deduplication window, if the file declares one.
    pub(super) fn update(&self, old: &Topic, old_window: Option<Duration>) -> Result<Option<Step>, String> {
        unchangeable("keyed", &old.is_keyed(), &self.keyed.unwrap_or(old.is_keyed()))?;
        unchangeable("partitioner", &old.partitioner(), &self.partitioner.unwrap_or(old.partitioner()))?;
        let new = Topic {
            partitions: self.partitions.map_or(old.partitions, NonZeroU32::get),
            replication_factor: self.replication_factor.map_or(old.replication_factor, NonZeroU32::get),
            retention: self.retention_over(old.retention),
            max_message_bytes: self.max_message_bytes.as_ref().map_or(old.max_message_bytes, |size| size.0),
            labels: self.labels.as_ref().unwrap_or(&old.labels).clone(),
            ..old.clone()
        };
        if TopicId::new(old.topic_id).has_fixed_placement() {
            unchangeable("partitions", &old.partitions, &new.partitions)?;
        } else if new.partitions < old.partitions {
            return Err(format!("partitions is {}, but it has {} and can only grow", new.partitions, old.partitions));
        }
        // Only changed settings are sent, because some need further permissions.
        let update = TopicUpdate {
            partitions: Some(new.partitions).filter(|count| *count != old.partitions),
            replication_factor: Some(new.replication_factor).filter(|count| *count != old.replication_factor),
            retention: Some(new.retention).filter(|retention| *retention != old.retention),
            max_message_bytes: Some(new.max_message_bytes).filter(|bytes| *bytes != old.max_message_bytes),
            labels: Some(new.labels.clone()).filter(|labels| *labels != old.labels),
            etag: Some(old.etag.clone()),
        };
        let window = self.deduplication_window.as_ref().map(|window| window.0);
        let operation = Operation::UpdateTopic { update, window: window.filter(|_| window != old_window) };
        Ok(Step::update("topic", &self.name, settings(old, old_window), settings(&new, window), operation))
    }

    fn retention_over(&self, old: Retention) -> Retention {
        Retention {
            age: self.retention.as_ref().map_or(old.age, |age| age.0.limit()),
            bytes: self.retention_bytes.as_ref().map_or(old.bytes, |bytes| bytes.0.limit()),
            messages: self.retention_messages.as_ref().map_or(old.messages, |count| count.0.limit()),
        }
    }
}

fn settings(topic: &Topic, deduplication_window: Option<Duration>) -> Settings {
    let forever = || "forever".to_owned();
    vec![
        ("partitions", topic.partitions.to_string()),
        ("replication_factor", topic.replication_factor.to_string()),
        ("retention", topic.retention.age.map_or_else(forever, duration_text)),
        ("retention_bytes", topic.retention.bytes.map_or_else(forever, |bytes| bytes.to_string())),
        ("retention_messages", topic.retention.messages.map_or_else(forever, |count| count.to_string())),
        ("max_message_bytes", topic.max_message_bytes.to_string()),
        ("deduplication_window", deduplication_window.map(duration_text).unwrap_or_default()),
        ("labels", pairs(&topic.labels)),
    ]
}
