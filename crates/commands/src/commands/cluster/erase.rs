//! `quorate cluster erase` and `quorate cluster erasure`.

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Args;
use quorate_client::{Client, Erasure, NodeErasure};
use quorate_model::period::duration_text;
use serde_json::{Value, json};

use crate::commands::subscription::details::time_text;
use crate::failure::Failure;
use crate::output::Output;
use crate::values::{Limit, age_limit, counted};
use crate::waiting::{Progress, Wait};

/// Remove all deleted messages and resources from the files of every node. Backups and mirrors keep their copies
///
/// With --wait, the exit code is 3 if the erasure had to leave data, such as replaced values or blobs.
#[derive(Debug, Args)]
pub(crate) struct Erase {
    #[command(flatten)]
    wait: Wait,
    /// Also erase at this interval from now on, such as 7d, or `never`
    #[arg(long, value_name = "DURATION", value_parser = interval)]
    every: Option<Duration>,
}

/// Parses the interval of `--every`. `never` becomes zero, which ends the repetition.
fn interval(text: &str) -> Result<Duration, String> {
    match if text == "never" { Ok(Limit::Unlimited) } else { age_limit(text) } {
        Ok(limit) => Ok(limit.limit().unwrap_or_default()),
        Err(_) => Err("write a duration such as 7d, or `never`".to_owned()),
    }
}

impl Erase {
    pub(super) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let cluster = client.cluster();
        let number = cluster.erase(self.every).await?;
        let progress = async || {
            let erasure = cluster.erasure().await?;
            let unfinished =
                erasure.nodes.iter().filter(|node| !node.answers || node.erased < number || node.searches_blobs);
            Ok(Progress { pending: unfinished.map(|node| node_text(node, number)).collect(), result: erasure })
        };
        let done = self.wait.until_done(&format!("erasure {number}"), "quorate cluster erasure", progress).await?;

        let left = done.as_ref().map(left_by).unwrap_or_default();
        let object = json!({
            "number": number,
            "done": done.is_some(),
            "uncompacted_partitions": Vec::from_iter(done.iter().flat_map(uncompacted)),
            "unused_blobs": done.as_ref().map_or(0, unused_blobs),
        });
        output.result(&object, || match done {
            Some(_) if left.is_empty() => {
                format!("erasure {number} is done: no node has a message that was deleted before")
            }
            Some(_) => format!("erasure {number} is done, but had to leave some data"),
            None => format!("erasure {number} has begun; `quorate cluster erasure` shows the progress"),
        })?;
        if left.is_empty() { Ok(()) } else { Err(Failure::partial(left.join("\n"))) }
    }
}

/// Describes the data that an erasure couldn't remove: replaced values that await compaction, and unused blobs.
fn left_by(erasure: &Erasure) -> Vec<String> {
    let partitions = Vec::from_iter(uncompacted(erasure)).join(", ");
    let blobs = unused_blobs(erasure);
    let values = (!partitions.is_empty()).then(|| {
        format!("compaction had to wait in {partitions}, so replaced values stay there; `quorate topic get` says why")
    });
    let blobs = (blobs > 0).then(|| {
        format!(
            "the blob store keeps {} that no message names, until blobs.grace_ms has passed",
            counted(blobs, "blob")
        )
    });
    values.into_iter().chain(blobs).collect()
}

fn unused_blobs(erasure: &Erasure) -> u64 {
    erasure.nodes.iter().map(|node| node.unused_blobs).max().unwrap_or(0)
}

pub(super) async fn show(client: &Client, output: Output) -> Result<(), Failure> {
    let erasure = client.cluster().erasure().await?;
    let number = erasure.number;
    let time = erasure.request_time.map(time_text);
    let every = erasure.every.map(duration_text);
    let node = |node: &NodeErasure| -> Value {
        json!({ "node_id": node.node_id, "answers": node.answers, "erased": node.erased, "activity": node.activity })
    };
    let object = json!({
        "number": number,
        "done": erasure.has_reached(number),
        "request_time": time,
        "every": every,
        "nodes": erasure.nodes.iter().map(node).collect::<Vec<_>>(),
        "uncompacted_partitions": uncompacted(&erasure),
        "unused_blobs": unused_blobs(&erasure),
    });
    output.lines(&object, || {
        let Some(time) = time.filter(|_| number > 0) else { return vec!["there has been no erasure".to_owned()] };
        let repeated = every.map(|every| format!(", repeated every {every}")).unwrap_or_default();
        let left = left_by(&erasure).into_iter().map(|what| format!("  left: {what}"));
        let nodes = erasure.nodes.iter().map(|node| format!("  {}", node_text(node, number)));
        [format!("erasure {number} of {time}{repeated}")].into_iter().chain(nodes).chain(left).collect()
    })
}

fn uncompacted(erasure: &Erasure) -> BTreeSet<String> {
    erasure.nodes.iter().flat_map(|node| node.uncompacted_partitions.iter().cloned()).collect()
}

fn node_text(node: &NodeErasure, number: u64) -> String {
    let state = match node {
        NodeErasure { answers: false, .. } => "doesn't answer",
        NodeErasure { erased, searches_blobs: true, .. } if *erased >= number => "searches the blob store",
        NodeErasure { erased, .. } if *erased >= number => "done",
        NodeErasure { activity, .. } if activity.is_empty() => "hasn't begun",
        NodeErasure { activity, .. } => activity,
    };
    format!("node {}: {state}", node.node_id)
}
