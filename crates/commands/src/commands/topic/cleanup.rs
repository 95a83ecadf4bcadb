//! `quorate topic compact`, and how a topic's queue and compaction are shown.

use std::time::Duration;

use clap::Args;
use quorate_client::{CleanupStatus, Topic, Topics, Unhandled};
use quorate_model::period::{duration_text, rfc3339_seconds};
use serde::Serialize;

use super::tier::{LocalRetentionRow, TierRow};
use crate::failure::Failure;
use crate::output::Output;
use crate::values::counted;
use crate::waiting::{Progress, Wait};

/// Compact a topic now. Also starts the compaction of a topic that got cleanup.policy=compact from an earlier version
#[derive(Debug, Args)]
pub(crate) struct Compact {
    /// Name of the topic
    name: String,
    #[command(flatten)]
    wait: Wait,
}

impl Compact {
    pub(super) async fn run(&self, topics: &Topics, output: Output) -> Result<(), Failure> {
        let name = &self.name;
        topics.compact(name).await?;
        let progress = async || {
            let topic = topics.get(name).await?;
            let unknown = topic.partition_status.iter().filter(|it| it.unavailable);
            let mut pending: Vec<_> = unknown.map(|it| format!("partition {} doesn't answer", it.partition)).collect();
            for (partition, status) in topic.cleanup.iter().filter(|(_, status)| status.requested) {
                if status.activity == "failed" {
                    let failure =
                        Failure::new(format!("the compaction of partition {partition} failed; nothing is lost"));
                    return Err(failure.advise("see `quorate diagnose` and the leader's log"));
                }
                pending.push(format!("partition {partition}: {}", status_text(status)));
            }
            Ok(Progress { pending, result: topic })
        };
        let shown_by = format!("quorate topic get {name}");
        let done = self.wait.until_done(&format!("the compaction of topic {name}"), &shown_by, progress).await?;
        output.lines(&serde_json::json!({ "name": name, "done": done.is_some() }), || match &done {
            Some(topic) => [vec![format!("topic {name} compacted")], status_lines(topic)].concat(),
            None => vec![format!("topic {name} is being compacted; `{shown_by}` shows the progress")],
        })
    }
}

/// The queue and compaction settings in a topic's JSON. An ordinary topic has none of the fields.
#[derive(Default, Serialize)]
pub(super) struct CleanupRow {
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    queue: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    acknowledged_retention: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unhandled: Option<&'static str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    compaction: Option<CompactionRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    local_retention: Option<LocalRetentionRow>,
}

#[derive(Serialize)]
struct CompactionRow {
    started: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tombstone_retention: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    min_lag: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    max_lag: Option<String>,
}

impl CleanupRow {
    pub(super) fn of(topic: &Topic) -> Self {
        let compaction = topic.compaction.map(|it| {
            let [tombstone_retention, min_lag, max_lag] =
                [it.tombstone_retention, it.min_lag, it.max_lag].map(|time| time.map(duration_text));
            CompactionRow { started: it.started, tombstone_retention, min_lag, max_lag }
        });
        let acknowledged_retention = topic.acknowledged_retention.map(duration_text);
        Self {
            queue: topic.queue,
            acknowledged_retention,
            unhandled: topic.unhandled.map(Unhandled::name),
            compaction,
            local_retention: topic.local_retention.map(LocalRetentionRow::of),
        }
    }

    /// Describes the retention of a topic that has these limits.
    pub(super) fn summary(&self, limits: String) -> String {
        let is_compacted = self.compaction.as_ref().is_some_and(|it| it.started);
        match (self.queue, is_compacted, limits == "forever") {
            (true, _, true) => "until acknowledged".to_owned(),
            (true, _, false) => format!("until acknowledged, full at {limits}"),
            (false, true, true) => "last of each key".to_owned(),
            (false, true, false) => format!("last of each key, {limits}"),
            (false, false, is_unlimited) => match &self.acknowledged_retention {
                Some(kept) if is_unlimited => format!("{kept}, then until acknowledged"),
                Some(kept) => format!("{kept}, then until acknowledged; at most {limits}"),
                None => limits,
            },
        }
    }

