//! `quorate dev` in the foreground: starts the cluster, shows an example, and watches the nodes until Ctrl-C, or
//! until its terminal closes.

use super::{Start, demo, end, end_keeping_directory, overview, serve, tour};
use crate::commands::apply::Resources;
use crate::dev::cluster::{DevCluster, DevLock};
use crate::dev::process::ProcessState;
use crate::failure::Failure;
use crate::output::{Output, print_document};
use crate::stop;
use crate::terminal::notice;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::interval;

/// Interval between checks of the node processes.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

pub(super) async fn run(start: &Start, output: Output) -> Result<(), Failure> {
    let resources = start.resources()?;
    let stopped = stop::requested_or_hung_up()?;
    let mut cluster = {
        let _lock = DevLock::take()?;
        start.begin()?
    };
    let outcome = tokio::select! {
        outcome = start_and_watch(&mut cluster, start, resources.as_ref(), output) => outcome,
        () = stopped => Ok(()),
    };
    let _lock = DevLock::take()?;
    // Reload the state: another command may have restarted nodes or stopped the cluster.
    let Some(cluster) = DevCluster::load()? else { return outcome };
    notice!("stopping");
    match outcome {
        Ok(()) => end(&cluster).await,
        failed => end_keeping_directory(&cluster).await.and(failed),
    }
}

/// Starts the cluster and watches it until another command stops it or an error occurs.
async fn start_and_watch(
    cluster: &mut DevCluster,
    start: &Start,
    resources: Option<&Resources>,
    output: Output,
) -> Result<(), Failure> {
    let count = cluster.nodes.len();
    notice!("starting {count} node{} in {}", if count == 1 { "" } else { "s" }, cluster.directory.display());
    serve(cluster, start.secure, resources).await?;
    if !output.is_json() {
        print_document(&format!("\n{}\n", overview(cluster)))?;
    }
    tour::take(cluster, output).await?;
    watch_with_demo(cluster, start.demo).await
}

pub(super) async fn watch_with_demo(cluster: &DevCluster, has_demo: bool) -> Result<(), Failure> {
    tokio::select! {
        outcome = watch() => outcome,
        outcome = demo::run(cluster), if has_demo => outcome.map_err(|failure| failure.during("starting the demo")),
    }
}

/// Reports when a node's process exits, pauses or runs again.
async fn watch() -> Result<(), Failure> {
    let mut known: BTreeMap<u64, ProcessState> = BTreeMap::new();
    let mut ticks = interval(POLL_INTERVAL);
    loop {
        ticks.tick().await;
        let Some(cluster) = DevCluster::load()? else {
            notice!("the cluster was stopped by another command");
            return Ok(());
        };
        for node in &cluster.nodes {
            let state = node.state();
            let before = known.insert(node.id, state).unwrap_or(ProcessState::Running);
            match state {
                _ if before == state => {}
                ProcessState::Gone if node.was_removed() => {
                    notice!("node {} was removed from the cluster, and stopped", node.id)
                }
                ProcessState::Gone => notice!("node {0} stopped; `quorate dev restart {0}` starts it again", node.id),
                ProcessState::Paused => {
                    notice!("node {0} is paused; `quorate dev resume {0}` resumes it", node.id)
                }
                ProcessState::Running => notice!("node {} is running again", node.id),
            }
        }
    }
}
