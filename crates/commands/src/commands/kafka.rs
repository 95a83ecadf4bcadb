//! `quorate kafka`: creates the topics of a Kafka cluster before their records are copied, and compares them later.

mod source_topic;
pub(super) mod tool_output;
mod topics_file;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use futures::{StreamExt as _, stream};
use quorate_client::{Client, ClientError, Partitioner, Topic, TopicOptions, TopicUpdate};
use quorate_model::TopicName;
use quorate_model::limits::MESSAGE_BYTES_CAP;
use serde_json::json;

use self::source_topic::{Difference, SourceTopic};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line};
use crate::terminal::notice;
use crate::values::counted;

/// The topics in which Kafka's brokers keep their own state.
const INTERNAL: [&str; 4] =
    ["__consumer_offsets", "__transaction_state", "__share_group_state", "__remote_log_metadata"];

/// The most topics that are created or updated concurrently.
const AT_ONCE: usize = 8;

#[derive(Debug, Subcommand)]
pub(crate) enum KafkaCommand {
    /// Create Kafka's topics with their effective settings, before MirrorMaker copies the records
    ///
    /// A topic that exists is left as it is. The exit code is 3 if a topic differs from Kafka's afterwards.
    Import(Import),
    /// List every difference in partitions, retention, cleanup policy and limits. Exit code 3 if there is one
    Compare(Source),
}

#[derive(Debug, Args)]
pub(crate) struct Source {
    /// The output of `kafka-topics.sh --describe`, and of `kafka-configs.sh --describe --all --entity-type topics`; `-`
    /// is standard input
    #[arg(required = true, value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Leave out this topic, or with a final `*` all that begin so; may be repeated
    #[arg(long, value_name = "NAME")]
    exclude: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct Import {
    #[command(flatten)]
    source: Source,
    /// After MirrorMaker has stopped: apply the size limits and timestamp settings, which could refuse its copies
    #[arg(long)]
    finish: bool,
    /// Hash by which routes and native publishers place keys: xxh3, or murmur2 as in Java, which fixes the number of
    /// partitions
    #[arg(long, value_name = "HASH", default_value = "xxh3")]
    partitioner: Partitioner,
    /// Replicas of each partition [default: Kafka's number if it is above 3, else the cluster's default]
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u32).range(1..))]
    replication_factor: Option<u32>,
    /// Show the changes, and make none
    #[arg(long)]
    dry_run: bool,
}

impl KafkaCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let (Self::Import(Import { source, .. }) | Self::Compare(source)) = self;
        let topics = source.read()?;
        let client = connect.client()?;
        match self {
            Self::Import(import) => import.run(&client, &topics, output).await,
            Self::Compare(_) => compare(&client, &topics, true, output).await,
        }
    }
}

impl Source {
    fn read(&self) -> Result<Vec<SourceTopic>, Failure> {
        let mut described = BTreeMap::new();
        for file in &self.files {
            let parsed = tool_output::read(file).and_then(|text| topics_file::parse(&text, &mut described));
            parsed.map_err(|why| Failure::new(format!("{}: {why}", file.display())))?;
        }
        let mut topics = Vec::new();
        let mut problems = Vec::new();
        for (name, description) in described {
            let matches = |it: &String| it.strip_suffix('*').map_or(name == *it, |prefix| name.starts_with(prefix));
            if INTERNAL.contains(&name.as_str()) || self.exclude.iter().any(matches) {
                notice!("note: topic {name} is left out");
                continue;
            }
            let valid = TopicName::parse(&name).map_err(|error| error.to_string());
            match valid.and_then(|_| SourceTopic::new(&name, &description)) {
                Ok(topic) => topics.push(topic),
                Err(why) => problems.push(format!("topic {name}: {why}")),
            }
        }
        if !problems.is_empty() {
            return Err(Failure::new(problems.join("\n")).advise("nothing was changed; --exclude leaves a topic out"));
        }
        if topics.is_empty() { Err(Failure::new("all topics of the files are left out")) } else { Ok(topics) }
    }
}

