//! `quorate topic`: creates, lists, shows, changes and deletes topics.

use super::dlq::missing_is_none;
use super::subscription::details::time_text;
use crate::arguments::with_default;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, split_lines, table};
use crate::terminal::notice;
use crate::values::{Limit, age_limit, count_limit, counted, pair, size_limit, size_up_to};
use clap::{Args, Subcommand};
use quorate_client::{
    PartitionStatus, Partitioner, Reason, Retention, Topic, TopicDetails, TopicSpec, TopicUpdate, Topics,
};
use quorate_model::period::duration_text;
use serde::{Serialize, Serializer};
use std::collections::BTreeMap;
use std::time::Duration;

#[derive(Debug, Subcommand)]
pub(crate) enum TopicCommand {
    /// Create a topic
    Create(Create),
    /// List topics
    Ls,
    /// Show a topic and the leaders, replicas, offsets and sizes of its partitions
    Get {
        /// Name of the topic
        name: String,
    },
    /// Change the given settings of a topic
    Update(Update),
    /// Delete a topic with all its messages and subscriptions
    Delete {
        /// Name of the topic
        name: String,
    },
}

/// Defaults of a new topic.
const DEFAULTS: [(&str, &str); 7] = [
    ("partitions", "1"),
    ("replication_factor", "3, or 1 in a cluster of fewer than 3 nodes"),
    ("retention", "the cluster's, usually 7d"),
    ("retention_bytes", "the cluster's, usually forever"),
    ("retention_messages", "forever"),
    ("max_message_bytes", "1MiB"),
    ("deduplication_window", "10m"),
];

#[derive(Debug, Args)]
#[command(mut_args(|argument| with_default(argument, &DEFAULTS)))]
pub(crate) struct Create {
    /// Name of the topic: letters, digits, `.`, `_` and `-`; up to 249 characters
    name: String,
    /// Succeed if the topic exists already, and leave it as it is
    #[arg(long)]
    if_missing: bool,
    /// Index messages by ordering key, for `quorate stream`. The number of partitions is then fixed, and --retention
    /// defaults to forever
    #[arg(long)]
    keyed: bool,
    /// Hash that places ordering keys: xxh3, or murmur2 like Kafka's Java producer. With murmur2, the number of
    /// partitions is fixed
    #[arg(long, value_name = "HASH", default_value = "xxh3", value_parser = partitioner)]
    partitioner: Partitioner,
    #[command(flatten)]
    settings: Settings,
}

#[derive(Debug, Args)]
pub(crate) struct Update {
    /// Name of the topic
    name: String,
    #[command(flatten)]
    settings: Settings,
    /// Fail if the topic has changed since `quorate topic get` showed this etag
    #[arg(long)]
    etag: Option<String>,
}

/// Settings that both `create` and `update` accept.
#[derive(Debug, Args)]
struct Settings {
    /// Number of partitions, which share the load; messages are in order within a partition. The number can grow later,
    /// and then some ordering keys move to other partitions
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    partitions: Option<u32>,
    /// Number of replicas of each partition, on different nodes
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Delete messages older than this, such as 7d, or `forever` to keep messages of any age
    #[arg(long, value_name = "AGE", value_parser = age_limit)]
    retention: Option<Limit<Duration>>,
    /// Delete the oldest messages of a partition that is larger than this, such as 10GiB, or `forever` for no limit
    #[arg(long, value_name = "SIZE", value_parser = size_limit)]
    retention_bytes: Option<Limit<u64>>,
    /// Delete the oldest messages of a partition that has more than this number, or `forever` for no limit
    #[arg(long, value_name = "COUNT", value_parser = count_limit)]
    retention_messages: Option<Limit<u64>>,
    /// Maximum size of a message, such as 256KiB; up to 16MiB
    #[arg(long, value_name = "SIZE", value_parser = size_up_to::<u64>(16 << 20))]
    max_message_bytes: Option<u64>,
    /// For how long a message with the same --id and --key counts as a duplicate, from 1s to 7d
    #[arg(long, value_name = "DURATION", value_parser = humantime::parse_duration)]
    deduplication_window: Option<Duration>,
    /// Label of the topic; may be repeated. An update replaces all labels
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = pair)]
    labels: Vec<(String, String)>,
}

