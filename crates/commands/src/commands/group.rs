//! `quorate group`: the consumer groups and share groups of Kafka clients.

mod offsets_file;
mod seek;
mod share;

use crate::connect::Connect;
use crate::failure::Failure;
use crate::forecast::ShownForecast;
use crate::output::{Output, split_lines, table};
use clap::Subcommand;
use quorate_client::ConsumerGroup;
use quorate_model::period::duration_text;
use serde_json::{Value, json};
use std::time::Duration;

/// The most topics or subscriptions that a row of `group ls` names.
const NAMES_SHOWN: usize = 3;

#[derive(Debug, Subcommand)]
pub(crate) enum GroupCommand {
    /// List consumer groups with their lag, and share groups with their subscriptions
    #[command(visible_alias = "list")]
    Ls {
        /// Include share groups in JSON. The text always has them
        #[arg(long)]
        share_groups: bool,
    },
    /// Show the members, committed offsets and lag of a group, or the members and subscriptions of a share group
    #[command(visible_alias = "describe")]
    Get {
        /// Name of the group: Kafka's `group.id`
        name: String,
        /// Show a share group in JSON too, instead of failing. The text always shows it
        #[arg(long)]
        share_groups: bool,
    },
    Seek(seek::Seek),
    /// Delete a group that has no members, and its offsets
    #[command(visible_alias = "rm")]
    Delete {
        /// Name of the group
        name: String,
    },
}

impl GroupCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        match self {
            Self::Ls { share_groups } => {
                let list = connect.client()?.consumer_groups().list().await?;
                if output.is_json() {
                    list.groups.iter().try_for_each(|group| output.object(&summary(group)))?;
                    if *share_groups {
                        list.share_groups.iter().try_for_each(|group| output.object(&share::summary(group)))?;
                    }
                } else {
                    let header = ["name", "protocol", "state", "members", "lag", "topics"];
                    output.lines(&(), || split_lines(&table(&header, list.groups.iter().map(row))))?;
                    output.lines(&(), || share::section(&list.share_groups))?;
                }
                let why = match list.warnings.as_slice() {
                    [] => return Ok(()),
                    [only] => only.clone(),
                    [first, others @ ..] => format!("{first}; likewise for {} more", others.len()),
                };
                output.truncated(Failure::partial(why).advise("see `quorate cluster status`"))
            }
            Self::Get { name, share_groups } => get(connect, name, *share_groups, output).await,
            Self::Seek(seek) => seek.run(connect, output).await,
            Self::Delete { name } => {
                connect.client()?.consumer_groups().delete(name).await.map_err(share::delete_failure)?;
                output.result(&json!({ "name": name }), || format!("group {name} deleted"))
            }
        }
    }
}

async fn get(connect: &Connect, name: &str, share_groups: bool, output: Output) -> Result<(), Failure> {
    let groups = connect.client()?.consumer_groups();
    let refusal = match groups.get(name).await {
        Ok(group) => return output.lines(&details(&group), || describe(&group)),
        Err(error) if share::is_refusal(&error) => error,
        Err(error) => return Err(error.into()),
    };

    // A program that reads the JSON expects the fields of a consumer group, so it gets a share group only if it asks
    // for one.
    if output.is_json() && !share_groups {
        return Err(Failure::from(refusal).advise("add --share-groups to show it"));
    }
    let group = groups.share_group(name).await?.ok_or(refusal)?;
    output.lines(&share::details(&group), || share::describe(&group))
}

fn summary(group: &ConsumerGroup) -> Value {
    json!({
        "name": group.name, "protocol": group.protocol, "protocol_type": group.protocol_type, "state": group.state,
        "assignor": group.assignor, "generation": group.generation, "coordinator": group.coordinator.get(),
        "member_count": group.member_count, "lag": group.lag, "unreachable_partitions": group.unreachable_partitions,
        "topics": group.topics, "oldest_seconds": group.oldest_age.map(|age| age.as_secs_f64()),
        "lost_offsets": group.lost_offsets, "caught_up_in": ShownForecast(group.forecast.caught_up_in),
        "loses_messages_in": ShownForecast(group.forecast.loses_messages_in),
    })
}

