//! `quorate partition`: lists partitions, moves replicas and transfers leadership.

use super::cluster::check_bootstrapped;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, shows_progress};
use crate::terminal::notice;
use crate::values::{counted_as, node_id};
use crate::waiting::ReportTimer;
use clap::{Args, Subcommand};
use indicatif::ProgressBar;
use quorate_client::{
    Client, ClientError, ClusterStatus, NodeId, PartitionCondition, PartitionView, Reason, TopicView,
};
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Poll interval during a replica move.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// How long the cluster's status may show no trace of a move or drain before the command takes it for cancelled. The
/// node that answers may learn only after a delay that the move or drain has begun or ended.
pub(super) const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Subcommand)]
pub(crate) enum PartitionCommand {
    /// List partitions with their leaders, replicas and problems
    #[command(visible_alias = "list")]
    Ls {
        /// Topic to list [default: all]
        topic: Option<String>,
    },
    /// Move a replica from one node to another, and wait until that is done
    Move(Move),
    /// Transfer the leadership of a partition to another replica
    TransferLeader {
        /// Name of the topic
        topic: String,
        /// Number of the partition, from 0
        partition: u32,
        /// Node that becomes the preferred leader [default: the most up-to-date replica leads, until the preferred one
        /// takes over again]
        #[arg(long, value_name = "NODE", value_parser = node_id)]
        to: Option<u64>,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Move {
    /// Name of the topic
    topic: String,
    /// Number of the partition, from 0
    partition: u32,
    /// Node to move the replica from. With the same node in --to, a damaged replica is rebuilt from the others
    #[arg(long, value_name = "NODE", value_parser = node_id, required_unless_present = "cancel")]
    from: Option<u64>,
    /// Node to move the replica to
    #[arg(long, value_name = "NODE", value_parser = node_id, required_unless_present = "cancel")]
    to: Option<u64>,
    /// Cancel the move that is in progress, and undo it
    #[arg(long, conflicts_with_all = ["from", "to"])]
    cancel: bool,
}

/// A partition's leader and replicas.
#[derive(Serialize)]
pub(super) struct PartitionRow {
    topic: String,
    partition: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_node_id: Option<u64>,
    replica_node_ids: Vec<u64>,
    /// Descriptions of the partition's problems, and of its replica that is being moved.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    conditions: Vec<String>,
}

#[derive(Serialize)]
struct ActionRow<'a> {
    topic: &'a str,
    partition: u32,
    done: &'static str,
}

impl PartitionCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            PartitionCommand::Ls { topic } => ls(&client, topic.as_deref(), connect.timeout(), output).await,
            PartitionCommand::Move(order) => order.run(&client, connect.move_timeout(), output).await,
            PartitionCommand::TransferLeader { topic, partition, to } => {
                let leader = client.cluster().transfer_leader(topic, *partition, to.map(NodeId::new)).await?;
                let row = ActionRow { topic, partition: *partition, done: "transferred" };
                output.result(&row, || format!("node {leader} leads {topic}/{partition}"))
            }
        }
    }
}

async fn ls(client: &Client, topic: Option<&str>, time_limit: Duration, output: Output) -> Result<(), Failure> {
    let mut view = client.cluster().get().await?;
    check_bootstrapped(client, &view).await?;
    if let Some(topic) = topic.filter(|topic| view.topic(topic).is_none()) {
        // This request fails if the topic doesn't exist or the metadata is unavailable. If it succeeds, the topic is
        // new, so wait until the cluster map has it.
        client.topics().get(topic).await?;
        view = client.cluster().wait_for(time_limit, |view| view.topic(topic).is_some()).await?;
    }
    let status = client.cluster().status().await?;
    let wanted = view.topics.iter().filter(|(name, _)| topic.is_none_or(|topic| topic == *name));
    let rows: Vec<PartitionRow> = wanted.flat_map(|(name, topic)| PartitionRow::all_of(name, topic, &status)).collect();
    output.list(&PartitionRow::HEADER, &rows, PartitionRow::cells)
}

