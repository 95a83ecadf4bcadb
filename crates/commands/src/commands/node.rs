//! `quorate node`: lists, invites, drains, replaces and removes nodes.

mod diverged;
mod keys;

use super::cluster::check_bootstrapped;
use super::partition::{ARRIVAL_TIMEOUT, StallDetector, awaited_move};
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::{Output, print_line, shows_progress};
use crate::secret_file::SecretFile;
use crate::terminal::notice;
use crate::values::{counted, node_id};
use crate::waiting::ReportTimer;
use clap::{Args, Subcommand};
use indicatif::{ProgressBar, ProgressStyle};
use quorate_client::{Client, ClusterStatus, NodeId, NodeStatus};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tokio::time::sleep;

/// Poll interval during a drain.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum NodeCommand {
    /// List the nodes with their replicas, leaderships and free disk space
    #[command(visible_alias = "list")]
    Ls,
    /// Show which nodes encrypt their data directory, and with which keys. Exit code 3 if a node's keys are unknown
    Keys,
    Diverged(diverged::Diverged),
    /// Create an invitation with which one new node can join a closed cluster
    Invite {
        /// New file for the invitation, which only you can read [default: print the invitation]
        #[arg(long, value_name = "FILE")]
        file: Option<PathBuf>,
        /// Time until the invitation expires
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = parse_duration)]
        valid: Duration,
    },
    /// Move all replicas off a node, and wait until that is done. Works for a node that is down, too
    Drain(Drain),
    /// Permanently remove a drained node from the cluster. Its id is never reused
    Remove {
        /// Id of the node
        #[arg(value_name = "NODE", value_parser = node_id)]
        node: u64,
    },
    /// Replace a node, such as one whose disk failed: move its replicas to the new node, then remove the old one
    Replace {
        /// Id of the node to remove
        #[arg(value_name = "OLD", value_parser = node_id)]
        old: u64,
        /// Id of the node that takes over its replicas
        #[arg(value_name = "NEW", value_parser = node_id)]
        new: u64,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Drain {
    /// Id of the node
    #[arg(value_name = "NODE", value_parser = node_id)]
    node: u64,
    /// Node that takes over the replicas, where possible [default: distribute them over all nodes]
    #[arg(long, value_name = "NODE", value_parser = node_id)]
    to: Option<u64>,
    /// Cancel the drain: the node may hold replicas again
    #[arg(long, conflicts_with_all = ["to", "no_wait"])]
    cancel: bool,
    /// Return at once, without waiting; `quorate node ls` shows the progress
    #[arg(long)]
    no_wait: bool,
}

#[derive(Serialize)]
struct NodeRow {
    node_id: u64,
    address: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    state: &'static str,
    replicas: u32,
    leads: u32,
    disk_bytes: u64,
    disk_free_bytes: u64,
}

#[derive(Serialize)]
struct InvitationRow {
    #[serde(skip_serializing_if = "Option::is_none")]
    invitation: Option<String>,
}

/// The result of an action on a node.
#[derive(Serialize)]
struct ActionRow {
    node_id: u64,
    done: &'static str,
}

impl NodeCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            NodeCommand::Ls => {
                let view = client.cluster().get().await?;
                check_bootstrapped(&client, &view).await?;
                let status = client.cluster().status().await?;
                let rows: Vec<NodeRow> = status.nodes.iter().map(NodeRow::of).collect();
                output.list(&NodeRow::HEADER, &rows, NodeRow::cells)
            }
            NodeCommand::Diverged(diverged) => diverged.run(&client, output).await,
            NodeCommand::Keys => keys::show(&client, output).await,
            NodeCommand::Invite { file, valid } => invite(&client, file.as_deref(), *valid, output).await,
            NodeCommand::Drain(drain) => drain.run(&client, connect.move_timeout(), output).await,
            NodeCommand::Remove { node } => remove(&client, NodeId::new(*node), output).await,
            NodeCommand::Replace { old, new } => {
                let old = NodeId::new(*old);
                let new = NodeId::new(*new);
                client.cluster().drain(old, Some(new)).await?;
                wait_until_empty(&client, old, connect.move_timeout()).await?;
                remove(&client, old, output).await
            }
        }
    }
}

impl Drain {
    async fn run(&self, client: &Client, time_limit: Duration, output: Output) -> Result<(), Failure> {
        let node = NodeId::new(self.node);
        if self.cancel {
            client.cluster().cancel_drain(node).await?;
            let row = ActionRow { node_id: self.node, done: "open again" };
            return output.result(&row, || format!("drain of node {node} cancelled"));
        }
        client.cluster().drain(node, self.to.map(NodeId::new)).await?;
        if self.no_wait {
            return done(node, "being drained", output);
        }
        wait_until_empty(client, node, time_limit).await?;
        done(node, "empty", output)
    }
}

