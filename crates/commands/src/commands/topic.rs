//! `quorate topic`: creates, lists, shows, changes and deletes topics.

mod cleanup;
mod readers;
pub(super) mod settings;
mod tier;

use self::cleanup::{CleanupRow, Compact, PartitionCleanupRow};
use self::settings::Settings;
use super::dlq::missing_is_none;
use super::subscription::details::time_text;
use crate::arguments::with_default;
use crate::commands::schema::TopicSchemaRow;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, split_lines, table};
use crate::removal::{Confirmation, Removal};
use crate::terminal::notice;
use crate::values::counted;
use clap::{Args, Subcommand};
use quorate_client::{
    Client, PartitionStatus, Partitioner, Reason, Topic, TopicOptions, TopicSpec, TopicUpdate, Topics,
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
    #[command(visible_alias = "list")]
    Ls,
    /// Show a topic and the leaders, replicas, offsets and sizes of its partitions
    #[command(visible_alias = "describe")]
    Get {
        /// Name of the topic
        name: String,
    },
    /// Change the given settings of a topic
    Update(Update),
    Compact(Compact),
    /// Delete a topic with all its messages and subscriptions
    Delete {
        /// Name of the topic
        name: String,
        #[command(flatten)]
        confirmation: Confirmation,
    },
}

/// Defaults of a new topic.
const DEFAULTS: [(&str, &str); 12] = [
    ("partitions", "1"),
    ("replication_factor", "3, but 1 until the cluster has 3 nodes"),
    ("retention", "the cluster's, usually none: a message stays for 7d, and then until it is acknowledged"),
    ("retention_bytes", "the cluster's, usually forever"),
    ("retention_messages", "forever"),
    ("max_message_bytes", "1MiB"),
    ("deduplication_window", "10m"),
    ("retention_acknowledged", "1h in a queue; 7d without --retention, --keyed or --compact; otherwise forever"),
    ("unhandled", "keep"),
    ("tombstone_retention", "1d"),
    ("min_compaction_lag", "0s"),
    ("max_compaction_lag", "forever"),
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
    #[command(flatten)]
    confirmation: Confirmation,
}

impl TopicCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        let topics = client.topics();
        match self {
            TopicCommand::Create(create) => create.run(topics, output).await,
            TopicCommand::Compact(compact) => compact.run(&topics, output).await,
            TopicCommand::Ls => {
                let row = |topic: &Topic| TopicRow { cleanup: CleanupRow::of(topic), ..TopicRow::of(topic) };
                let rows: Vec<TopicRow> = topics.list().await?.iter().map(row).collect();
                output.list(&["name", "partitions", "replicas", "retention", "max message"], &rows, TopicRow::cells)
            }
            TopicCommand::Get { name } => {
                let topic = topics.get(name).await?;
                let readers = if output.is_json() { Vec::new() } else { readers::lines(&client, name).await };
                output.lines(&TopicRow::detailed(&topic), || describe(&topic, readers))
            }
            TopicCommand::Update(update) => update.run(&client, output).await,

            TopicCommand::Delete { name, confirmation } => {
                confirmation.ask(&client, &[Removal::Topic(name)]).await?;
                // The schedules are listed first, to name those that are deleted with the topic. An error is ignored,
                // because the deletion doesn't depend on the list.
                let schedules = client.schedules().list(Some(name)).await.unwrap_or_default();
                let schedules = schedules.into_iter().map(|it| it.spec.name).collect();
                let deleted = topics.delete(name).await?;
                let kinds =
                    [("subscription", deleted.subscriptions), ("route", deleted.routes), ("schedule", schedules)];
                let mut lines =
                    kinds.iter().flat_map(|(kind, names)| names.iter().map(move |it| format!("{kind} {it} deleted")));
                if output.is_json() {
                    lines.for_each(|line| notice!("{line}"));
                    return Ok(());
                }
                print_line(&format!("topic {name} deleted"))?;
                lines.try_for_each(|line| print_line(&line))
            }
        }
    }
}

impl Create {
    /// Returns the command that creates a key-value store, which is a keyed and compacted topic.
    pub(super) fn of_store(name: String, if_missing: bool, settings: Settings) -> Self {
        let settings = Settings { compact: Some(true), ..settings };
        Self { name, if_missing, keyed: true, partitioner: Partitioner::default(), settings }
    }

