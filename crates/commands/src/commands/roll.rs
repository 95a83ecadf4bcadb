//! `quorate cluster roll`: a rolling restart.

use super::cluster::versions::require_supported;
use super::node::print_progress;
use crate::failure::Failure;
use crate::output::Output;
use crate::terminal::notice;
use clap::Args;
use quorate_client::{Client, ClientError, HealthStatus, NodeId, NodeStatus};
use quorate_model::period::parse_duration;
use std::time::{Duration, SystemTime};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

/// Poll interval while waiting for a node or for replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How often a long wait prints its reason.
const REPORT_EVERY: Duration = Duration::from_secs(15);

/// Timeout of one node's health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// Restart all nodes one after another, without interrupting the service
///
/// Before a node is restarted, other nodes take over the leadership of its partitions. The next one follows when the
/// node runs in a new process and all replicas are up to date again. The command stops at the first node that wasn't
/// restarted in time.
#[derive(Debug, Args)]
pub(crate) struct Roll {
    /// Shell command that restarts a node, such as 'ssh {host} systemctl restart quorate'. `{host}` stands for the host
    /// in the node's address, and `{node}` for its id, which changes when a node is replaced. The command may return
    /// before the restart
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// Maximum time for each wait: for the command to end, the node to come back, and its replicas to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    patience: Duration,
}

impl Roll {
    pub(crate) async fn run(&self, client: &Client, output: Output) -> Result<(), Failure> {
        require_supported(&client.cluster().status().await?)?;
        self.wait_until_complete(client).await?;
        let status = client.cluster().status().await?;
        for listed in &status.nodes {
            // A node that was replaced since the roll began has a new id at the same address.
            let nodes = client.cluster().status().await?.nodes;
            let same_id = nodes.iter().find(|it| it.node_id == listed.node_id);
            let Some(current) = same_id.or_else(|| nodes.iter().find(|it| it.address == listed.address)) else {
                print_progress(&format!("node {} was removed, and is skipped", listed.node_id), output)?;
                continue;
            };
            let node = current.node_id;
            let command = substitute(&self.run, current.node_id, &current.address)?;
            transfer_leaderships(client, node).await?;
            // The process's start time is read just before the command runs, because a node may have restarted by
            // itself since the roll began.
            let started = self.process_start(client, node).await?;

            let running =
                timeout(self.patience, Command::new("sh").arg("-c").arg(&command).kill_on_drop(true).status());
            let ended = running.await.map_err(|_| {
                Failure::new(format!("`{command}` didn't end within {:?}", self.patience))
                    .advise("the remaining nodes weren't restarted; check this one, or raise --patience")
            })??;
            if !ended.success() {
                return Err(Failure::new(format!("`{command}` ended with {ended}"))
                    .advise("the remaining nodes weren't restarted; run the command again when this works"));
            }
            let restarted = self.wait_for_new_process(client, current, started).await;
            let complete = match restarted {
                Ok(()) => self.wait_until_complete(client).await,
                Err(failure) => Err(failure),
            };
            complete.map_err(|failure| failure.during(format!("after node {node}")))?;
            print_progress(&format!("node {node} restarted"), output)?;
        }
        Ok(())
    }