impl TopicCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let topics = connect.client()?.topics();
        match self {
            TopicCommand::Create(create) => {
                let chosen = &create.settings;
                let topics = with_default_limits(topics, chosen.retention.is_none(), chosen.retention_bytes.is_none());
                create.run(&chosen.with_window(topics).with_partitioner(create.partitioner), output).await
            }
            TopicCommand::Ls => {
                let rows: Vec<TopicRow> = topics.list().await?.iter().map(TopicRow::of).collect();
                output.list(&["name", "partitions", "replicas", "retention", "max message"], &rows, TopicRow::cells)
            }
            TopicCommand::Get { name } => {
                let details = topics.describe(name).await?;
                output.lines(&TopicRow::detailed(&details), || describe(&details))
            }
            TopicCommand::Update(update) => {
                // Retention is replaced as a whole, so changing one limit needs the others.
                let present = topics.get(&update.name).await?;
                let changed =
                    update.settings.with_window(topics).update(&update.name, update.change(present.retention)?).await?;
                report(&changed, "changed", output)
            }
            TopicCommand::Delete { name } => {
                topics.delete(name).await?;
                if output.is_json() { Ok(()) } else { print_line(&format!("topic {name} deleted")) }
            }
        }
    }
}

impl Create {
    async fn run(&self, topics: &Topics, output: Output) -> Result<(), Failure> {
        if self.if_missing && missing_is_none(topics.get(&self.name).await, Reason::TopicNotFound)?.is_some() {
            return self.existing(topics, output).await;
        }
        let created =
            if self.keyed { topics.create_keyed(self.spec()).await } else { topics.create(self.spec()).await };
        let created = match created {
            // Another program has created it meanwhile.
            Err(error) if self.if_missing && error.is(Reason::TopicExists) => {
                return self.existing(topics, output).await;
            }
            created => created?,
        };
        for warning in &created.warnings {
            notice!("warning: {warning}");
        }
        report(&created.topic, "created", output)
    }

    async fn existing(&self, topics: &Topics, output: Output) -> Result<(), Failure> {
        let spec = self.spec();
        let topic =
            if self.keyed { topics.create_keyed_if_missing(spec).await } else { topics.create_if_missing(spec).await };
        let topic = topic?;
        if self.partitioner != Partitioner::default() && topic.partitioner() != self.partitioner {
            notice!("warning: the topic has the partitioner {}, which can't change", topic.partitioner());
        }
        report(&topic, "exists already", output)
    }

    fn spec(&self) -> TopicSpec {
        let chosen = &self.settings;
        // Older nodes don't fill in single limits, so their default age is repeated here.
        let default =
            Retention { age: (!self.keyed).then_some(Duration::from_secs(7 * 24 * 60 * 60)), ..Retention::default() };
        TopicSpec {
            partitions: chosen.partitions,
            replication_factor: chosen.replication_factor,
            retention: chosen.retention_over(default),
            max_message_bytes: chosen.max_message_bytes,
            labels: chosen.labels.iter().cloned().collect(),
            ..TopicSpec::named(&self.name)
        }
    }
}

impl Update {
    fn change(&self, present: Retention) -> Result<TopicUpdate, Failure> {
        let chosen = &self.settings;
        let labels: BTreeMap<String, String> = chosen.labels.iter().cloned().collect();
        let update = TopicUpdate {
            retention: chosen.retention_over(present),
            max_message_bytes: chosen.max_message_bytes,
            labels: (!labels.is_empty()).then_some(labels),
            partitions: chosen.partitions,
            replication_factor: chosen.replication_factor,
            etag: self.etag.clone(),
        };
        let nothing = TopicUpdate { etag: self.etag.clone(), ..TopicUpdate::default() };
        if update == nothing && chosen.deduplication_window.is_none() {
            return Err(Failure::usage("nothing to change").advise("`quorate topic update --help` lists what can be"));
        }
        Ok(update)
    }
}