    pub(super) async fn run(&self, topics: Topics, output: Output) -> Result<(), Failure> {
        let (spec, options) = self.settings.creation(&self.name, self.partitioner).map_err(Failure::usage)?;
        let topics = topics.with_options(options);
        if self.if_missing && missing_is_none(topics.get(&self.name).await, Reason::TopicNotFound)?.is_some() {
            return self.existing(&topics, spec, output).await;
        }
        let created =
            if self.keyed { topics.create_keyed(spec.clone()).await } else { topics.create(spec.clone()).await };
        let created = match created {
            // Another program has created it meanwhile.
            Err(error) if self.if_missing && error.is(Reason::TopicExists) => {
                return self.existing(&topics, spec, output).await;
            }
            created => created?,
        };
        for warning in &created.warnings {
            notice!("warning: {warning}");
        }
        report(&created.topic, "created", output)
    }

    /// Handles `--if-missing` for a topic that exists, and warns if it is of another kind than was asked for.
    async fn existing(&self, topics: &Topics, spec: TopicSpec, output: Output) -> Result<(), Failure> {
        let topic =
            if self.keyed { topics.create_keyed_if_missing(spec).await } else { topics.create_if_missing(spec).await };
        let topic = topic?;
        if self.partitioner != Partitioner::default() && topic.partitioner() != self.partitioner {
            notice!("warning: the topic has the partitioner {}, which can't change", topic.partitioner());
        }

        // The options for creating a topic omit `--compact=false`, because that is the default. It is added here, so
        // that the user is warned if the existing topic is compacted.
        let asked =
            if self.settings.compact == Some(false) { topics.clone().with_compaction(None) } else { topics.clone() };
        for warning in asked.kind_warnings(&topic) {
            notice!("warning: {warning}");
        }
        report(&topic, "exists already", output)
    }
}

impl Update {
    async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let topics = client.topics();
        let old = topics.get(&self.name).await?;
        if self.settings == Settings::default() {
            return Err(Failure::usage("nothing to change").advise("`quorate topic update --help` lists what can be"));
        }
        let (update, options) = self.settings.update(&old).map_err(Failure::usage)?;
        let removal = update.retention.map(|retention| Removal::Beyond(&self.name, retention));
        self.confirmation.ask(client, removal.as_slice()).await?;
        let update = TopicUpdate { etag: self.etag.clone(), ..update };

        // The broker would take an update without any field for an update of all fields, so none is sent.
        let is_empty = update == TopicUpdate { etag: self.etag.clone(), ..TopicUpdate::default() }
            && options == TopicOptions::default();
        let topic = if is_empty {
            old.clone()
        } else {
            self.confirmation.update_topic(topics.with_options(options), &self.name, update).await?
        };

        if self.settings.replication_factor == Some(2) {
            notice!("warning: {}", quorate_model::diagnosis::TWO_REPLICAS_WARNING);
        }
        let gets_compaction = self.settings.compact == Some(true) && self.settings.retention.is_none();
        if let Some(age) = topic.retention.age.filter(|_| gets_compaction) {
            let age = duration_text(age);
            notice!("warning: a key's last message is still deleted after {age}; `--retention forever` keeps it");
        }

        report(&topic, "changed", output)?;
        let shown = |value: String| if value.is_empty() { "none".to_owned() } else { value };
        let changes = settings::texts(&old).into_iter().zip(settings::texts(&topic));
        // Some options are stored as Kafka's settings too, and would otherwise be reported twice.
        let is_shown = |name: &str| name != "kafka_settings" || !self.settings.kafka_settings.is_empty();
        let mut changes = changes.filter(|(old, new)| old != new && is_shown(old.0) && !output.is_json());
        changes
            .try_for_each(|((name, old), (_, new))| print_line(&format!("  {name}: {} -> {}", shown(old), shown(new))))
    }
}