/// Names a partition, or the metadata group.
pub(super) fn label(topic: Option<&str>, partition: u32) -> String {
    topic.map_or_else(|| "the metadata".to_owned(), |topic| format!("{topic}/{partition}"))
}

pub(super) fn listed(nodes: &[NodeId]) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}

/// Describes a partition's problems and moves.
fn conditions(condition: &PartitionCondition, status: &ClusterStatus) -> Vec<String> {
    let key = (condition.topic.clone(), condition.partition);
    let mut words = Vec::new();
    if condition.leader.is_none() {
        words.push("no leader".to_owned());
    }
    if !condition.lagging.is_empty() {
        words.push(format!("incomplete on node {}", listed(&condition.lagging)));
    }
    if let Some(moving) = condition.moving {
        let from = moving.from.map_or_else(String::new, |node| format!(" from node {node}"));
        let to = moving.to.map_or_else(String::new, |node| format!(" to node {node}"));
        let behind = Some(moving.entries_behind).filter(|entries| *entries > 0);
        let behind =
            behind.map_or_else(String::new, |entries| format!(", {} behind", counted_as(entries, "entry", "entries")));
        let verb = if moving.turned_back { "move undone" } else { "moving" };
        words.push(format!("{verb}{from}{to}{behind}"));
    }
    words.extend(status.percent_copied.get(&key).map(|percent| format!("{percent} % copied")));
    words.extend(status.differing.get(&key).map(|nodes| format!("differs on node {}", listed(nodes))));
    words
}

/// Describes a move that is under way, or else a partition whose problem may keep moves from starting.
pub(super) fn awaited_move(status: &ClusterStatus) -> String {
    let moving = status.conditions.iter().find(|condition| condition.moving.is_some());
    match moving.or(status.conditions.first()) {
        Some(condition) => {
            let name = label(condition.topic.as_deref(), condition.partition);
            format!("{name}: {}", conditions(condition, status).join("; "))
        }
        None => "no move has started".to_owned(),
    }
}

impl PartitionRow {
    pub(super) const HEADER: [&str; 5] = ["topic", "partition", "leader", "replicas", ""];

    /// Returns a row for each partition of a topic.
    pub(super) fn all_of(name: &str, topic: &TopicView, status: &ClusterStatus) -> Vec<PartitionRow> {
        let row = |(index, partition): (u32, &PartitionView)| {
            let of_this = |it: &&PartitionCondition| it.topic.as_deref() == Some(name) && it.partition == index;
            let condition = status.conditions.iter().find(of_this);
            PartitionRow {
                topic: name.to_owned(),
                partition: index,
                // The map and the status are fetched separately. Prefer the status, so that leader and conditions
                // agree.
                leader_node_id: condition.map_or(partition.leadership.node, |it| it.leader).map(NodeId::get),
                replica_node_ids: partition.replicas.iter().map(|node| node.get()).collect(),
                conditions: condition.map(|it| conditions(it, status)).unwrap_or_default(),
            }
        };
        (0..).zip(&topic.partitions).map(row).collect()
    }

    pub(super) fn cells(&self) -> Vec<String> {
        let leader = self.leader_node_id.map_or_else(|| "–".to_owned(), |leader| leader.to_string());
        let replicas: Vec<String> = self.replica_node_ids.iter().map(u64::to_string).collect();
        let topic = self.topic.clone();
        let partition = self.partition.to_string();
        vec![topic, partition, leader, replicas.join(","), self.conditions.join("; ")]
    }
}

impl Move {
    async fn run(&self, client: &Client, time_limit: Duration, output: Output) -> Result<(), Failure> {
        let Move { topic, partition, from, to, cancel } = self;
        if *cancel {
            client.cluster().turn_back(Some(topic), *partition).await?;
            wait(client, Some(topic), *partition, time_limit).await?;
        } else {
            let from = from.map(NodeId::new);
            let to = to.map(NodeId::new);
            client.cluster().move_replica(Some(topic), *partition, from, to).await?;
            if !wait_for_arrival(client, Some(topic), *partition, to, time_limit).await? {
                return Err(Failure::new(format!("{topic}/{partition}: the move was cancelled"))
                    .advise(format!("`quorate partition ls {topic}` shows where the replicas are")));
            }
        }
        let row = ActionRow { topic, partition: *partition, done: if *cancel { "undone" } else { "moved" } };
        output.result(&row, || {
            format!("{topic}/{partition}: {}", if *cancel { "move cancelled" } else { "replica moved" })
        })
    }
}