    /// Waits until the node runs in a process other than the one that started at `before`.
    async fn wait_for_new_process(
        &self,
        client: &Client,
        restarted: &NodeStatus,
        before: SystemTime,
    ) -> Result<(), Failure> {
        let node = restarted.node_id;
        let deadline = Instant::now() + self.patience;

        loop {
            // The request fails if it goes to the node that is restarting.
            let nodes = client.cluster().status().await.map(|status| status.nodes).unwrap_or_default();
            if start_time(&nodes, node).is_some_and(|started| started != before) {
                return Ok(());
            }

            // A node that restarts on an empty disk may replace itself, and then has a new, higher id.
            if nodes.iter().any(|it| it.node_id > node && it.address == restarted.address && it.answers) {
                return Ok(());
            }

            if Instant::now() >= deadline {
                let why = format!(
                    "node {node} wasn't restarted: after {:?} it still runs in the same process",
                    self.patience
                );
                return Err(Failure::unhealthy(why)
                    .advise("check that the command restarts the node; the remaining nodes weren't restarted"));
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every node is ready, and every partition has a leader and no lagging or moving replica.
    async fn wait_until_complete(&self, client: &Client) -> Result<(), Failure> {
        let deadline = Instant::now() + self.patience;
        let mut next_report = Instant::now() + REPORT_EVERY;
        while let Some(why) = why_no_node_may_stop(client).await? {
            if Instant::now() >= deadline {
                return Err(Failure::unhealthy(format!("{why} after {:?}", self.patience))
                    .advise("see `quorate cluster status`"));
            }
            if Instant::now() >= next_report {
                notice!("waiting: {why}");
                next_report += REPORT_EVERY;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the start time of a node's process. Waits for a node that is down, because its return must not count as
    /// the restart.
    async fn process_start(&self, client: &Client, node: NodeId) -> Result<SystemTime, Failure> {
        if let Some(started) = start_time(&client.cluster().status().await?.nodes, node) {
            return Ok(started);
        }
        self.wait_until_complete(client).await?;
        start_time(&client.cluster().status().await?.nodes, node).ok_or_else(|| {
            Failure::unhealthy(format!("node {node} doesn't respond, or was replaced"))
                .advise("the remaining nodes weren't restarted; see `quorate cluster status`")
        })
    }
}

fn start_time(nodes: &[NodeStatus], id: NodeId) -> Option<SystemTime> {
    nodes.iter().find(|node| node.node_id == id)?.start_time
}

/// Fills in `{node}` and `{host}`. A node chooses its own address, so a host that a shell could misread is refused.
fn substitute(command: &str, node: NodeId, address: &str) -> Result<String, Failure> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    let is_plain = host.chars().all(|it| it.is_ascii_alphanumeric() || ".-_:".contains(it));
    if command.contains("{host}") && (!is_plain || host.is_empty() || host.starts_with('-')) {
        return Err(Failure::new(format!("node {node} has the address {address:?}, which contains no valid host"))
            .advise("correct node.host of that node, or use {node} in --run"));
    }
    Ok(command.replace("{node}", &node.to_string()).replace("{host}", host))
}

/// Returns the first reason why no node may be stopped now, or `None` if all nodes are ready and all replicas are
/// complete.
async fn why_no_node_may_stop(client: &Client) -> Result<Option<String>, ClientError> {
    let health = client.cluster().health(HEALTH_TIMEOUT).await?;
    if let Some(node) = health.iter().find(|node| !matches!(node.status, HealthStatus::Ready)) {
        return Ok(Some(format!("node {} isn't ready", node.node_id)));
    }
    let conditions = client.cluster().status().await?.conditions;
    Ok(conditions.first().map(|first| {
        let group = first
            .topic
            .as_ref()
            .map_or_else(|| "the metadata group".to_owned(), |topic| format!("{topic}/{}", first.partition));
        let problem = match (first.leader, first.lagging.first()) {
            (None, _) => "has no leader".to_owned(),
            (_, Some(node)) => format!("lags on node {node}"),
            _ => "is being moved".to_owned(),
        };
        format!("{group} {problem} (incomplete partitions: {})", conditions.len())
    }))
}

/// Transfers the leadership of a node's partitions to other replicas.
async fn transfer_leaderships(client: &Client, node: NodeId) -> Result<(), Failure> {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_host_placeholder_is_filled_only_from_a_shell_safe_node_address() {
        let command = |address| substitute("ssh {host} restart {node}", NodeId::new(4), address).ok();
        assert_eq!(command("broker-2:50051").as_deref(), Some("ssh broker-2 restart 4"));
        assert_eq!(command("[fd00::2]:50051").as_deref(), Some("ssh fd00::2 restart 4"));
        for address in ["a;b:1", "$(a):1", "-oProxyCommand:1", ":1"] {
            assert_eq!(command(address), None, "{address}");
        }
    }
}