impl Settings {
    fn with_window(&self, topics: Topics) -> Topics {
        self.deduplication_window.into_iter().fold(topics, Topics::with_deduplication_window)
    }

    /// Merges the retention options into the current limits; `None` if none was given.
    fn retention_over(&self, present: Retention) -> Option<Retention> {
        if self.retention.is_none() && self.retention_bytes.is_none() && self.retention_messages.is_none() {
            return None;
        }
        Some(Retention {
            age: self.retention.map_or(present.age, Limit::limit),
            bytes: self.retention_bytes.map_or(present.bytes, Limit::limit),
            messages: self.retention_messages.map_or(present.messages, Limit::limit),
        })
    }
}

fn partitioner(text: &str) -> Result<Partitioner, String> {
    text.parse().map_err(|expected| format!("expected {expected}"))
}

/// Makes creations take the cluster's defaults for the retention limits that weren't given.
pub(super) fn with_default_limits(topics: Topics, age: bool, bytes: bool) -> Topics {
    let limits = [("age", age), ("bytes", bytes)].into_iter().filter(|(_, is_default)| *is_default);
    limits.fold(topics, |topics, (limit, _)| topics.with_default_limit(limit))
}

/// A topic as JSON.
#[derive(Serialize)]
struct TopicRow {
    name: String,
    topic_id: u64,
    partitions: u32,
    replication_factor: u32,
    retention: RetentionRow,
    max_message_bytes: u64,
    labels: BTreeMap<String, String>,
    etag: String,
    keyed: bool,
    /// Absent for the default.
    #[serde(skip_serializing_if = "Option::is_none")]
    partitioner: Option<Partitioner>,
    /// Only in `topic get`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kafka_settings: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deduplication_window: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    create_time: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    update_time: Option<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    partition_status: Vec<PartitionRow>,
}

#[derive(Serialize)]
struct RetentionRow {
    #[serde(skip_serializing_if = "Option::is_none", serialize_with = "age_as_json")]
    age: Option<Duration>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    messages: Option<u64>,
}

#[derive(Serialize)]
struct PartitionRow {
    partition: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_node_id: Option<u64>,
    replica_node_ids: Vec<u64>,
    /// Absent if the leader doesn't respond, so that unknown values don't show as 0.
    #[serde(flatten)]
    log: Option<LogRow>,
}

#[derive(Serialize)]
struct LogRow {
    log_start_offset: u64,
    end_offset: u64,
    bytes: u64,
    deleted_messages: u64,
}

impl TopicRow {
    fn of(topic: &Topic) -> TopicRow {
        TopicRow {
            name: topic.name.clone(),
            topic_id: topic.topic_id,
            partitions: topic.partitions,
            replication_factor: topic.replication_factor,
            retention: RetentionRow {
                age: topic.retention.age,
                bytes: topic.retention.bytes,
                messages: topic.retention.messages,
            },
            max_message_bytes: topic.max_message_bytes,
            labels: topic.labels.clone(),
            etag: topic.etag.clone(),
            keyed: topic.is_keyed(),
            partitioner: Some(topic.partitioner()).filter(|it| *it != Partitioner::default()),
            kafka_settings: BTreeMap::new(),
            deduplication_window: None,
            create_time: None,
            update_time: None,
            partition_status: topic.partition_status.iter().map(PartitionRow::of).collect(),
        }
    }

    fn detailed(details: &TopicDetails) -> TopicRow {
        let window = duration_text(details.deduplication_window);
        let [create_time, update_time] = [details.create_time, details.update_time].map(|time| time.map(time_text));
        let (kafka_settings, row) = (details.kafka_settings.clone(), TopicRow::of(&details.topic));
        TopicRow { kafka_settings, deduplication_window: Some(window), create_time, update_time, ..row }
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.partitions.to_string(),
            self.replication_factor.to_string(),
            self.retention.text(),
            self.max_message_bytes.to_string(),
        ]
    }
}

/// Writes an age such as `7days`. Programs depend on this form.
fn age_as_json<S: Serializer>(age: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    age.map(|age| humantime::format_duration(age).to_string()).serialize(serializer)
}