fn partitioner(text: &str) -> Result<Partitioner, String> {
    text.parse().map_err(|expected| format!("expected {expected}"))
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
    /// The hash that places ordering keys. It is left out if it is the default one.
    #[serde(skip_serializing_if = "Option::is_none")]
    partitioner: Option<Partitioner>,
    #[serde(flatten)]
    cleanup: CleanupRow,
    /// The topic's Kafka settings. This field and the following ones are filled only by `topic get`.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    kafka_settings: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    ineffective_kafka_settings: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    schema: Option<TopicSchemaRow>,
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
    #[serde(skip_serializing_if = "Option::is_none")]
    cleanup: Option<PartitionCleanupRow>,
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
            cleanup: CleanupRow::default(),
            kafka_settings: BTreeMap::new(),
            ineffective_kafka_settings: BTreeMap::new(),
            schema: None,
            deduplication_window: None,
            create_time: None,
            update_time: None,
            partition_status: topic.partition_status.iter().map(PartitionRow::of).collect(),
        }
    }

    fn detailed(topic: &Topic) -> TopicRow {
        let window = duration_text(topic.deduplication_window);
        let [create_time, update_time] = [topic.create_time, topic.update_time].map(|time| time.map(time_text));
        let kafka_settings = topic.kafka_settings.clone();
        let mut row = TopicRow::of(topic);
        row.cleanup = CleanupRow::of(topic);
        row.schema = topic.schema.as_ref().map(TopicSchemaRow::of);
        row.ineffective_kafka_settings.clone_from(&topic.ineffective_kafka_settings);
        for partition in &mut row.partition_status {
            partition.cleanup = topic.cleanup.get(&partition.partition).map(PartitionCleanupRow::of);
        }
        TopicRow { kafka_settings, deduplication_window: Some(window), create_time, update_time, ..row }
    }

    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.partitions.to_string(),
            self.replication_factor.to_string(),
            self.cleanup.summary(self.retention.text()),
            self.max_message_bytes.to_string(),
        ]
    }
}

fn age_as_json<S: Serializer>(age: &Option<Duration>, serializer: S) -> Result<S::Ok, S::Error> {
    age.map(duration_text).serialize(serializer)
}

impl RetentionRow {
    fn text(&self) -> String {
        let age = self.age.map(duration_text);
        let bytes = self.bytes.map(|bytes| counted(bytes, "byte"));
        let messages = self.messages.map(|messages| counted(messages, "message"));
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
            cleanup: None,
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
        let partitions = counted(topic.partitions, "partition");
        let replicas = counted(topic.replication_factor, "replica");
        format!("topic {} {done}: {partitions}, {replicas} each", topic.name)
    })
}

fn describe(topic: &Topic, readers: Vec<String>) -> Vec<String> {
    let row = TopicRow::detailed(topic);
    let labels: Vec<String> = row.labels.iter().map(|(key, value)| format!("{key}={value}")).collect();
    let facts = [
        format!("topic        {} (id {}){}", row.name, row.topic_id, if row.keyed { ", keyed" } else { "" }),
        format!("retention    {}", row.cleanup.summary(row.retention.text())),
        format!("max message  {}", counted(row.max_message_bytes, "byte")),
        format!("deduplicate  within {}", row.deduplication_window.as_deref().unwrap_or_default()),
        format!("labels       {}", if labels.is_empty() { "none".to_owned() } else { labels.join(" ") }),
        format!("etag         {}", row.etag),
        format!("created      {}", row.create_time.as_deref().unwrap_or("unknown")),
        format!("updated      {}", row.update_time.as_deref().unwrap_or("unknown")),
    ];

    let kafka = row.kafka_settings.iter().map(|(name, value)| format!("kafka        {name}={value}"));
    let notes = row.ineffective_kafka_settings.iter().map(|(name, why)| format!("note         {name} {why}"));
    let schema = row.schema.as_ref().map(|it| format!("schema       {}", it.text()));
    let options = row
        .partitioner
        .map(|it| format!("partitioner  {it}"))
        .into_iter()
        .chain(schema)
        .chain(kafka)
        .chain(notes)
        .collect();

    let header = ["partition", "leader", "replicas", "start", "end", "bytes", "deleted"];
    let partitions = table(&header, row.partition_status.iter().map(PartitionRow::cells));
    [
        facts.into(),
        row.cleanup.lines(&row.name),
        options,
        readers,
        vec![String::new()],
        split_lines(&partitions),
        cleanup::status_lines(topic),
    ]
    .concat()
}
