//! `quorate cluster roll`: restarts one node after another without anybody noticing.

use super::node::say;
use crate::failure::Failure;
use crate::output::Output;
use clap::Args;
use quorate_client::{Client, HealthStatus, NodeId};
use std::time::{Duration, SystemTime};
use tokio::process::Command;
use tokio::time::{Instant, sleep};

/// How often the cluster is asked how it is.
const ASK_EVERY: Duration = Duration::from_millis(250);

/// Longest that one node may take to say how it is.
const NODE_PATIENCE: Duration = Duration::from_secs(1);

/// Restart all nodes one after another, without interrupting the service
///
/// Before a node is restarted, other nodes take over the leadership of its partitions. The next one follows when the node runs in a
/// new process and all replicas are up to date again. The command stops at the first node that wasn't restarted in time.
#[derive(Debug, Args)]
pub(crate) struct Roll {
    /// Shell command that restarts a node; `{node}` is replaced by its number, as in
    /// 'ssh broker-{node} systemctl restart quorate'
    /// It may return before the node is restarted.
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// Maximum time for a node to come back and its replicas to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = humantime::parse_duration)]
    patience: Duration,
}

impl Roll {
    pub(crate) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        self.wait_until_complete(client).await?;
        let status = client.cluster().status().await?;
        for node in status.nodes.into_iter().map(|status| status.node_id) {
            hand_over(client, node).await?;
            // Read just before the command: a node may have restarted by itself since the roll began.
            let started = process_start(client, node).await?;
            let command = self.run.replace("{node}", &node.to_string());
            let ended = Command::new("sh").arg("-c").arg(&command).status().await?;
            if !ended.success() {
                return Err(Failure::new(format!("`{command}` ended with {ended}"))
                    .advise("the remaining nodes weren't restarted; run the command again when this works"));
            }
            let restarted = self.wait_for_new_process(client, node, started).await;
            let complete = match restarted {
                Ok(()) => self.wait_until_complete(client).await,
                Err(failure) => Err(failure),
            };
            complete.map_err(|failure| failure.during(format!("after node {node}")))?;
            say(&format!("node {node} restarted"), output)?;
        }
        Ok(())
    }

    /// Returns once the node answers from another process than the one that started at `before`.
    async fn wait_for_new_process(
        &self,
        client: &Client,
        node: NodeId,
        before: Option<SystemTime>,
    ) -> Result<(), Failure> {
        let deadline = Instant::now() + self.patience;
        let mut was_down = false;
        loop {
            // Both fail if the node that is being restarted is the one that was asked.
            let started = client.cluster().process_starts().await.ok().and_then(|started| started.get(&node).copied());
            if started.is_some() && started != before {
                return Ok(());
            }
            if before.is_none() {
                // The first release doesn't say when it started: its restart shows only while the node is down.
                let status = client.cluster().status().await.ok();
                let found = status.and_then(|status| status.nodes.into_iter().find(|status| status.node_id == node));
                match found {
                    Some(found) if !found.answers => was_down = true,
                    Some(_) if was_down => return Ok(()),
                    _ => {}
                }
            }
            if Instant::now() >= deadline {
                let why = format!(
                    "node {node} wasn't restarted: after {:?} it still runs in the same process",
                    self.patience
                );
                return Err(Failure::unhealthy(why)
                    .advise("check that the command restarts the node; the remaining nodes weren't restarted"));
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// Every node serves, and no partition lacks anything.
    async fn wait_until_complete(&self, client: &Client) -> Result<(), Failure> {
        let deadline = Instant::now() + self.patience;
        loop {
            let health = client.cluster().health(NODE_PATIENCE).await?;
            let status = client.cluster().status().await?;
            let ready = health.iter().all(|node| matches!(node.status, HealthStatus::Ready));
            if ready && status.conditions.is_empty() {
                return Ok(());
            }
            if Instant::now() >= deadline {
                let incomplete = status.conditions.len();
                return Err(Failure::unhealthy(format!(
                    "replicas of {incomplete} partitions aren't up to date after {:?}",
                    self.patience
                ))
                .advise("see `quorate cluster status`"));
            }
            sleep(ASK_EVERY).await;
        }
    }
}

/// When a node's process started; `None`: it runs the first release, which doesn't say. Asks twice, so that one missed answer isn't taken
/// for that.
async fn process_start(client: &Client, node: NodeId) -> Result<Option<SystemTime>, Failure> {
    for _ in 0..2 {
        if let Some(started) = client.cluster().process_starts().await?.get(&node) {
            return Ok(Some(*started));
        }
    }
    Ok(None)
}

/// Gives the partitions that a node leads other leaders, until it is back.
async fn hand_over(client: &Client, node: NodeId) -> Result<(), Failure> {
    let view = client.cluster().get().await?;
    for (name, topic) in &view.topics {
        for (index, partition) in (0u32..).zip(&topic.partitions) {
            if partition.leadership.node == Some(node) && partition.replicas.len() > 1 {
                client.cluster().transfer_leader(name, index, None).await?;
            }
        }
    }
    Ok(())
}
