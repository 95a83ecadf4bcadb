//! `quorate cluster verify`: has the nodes compare the replicas of each partition, and prints the differences.

use crate::commands::partition::{label, listed};
use crate::failure::Failure;
use crate::output::{Output, shows_progress};
use crate::values::counted;
use clap::Args;
use futures::TryStreamExt as _;
use indicatif::ProgressBar;
use quorate_client::{Client, NodeId, VerifiedPartition};
use serde::Serialize;

/// Check that the replicas of every partition are equal; exit code 10 if not, 3 if some couldn't be compared
///
/// The nodes read all messages, and compare digests of logs and states. A replica whose log differs from that of a
/// majority is rebuilt, and its node keeps the old data: see `quorate node diverged`.
#[derive(Debug, Args)]
pub(crate) struct Verify {
    /// Compare only this topic [default: all topics, and the metadata]
    #[arg(long)]
    topic: Option<String>,
}

#[derive(Serialize)]
struct VerifyRow {
    /// The number of partitions whose replicas are all equal. The metadata counts as one partition.
    equal: u64,
    problems: Vec<ProblemRow>,
}

#[derive(Serialize)]
struct ProblemRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    topic: Option<String>,
    partition: u32,
    differing_node_ids: Vec<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    differing_log_index: Option<u64>,
    rebuilding: bool,
    unchecked_node_ids: Vec<u64>,
}

impl Verify {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let cluster = client.cluster();
        let bar = if shows_progress() { ProgressBar::new_spinner() } else { ProgressBar::hidden() };
        let show =
            |it: &VerifiedPartition| bar.set_message(format!("compared {}", label(it.topic.as_deref(), it.partition)));
        let all: Result<Vec<_>, _> = cluster.verify(self.topic.as_deref()).inspect_ok(show).try_collect().await;
        bar.finish_and_clear();
        let (equal, problems): (Vec<_>, Vec<_>) =
            all?.into_iter().partition(|it| it.differing.is_empty() && it.unchecked.is_empty());
        let row = VerifyRow { equal: equal.len() as u64, problems: problems.iter().map(ProblemRow::of).collect() };
        let partitions = counted(equal.iter().filter(|it| it.topic.is_some()).count() as u64, "partition");
        let metadata = if equal.iter().any(|it| it.topic.is_none()) { " and the metadata" } else { "" };
        output.lines(&row, || {
            problems.iter().map(describe).chain([format!("all replicas are equal in {partitions}{metadata}")]).collect()
        })?;

        let differing: Vec<_> = problems.iter().filter(|it| !it.differing.is_empty()).collect();
        if !differing.is_empty() {
            let advice = if differing.iter().all(|it| it.rebuilding) {
                "run `quorate cluster health --wait`, and verify again; `quorate node diverged` lists the old data"
            } else {
                "decide which replica is wrong, and rebuild it with `quorate partition move TOPIC PARTITION --from \
                 NODE --to NODE`, which deletes its data; for the metadata, replace the node. Then verify again. See \
                 docs/operating/diverged-replicas.md"
            };
            let count = counted(differing.len() as u64, "partition");
            return Err(Failure::unhealthy(format!("replicas differ in {count}")).advise(advice));
        }
        if problems.is_empty() {
            return Ok(());
        }
        Err(Failure::partial(format!(
            "not all replicas of {} were compared",
            counted(problems.len() as u64, "partition")
        ))
        .advise("verify again once `quorate cluster health` passes, and all nodes run the same version"))
    }
}

fn describe(found: &VerifiedPartition) -> String {
    let name = label(found.topic.as_deref(), found.partition);
    let nodes = listed(&found.differing);
    match found.differing_log_index {
        _ if found.differing.is_empty() => format!("{name}: not compared on node {}", listed(&found.unchecked)),
        Some(index) if found.rebuilding => {
            format!("{name}: log entry {index} differs on node {nodes}, which is rebuilt")
        }
        Some(index) => format!("{name}: log entry {index} differs among nodes {nodes}, and no majority agrees"),
        None => format!("{name}: the state differs on node {nodes}"),
    }
}

impl ProblemRow {
    fn of(found: &VerifiedPartition) -> Self {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        Self {
            topic: found.topic.clone(),
            partition: found.partition,
            differing_node_ids: ids(&found.differing),
            differing_log_index: found.differing_log_index,
            rebuilding: found.rebuilding,
            unchecked_node_ids: ids(&found.unchecked),
        }
    }
}