impl RetentionRow {
    fn text(&self) -> String {
        let age = self.age.map(duration_text);
        let bytes = self.bytes.map(|bytes| format!("{bytes} bytes"));
        let messages = self.messages.map(|messages| format!("{messages} messages"));
        let bounds: Vec<String> = [age, bytes, messages].into_iter().flatten().collect();
        if bounds.is_empty() { "forever".to_owned() } else { bounds.join(", ") }
    }
}

impl PartitionRow {
    fn of(status: &PartitionStatus) -> PartitionRow {
        let log = LogRow {
            log_start_offset: status.log_start_offset,
            end_offset: status.end_offset,
            bytes: status.bytes,
            deleted_messages: status.deleted_messages,
        };
        PartitionRow {
            partition: status.partition,
            leader_node_id: status.leader,
            replica_node_ids: status.replicas.clone(),
            log: (!status.unavailable).then_some(log),
        }
    }

    fn cells(&self) -> Vec<String> {
        let unknown = || "–".to_owned();
        let of_log = |value: fn(&LogRow) -> u64| self.log.as_ref().map_or_else(unknown, |log| value(log).to_string());
        let replicas: Vec<String> = self.replica_node_ids.iter().map(u64::to_string).collect();
        vec![
            self.partition.to_string(),
            self.leader_node_id.map_or_else(unknown, |leader| leader.to_string()),
            replicas.join(","),
            of_log(|log| log.log_start_offset),
            of_log(|log| log.end_offset),
            of_log(|log| log.bytes),
            of_log(|log| log.deleted_messages),
        ]
    }
}

fn report(topic: &Topic, done: &str, output: Output) -> Result<(), Failure> {
    output.result(&TopicRow::of(topic), || {
        let (partitions, replicas) =
            (counted(topic.partitions, "partition"), counted(topic.replication_factor, "replica"));
        format!("topic {} {done}: {partitions}, {replicas} each", topic.name)
    })
}

fn describe(details: &TopicDetails) -> Vec<String> {
    let row = TopicRow::detailed(details);
    let labels: Vec<String> = row.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let facts = [
        format!("topic        {} (id {}){}", row.name, row.topic_id, if row.keyed { ", keyed" } else { "" }),
        format!("retention    {}", row.retention.text()),
        format!("max message  {} bytes", row.max_message_bytes),
        format!("deduplicate  within {}", row.deduplication_window.as_deref().unwrap_or_default()),
        format!("labels       {}", if labels.is_empty() { "none".to_owned() } else { labels.join(" ") }),
        format!("etag         {}", row.etag),
        format!("created      {}", row.create_time.as_deref().unwrap_or("unknown")),
        format!("updated      {}", row.update_time.as_deref().unwrap_or("unknown")),
    ];
    let kafka = row.kafka_settings.iter().map(|(name, value)| format!("kafka        {name}={value}"));
    let options = row.partitioner.map(|it| format!("partitioner  {it}")).into_iter().chain(kafka).collect();
    let header = ["partition", "leader", "replicas", "start", "end", "bytes", "deleted"];
    let partitions = table(&header, row.partition_status.iter().map(PartitionRow::cells));
    [facts.into(), options, vec![String::new()], split_lines(&partitions)].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_retention_limit_can_be_changed_alone() {
        let present = Retention { age: Some(Duration::from_secs(60)), bytes: Some(5), messages: None };
        let none = Settings {
            partitions: None,
            replication_factor: None,
            retention: None,
            retention_bytes: None,
            retention_messages: None,
            max_message_bytes: None,
            deduplication_window: None,
            labels: Vec::new(),
        };
        assert_eq!(none.retention_over(present), None);
        let forever = Settings { retention: Some(Limit::Unlimited), ..none };
        assert_eq!(forever.retention_over(present), Some(Retention { age: None, ..present }));
        let any_size =
            Settings { retention: None, retention_bytes: Some(Limit::Unlimited), labels: Vec::new(), ..forever };
        assert_eq!(any_size.retention_over(present), Some(Retention { bytes: None, ..present }));
    }
}