async fn invite(client: &Client, file: Option<&Path>, valid: Duration, output: Output) -> Result<(), Failure> {
    let kept = file.map(SecretFile::new).transpose()?;
    let invitation = client.access().invite(valid).await?;
    let Some((kept, file)) = kept.zip(file) else {
        return output.result(&InvitationRow { invitation: Some(invitation.clone()) }, || invitation);
    };
    kept.write(&invitation)?;
    let file = file.display();
    output.result(&InvitationRow { invitation: None }, || {
        format!(
            "invitation written to {file}; on the new node: quorate server --join HOST:PORT --set cluster.invitation_file={file}"
        )
    })
}

async fn remove(client: &Client, node: NodeId, output: Output) -> Result<(), Failure> {
    client.cluster().remove_node(node).await?;
    done(node, "removed", output)
}

fn done(node: NodeId, done: &'static str, output: Output) -> Result<(), Failure> {
    output.result(&ActionRow { node_id: node.get(), done }, || format!("node {node} is {done}"))
}

/// Waits until a node holds no replica. Fails if the drain is cancelled, or if no move has made progress for
/// `time_limit`. Ctrl-C ends only the wait, and the drain goes on.
async fn wait_until_empty(client: &Client, node: NodeId, time_limit: Duration) -> Result<(), Failure> {
    let of_node = |status: &ClusterStatus| {
        let found = status.nodes.iter().find(|it| it.node_id == node);
        found.map_or((0, true), |it| (it.replicas, it.draining))
    };
    let (mut left, _) = of_node(&client.cluster().status().await?);
    let mut stall = StallDetector::new(time_limit);
    let mut drain = StallDetector::new(ARRIVAL_TIMEOUT);

    let style = ProgressStyle::with_template("{msg} {wide_bar} {pos}/{len} replicas, {eta} left")
        .unwrap_or_else(|_| ProgressStyle::default_bar());
    let bar = if shows_progress() { ProgressBar::new(left.into()) } else { ProgressBar::hidden() };
    let bar = bar.with_style(style).with_message(format!("draining node {node}"));

    let all = left;
    let mut report = ReportTimer::start();
    while left > 0 {
        sleep(POLL_INTERVAL).await;
        let status = client.cluster().status().await?;
        let draining;
        (left, draining) = of_node(&status);
        let replicas = counted(left, "replica");
        if left > 0 && drain.has_stalled(draining) && !draining {
            return Err(Failure::new(format!("the drain of node {node} was cancelled, and it holds {replicas}")));
        }
        let awaited = awaited_move(&status);
        if left > 0 && stall.has_stalled(status.conditions) {
            return Err(Failure::new(format!(
                "node {node} still holds {replicas}, and none has moved for {time_limit:?}; {awaited}"
            ))
            .advise(format!(
                "the drain goes on: repeat this command to wait for it, or run `quorate node drain --cancel {node}`"
            )));
        }
        if left > 0 && report.is_due() {
            bar.suspend(|| notice!("waiting: node {node} holds {replicas}; {awaited}"));
        }
        bar.set_position(all.saturating_sub(left).into());
    }
    bar.finish_and_clear();
    Ok(())
}

impl NodeRow {
    const HEADER: [&'static str; 7] = ["node", "address", "zone", "state", "replicas", "leads", "disk free"];

    fn of(node: &NodeStatus) -> NodeRow {
        let state = match (node.answers, node.draining) {
            (true, false) => "up",
            (true, true) => "draining",
            (false, false) => "down",
            (false, true) => "down, draining",
        };
        NodeRow {
            node_id: node.node_id.get(),
            address: node.address.clone(),
            zone: node.zone.clone(),
            state,
            replicas: node.replicas,
            leads: node.leads,
            disk_bytes: node.disk_bytes,
            disk_free_bytes: node.disk_free_bytes,
        }
    }

    fn cells(&self) -> Vec<String> {
        let zone = if self.zone.is_empty() { "–" } else { &self.zone };
        vec![
            self.node_id.to_string(),
            self.address.clone(),
            zone.to_owned(),
            self.state.to_owned(),
            self.replicas.to_string(),
            self.leads.to_string(),
            disk(self.disk_free_bytes, self.disk_bytes),
        ]
    }
}

/// Formats a disk's free space, or a dash if it is unknown.
pub(super) fn disk(free: u64, all: u64) -> String {
    match free.saturating_mul(100).checked_div(all) {
        Some(percent) => format!("{} GiB ({percent} %)", free >> 30),
        None => "–".to_owned(),
    }
}

/// Prints a progress line, unless the output is JSON.
pub(super) fn print_progress(text: &str, output: Output) -> Result<(), Failure> {
    if output.is_json() { Ok(()) } else { print_line(text) }
}