fn details(group: &ConsumerGroup) -> Value {
    let members = group.members.iter().map(|it| {
        json!({
            "member_id": it.member_id, "instance_id": it.instance_id, "client_id": it.client_id,
            "client_host": it.client_host,
        })
    });
    let partitions = group.partitions.iter().map(|it| {
        json!({
            "topic": it.topic, "partition": it.partition, "committed_offset": it.committed_offset,
            "end_offset": it.end_offset, "lag": it.lag, "member_id": it.member_id,
        })
    });
    let mut object = summary(group);
    object["members"] = members.collect();
    object["partitions"] = partitions.collect();
    object
}

/// Formats a group's lag. A `+` follows if partitions whose leaders didn't answer are missing from the sum.
fn lag(group: &ConsumerGroup) -> String {
    format!("{}{}", group.lag, if group.unreachable_partitions > 0 { "+" } else { "" })
}

fn or_dash(value: Option<impl ToString>) -> String {
    value.map(|it| it.to_string()).filter(|it| !it.is_empty()).unwrap_or_else(|| "-".to_owned())
}

/// Joins the first names for a cell of the list.
fn abridged(names: &[String]) -> String {
    let more = (names.len() > NAMES_SHOWN).then_some("…");
    let shown: Vec<&str> = names.iter().take(NAMES_SHOWN).map(String::as_str).chain(more).collect();
    or_dash(Some(shown.join(",")))
}

fn row(group: &ConsumerGroup) -> Vec<String> {
    let ConsumerGroup { name, protocol, state, member_count, .. } = group;
    let topics = abridged(&group.topics);
    vec![name.clone(), protocol.clone(), state.clone(), member_count.to_string(), lag(group), topics]
}

fn describe(group: &ConsumerGroup) -> Vec<String> {
    let facts = [
        ("name", group.name.clone()),
        ("state", group.state.clone()),
        ("protocol", group.protocol.clone()),
        ("type", group.protocol_type.clone()),
        ("assignor", group.assignor.clone()),
        ("generation", group.generation.to_string()),
        ("coordinator", format!("node {}", group.coordinator)),
        ("lag", lag(group)),
        ("oldest", group.oldest_age.map(|age| duration_text(Duration::from_secs(age.as_secs()))).unwrap_or_default()),
        ("lost", if group.lost_offsets > 0 { group.lost_offsets.to_string() } else { String::new() }),
        ("caught up", ShownForecast(group.forecast.caught_up_in).to_string()),
        ("message loss", ShownForecast(group.forecast.loses_messages_in).to_string()),
    ];
    let facts = facts.iter().filter(|(_, value)| !value.is_empty());
    let mut lines: Vec<String> = facts.map(|(name, value)| format!("{name:<13}{value}")).collect();

    if !group.members.is_empty() {
        let rows = group.members.iter().map(|it| {
            let owned = group.partitions.iter().filter(|own| own.member_id.as_ref() == Some(&it.member_id)).count();
            let texts = [Some(&it.member_id), it.instance_id.as_ref(), Some(&it.client_id), Some(&it.client_host)];
            texts.into_iter().map(or_dash).chain([owned.to_string()]).collect()
        });
        lines.push(String::new());
        lines.extend(split_lines(&table(&["member", "instance", "client", "host", "partitions"], rows)));
    }

    if !group.partitions.is_empty() {
        let rows = group.partitions.iter().map(|it| {
            let [offset, end, lag] = [it.committed_offset, it.end_offset, it.lag].map(or_dash);
            vec![it.topic.clone(), it.partition.to_string(), offset, end, lag, or_dash(it.member_id.as_ref())]
        });
        lines.push(String::new());
        lines.extend(split_lines(&table(&["topic", "partition", "offset", "end", "lag", "member"], rows)));
    }
    lines
}