impl Import {
    async fn run(&self, client: &Client, topics: &[SourceTopic], output: Output) -> Result<(), Failure> {
        let existing = existing(client).await?;
        let mut failed = 0_u64;

        let import = async |topic: &SourceTopic| {
            (topic.name.clone(), self.import(client, topic, existing.get(&topic.name)).await)
        };
        let mut results = stream::iter(topics).map(&import).buffered(AT_ONCE);
        while let Some((name, result)) = results.next().await {
            match result {
                Ok(None) => {}
                Ok(Some(action)) => output.result(&json!({"action": action, "topic": name}), || {
                    if self.dry_run {
                        format!("would {action} topic {name}")
                    } else {
                        format!("{action}d topic {name}")
                    }
                })?,
                Err(error) if error.retryable() => return Err(Failure::from(error).during(format!("topic {name}"))),
                Err(error) => {
                    notice!("error: topic {name}: {error}");
                    failed += 1;
                }
            }
        }

        if failed > 0 {
            return Err(Failure::new(format!("{} failed", counted(failed, "topic")))
                .advise("mend the cause, and run this again"));
        }
        if !self.finish {
            notice!("note: once MirrorMaker has stopped, run this again with --finish to apply the remaining settings");
        }
        if self.dry_run { Ok(()) } else { compare(client, topics, self.finish, output).await }
    }

    /// Creates the topic, or with `--finish` gives the `present` one its remaining settings. Returns "create" or
    /// "update", or `None` if nothing had to be done.
    async fn import(
        &self,
        client: &Client,
        topic: &SourceTopic,
        present: Option<&Topic>,
    ) -> Result<Option<&'static str>, ClientError> {
        let mut deferred = if self.finish { topic.deferred.clone() } else { BTreeMap::new() };
        if let Some(present) = present {
            deferred.retain(|name, value| present.kafka_settings.get(name) != Some(value));
            let is_raised = self.finish && present.max_message_bytes == MESSAGE_BYTES_CAP;
            let max_message_bytes = Some(topic.final_message_bytes()).filter(|it| is_raised && *it < MESSAGE_BYTES_CAP);
            if deferred.is_empty() && max_message_bytes.is_none() {
                return Ok(None);
            }
            let mut options = TopicOptions::default();
            options.kafka_settings = deferred;
            if !self.dry_run {
                client
                    .topics()
                    .with_options(options)
                    .update(&topic.name, TopicUpdate { max_message_bytes, ..TopicUpdate::default() })
                    .await?;
            }
            return Ok(Some("update"));
        }

        topic.notes.iter().for_each(|note| notice!("note: topic {}: {note}", topic.name));
        if topic.name.starts_with("__") || topic.name == "heartbeats" {
            notice!("warning: topic {} will stay empty: MirrorMaker doesn't copy it under this name", topic.name);
        } else if self.finish {
            notice!("warning: topic {} is new and has no records; run MirrorMaker for it", topic.name);
        }

        let (mut spec, mut options) = topic.creation(self.finish);
        spec.replication_factor = self.replication_factor.or(spec.replication_factor);
        options.partitioner = self.partitioner;
        options.kafka_settings.extend(deferred);
        if !self.dry_run {
            let created = client.topics().with_options(options).create(spec).await?;
            created.warnings.iter().for_each(|warning| notice!("warning: topic {}: {warning}", topic.name));
        }
        Ok(Some("create"))
    }
}

async fn existing(client: &Client) -> Result<BTreeMap<String, Topic>, ClientError> {
    Ok(client.topics().list().await?.into_iter().map(|it| (it.name.clone(), it)).collect())
}

async fn compare(client: &Client, topics: &[SourceTopic], with_deferred: bool, output: Output) -> Result<(), Failure> {
    let existing = existing(client).await?;
    let differences =
        Vec::from_iter(topics.iter().flat_map(|it| it.differences(existing.get(&it.name), with_deferred)));
    let topics = counted(topics.len() as u64, "topic");
    if differences.is_empty() {
        return if output.is_json() { Ok(()) } else { print_line(&format!("no differences in {topics}")) };
    }
    output.list(&["topic", "setting", "kafka", "quorate"], &differences, Difference::cells)?;
    let advice =
        "`quorate kafka import --finish` adds topics and remaining settings; `quorate topic update` changes the rest";
    Err(Failure::partial(format!("{} in {topics}", counted(differences.len() as u64, "difference"))).advise(advice))
}