    /// The lines for `topic get`.
    pub(super) fn lines(&self, name: &str) -> Vec<String> {
        let acknowledged =
            self.acknowledged_retention.iter().filter(|_| self.queue).map(|age| format!("acknowledged kept for {age}"));
        let waiting = self.compaction.iter().filter(|it| !it.started);
        let waiting = waiting.map(|_| format!("compaction   not started: run `quorate topic compact {name}`"));
        let unhandled = self.unhandled.map(|action| format!("unhandled    {action}"));
        acknowledged
            .chain(unhandled)
            .chain(waiting)
            .chain(self.local_retention.iter().map(LocalRetentionRow::line))
            .collect()
    }
}

/// A partition's [`CleanupStatus`] as JSON.
#[derive(Serialize)]
pub(super) struct PartitionCleanupRow {
    #[serde(skip_serializing_if = "String::is_empty")]
    activity: String,
    percent: u32,
    #[serde(skip_serializing_if = "String::is_empty")]
    blocked_by: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    blocker: String,
    blocked_seconds: u64,
    compacted_offset: u64,
    uncompacted_bytes: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    settled_offset: Option<u64>,
    full: bool,
    requested: bool,
    rewrites: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    tier: Option<TierRow>,
    #[serde(skip_serializing_if = "Option::is_none")]
    unhandled: Option<UnhandledRow>,
}

#[derive(Serialize)]
struct UnhandledRow {
    messages: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    first_offset: Option<u64>,
}

impl PartitionCleanupRow {
    pub(super) fn of(status: &CleanupStatus) -> Self {
        Self {
            activity: status.activity.clone(),
            percent: status.percent,
            blocked_by: status.blocked_by.clone(),
            blocker: status.blocker.clone(),
            blocked_seconds: status.blocked_for.as_secs(),
            compacted_offset: status.compacted_offset,
            uncompacted_bytes: status.uncompacted_bytes,
            settled_offset: status.settled_offset,
            full: status.full,
            requested: status.requested,
            rewrites: status.rewrites,
            tier: status.tier.as_ref().map(TierRow::of),
            unhandled: status.unhandled.map(|it| UnhandledRow { messages: it.messages, first_offset: it.first_offset }),
        }
    }
}

/// One line for each partition that has a status to show.
pub(super) fn status_lines(topic: &Topic) -> Vec<String> {
    let texts = topic.cleanup.iter().map(|(partition, status)| (partition, status_text(status)));
    let lines =
        texts.filter(|(_, text)| !text.is_empty()).map(|(partition, text)| format!("partition {partition}: {text}"));

    let name = &topic.name;
    let is_reported = topic.cleanup.values().filter_map(|it| it.unhandled).any(|it| it.reported);
    let remedy = format!("`quorate subscription create NAME --topic {name}` gets the unhandled jobs");
    lines.chain(is_reported.then_some(remedy)).collect()
}

fn status_text(status: &CleanupStatus) -> String {
    let mut clauses = Vec::new();
    clauses.extend(status.full.then(|| "full, refuses publishers".to_owned()));
    clauses.extend(status.settled_offset.map(|offset| format!("acknowledged before offset {offset}")));
    if status.compacted_offset > 0 || status.uncompacted_bytes > 0 {
        let offset = status.compacted_offset;
        let bytes = status.uncompacted_bytes;
        clauses.push(format!("compacted before offset {offset}, {bytes} bytes since"));
    }
    match status.activity.as_str() {
        "" => clauses.extend(status.requested.then(|| "a rewrite is requested".to_owned())),
        activity @ ("waiting" | "failed") => clauses.push(format!("rewrite {activity}")),
        activity => clauses.push(format!("rewrite {activity}, {} %", status.percent)),
    }

    if !status.why.is_empty() {
        let name = if status.blocker.is_empty() { String::new() } else { format!("{}, ", status.blocker) };
        let time = duration_text(Duration::from_secs(status.blocked_for.as_secs()));
        clauses.push(format!("{} ({name}for {time})", status.why));
    }
    clauses
        .extend(status.oldest_due_time.map(|time| format!("that message is scheduled for {}", rfc3339_seconds(time))));
    clauses.extend(
        (status.oldest_attempts > 0)
            .then(|| format!("that message has had {}", counted(u64::from(status.oldest_attempts), "failed attempt"))),
    );

    let unhandled = status.unhandled.filter(|it| it.messages > 0);
    clauses.extend(unhandled.map(|it| counted(it.messages, "unhandled message")));
    clauses.extend(status.tier.iter().map(TierRow::of).flat_map(TierRow::clauses));
    clauses.join("; ")
}