/// Waits until the move of a replica has ended, and returns whether node `to` has it.
pub(super) async fn wait_for_arrival(
    client: &Client,
    topic: Option<&str>,
    partition: u32,
    to: Option<NodeId>,
    time_limit: Duration,
) -> Result<bool, Failure> {
    let mut missing_since = None;
    loop {
        if wait(client, topic, partition, time_limit).await? {
            missing_since = None;
        }
        // Nobody can cancel a move of the metadata group, and the view doesn't list its replicas.
        let (Some(topic), Some(to)) = (topic, to) else { return Ok(true) };
        let view = client.cluster().get().await?;
        let partitions = view.topic(topic).map_or(&[][..], |topic| &topic.partitions);
        if partitions.get(partition as usize).is_some_and(|partition| partition.replicas.contains(&to)) {
            return Ok(true);
        }
        if missing_since.get_or_insert_with(Instant::now).elapsed() >= ARRIVAL_TIMEOUT {
            return Ok(false);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Detects that a value has stopped changing.
pub(super) struct StallDetector<T> {
    last: Option<T>,
    since: Instant,
    time_limit: Duration,
}

impl<T: PartialEq> StallDetector<T> {
    pub(super) fn new(time_limit: Duration) -> Self {
        Self { last: None, since: Instant::now(), time_limit }
    }

    /// Returns true if the value hasn't changed for `time_limit`.
    pub(super) fn has_stalled(&mut self, now: T) -> bool {
        if self.last.as_ref() != Some(&now) {
            self.last = Some(now);
            self.since = Instant::now();
        }
        self.since.elapsed() >= self.time_limit
    }
}

/// Waits until no replica of the partition is being moved, and returns whether it has seen a move. Fails if the move
/// makes no progress for `time_limit`. Ctrl-C ends only the wait, and the move goes on.
pub(super) async fn wait(
    client: &Client,
    topic: Option<&str>,
    partition: u32,
    time_limit: Duration,
) -> Result<bool, Failure> {
    let mut stall = StallDetector::new(time_limit);
    let mut has_moved = false;
    let mut report = ReportTimer::start();
    let bar = if shows_progress() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
    loop {
        let status = client.cluster().status().await?;
        let of_this = |it: &PartitionCondition| it.topic.as_deref() == topic && it.partition == partition;
        let found = status.conditions.iter().find(|it| of_this(it) && it.moving.is_some()).cloned();
        let Some(condition) = found else { return Ok(has_moved) };
        has_moved = true;
        let words = conditions(&condition, &status).join("; ");
        bar.set_message(format!("{}: {words}", label(topic, partition)));
        if bar.is_hidden() && report.is_due() {
            notice!("waiting: {}", bar.message());
        }
        if stall.has_stalled(condition) {
            let name = topic.unwrap_or("the metadata group");
            return Err(Failure::new(format!("{name}/{partition}: {words}, without progress for {time_limit:?}"))
                .advise("the move goes on once its nodes are up; `quorate partition move --cancel` reverts it"));
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Whether a move was rejected because of other moves, and can be retried.
pub(super) fn is_blocked_by_moves(error: &ClientError) -> bool {
    error.is(Reason::MoveUnderWay) || error.is(Reason::TooManyMoves)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stall_is_detected_only_after_the_timeout_without_a_change() {
        let mut stall = StallDetector::new(Duration::from_secs(60));
        assert!(!stall.has_stalled("first"));
        sleep(Duration::from_secs(59)).await;
        assert!(!stall.has_stalled("first") && !stall.has_stalled("second"));
        sleep(Duration::from_secs(59)).await;
        assert!(!stall.has_stalled("second"));
        sleep(Duration::from_secs(1)).await;
        assert!(stall.has_stalled("second"));
    }
}
