//! `quorate cluster roll`: a rolling restart.

use super::cluster::versions::require_supported;
use super::node::print_progress;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::output::Output;
use crate::stop;
use crate::terminal::notice;
use crate::values::node_id;
use crate::waiting::reporting;
use clap::Args;
use quorate_client::{Client, ClientError, HealthStatus, NodeId, NodeStatus};
use quorate_model::period::{duration_text, parse_duration};
use std::cell::RefCell;
use std::collections::VecDeque;
use std::time::{Duration, SystemTime};
use tokio::process::Command;
use tokio::time::{Instant, sleep, timeout};

/// Poll interval while waiting for a node or for replicas.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The reason for a wait until the cluster has told a better one.
const NO_ANSWER: &str = "the cluster doesn't answer";

/// Timeout of one node's health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(1);

/// Restart all nodes one after another, without interrupting the service
///
/// Before a node is restarted, other nodes take over the leadership of its partitions. The next one follows when the
/// node runs in a new process and all replicas are up to date again. The command stops at the first node that wasn't
/// restarted in time, and prints the command that continues from there.
#[derive(Debug, Args)]
pub(crate) struct Roll {
    /// Shell command that restarts a node, such as 'ssh {host} systemctl restart quorate'. `{host}` stands for the host
    /// in the node's address, and `{node}` for its id, which changes when a node is replaced. The command may return
    /// before the restart
    #[arg(long, value_name = "COMMAND")]
    run: String,
    /// Ids of the nodes to restart, separated by commas [default: all]
    #[arg(long, value_name = "NODE", value_delimiter = ',', value_parser = node_id)]
    nodes: Vec<u64>,
    /// Maximum time for each wait: for the command to end, the node to come back, and its replicas to catch up
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = parse_duration)]
    patience: Duration,
}

impl Roll {
    pub(crate) async fn run(&self, client: &Client, connect: &Connect, output: Output) -> Result<(), Failure> {
        let status = client.cluster().status().await?;
        require_supported(&status)?;
        let mut remaining = self.chosen(status.nodes)?;

        let stopped = stop::requested()?;
        let restart = RollingRestart { options: self, client, awaited: RefCell::new(NO_ANSWER.to_owned()) };
        let report = || notice!("waiting: {}", restart.awaited.borrow());
        let ended = tokio::select! {
            ended = reporting(restart.run(&mut remaining, output), report) => ended,
            () = stopped => Err(Failure::new("the rolling restart was interrupted")),
        };
        ended.map_err(|failure| failure.advise_also(&format!("continue with: {}", self.resuming(&remaining, connect))))
    }

    /// The nodes that `--nodes` selects.
    fn chosen(&self, all: Vec<NodeStatus>) -> Result<VecDeque<NodeStatus>, Failure> {
        if let Some(unknown) = self.nodes.iter().find(|id| all.iter().all(|node| node.node_id.get() != **id)) {
            return Err(Failure::usage(format!("--nodes: the cluster has no node {unknown}"))
                .advise("`quorate node ls` lists the ids"));
        }
        Ok(all.into_iter().filter(|node| self.nodes.is_empty() || self.nodes.contains(&node.node_id.get())).collect())
    }

    /// The command that finishes an interrupted roll.
    fn resuming(&self, remaining: &VecDeque<NodeStatus>, connect: &Connect) -> String {
        if remaining.is_empty() {
            return connect.command_line(&["cluster", "health", "--wait"]);
        }
        let nodes = Vec::from_iter(remaining.iter().map(|node| node.node_id.to_string())).join(",");
        let patience = duration_text(self.patience);
        connect.command_line(&["cluster", "roll", "--nodes", &nodes, "--patience", &patience, "--run", &self.run])
    }
}

/// A roll that is under way.
struct RollingRestart<'a> {
    options: &'a Roll,
    client: &'a Client,
    /// The reason for the present wait, which is printed at intervals.
    awaited: RefCell<String>,
}

impl RollingRestart<'_> {
    /// Restarts the nodes, and removes each from `remaining` once it runs in a new process.
    async fn run(&self, remaining: &mut VecDeque<NodeStatus>, output: Output) -> Result<(), Failure> {
        self.wait_until_complete().await?;
        while let Some(listed) = remaining.front().cloned() {
            // A node that was replaced since the roll began has a new id at the same address.
            let nodes = self.client.cluster().status().await?.nodes;
            let same_id = nodes.iter().find(|it| it.node_id == listed.node_id);
            let Some(current) = same_id.or_else(|| nodes.iter().find(|it| it.address == listed.address)) else {
                remaining.pop_front();
                print_progress(&format!("node {} was removed, and is skipped", listed.node_id), output)?;
                continue;
            };
            let node = current.node_id;
            remaining[0] = current.clone();
            self.restart(current).await?;
            remaining.pop_front();

            self.wait_until_complete().await.map_err(|failure| failure.during(format!("after node {node}")))?;
            print_progress(&format!("node {node} restarted"), output)?;
        }
        Ok(())
    }

    async fn restart(&self, node: &NodeStatus) -> Result<(), Failure> {
        let patience = self.options.patience;
        let command = substitute(&self.options.run, node.node_id, &node.address)?;
        self.awaited.replace(format!("node {} hands over its leaderships", node.node_id));
        transfer_leaderships(self.client, node.node_id).await?;
        // The process's start time is read just before the command runs, because a node may have restarted by itself
        // since the roll began.
        let started = self.process_start(node.node_id).await?;

        self.awaited.replace(format!("`{command}` is still running"));
        let running = timeout(patience, Command::new("sh").arg("-c").arg(&command).kill_on_drop(true).status());
        let ended = running.await.map_err(|_| {
            Failure::new(format!("`{command}` didn't end within {patience:?}"))
                .advise("check that node, or raise --patience")
        })??;
        if !ended.success() {
            return Err(Failure::new(format!("`{command}` ended with {ended}")).advise("fix its cause"));
        }
        self.wait_for_new_process(node, started).await
    }

    /// Waits until the node runs in a process other than the one that started at `before`.
    async fn wait_for_new_process(&self, restarted: &NodeStatus, before: SystemTime) -> Result<(), Failure> {
        let node = restarted.node_id;
        let began = Instant::now();
        self.awaited.replace(NO_ANSWER.to_owned());

        loop {
            // The request fails if it goes to the node that is restarting.
            let nodes = self.client.cluster().status().await.map(|status| status.nodes).unwrap_or_default();
            let started = start_time(&nodes, node);
            if started.is_some_and(|started| started != before) {
                return Ok(());
            }

            // A node that restarts on an empty disk may replace itself, and then has a new, higher id.
            if nodes.iter().any(|it| it.node_id > node && it.address == restarted.address && it.answers) {
                return Ok(());
            }

            let seconds = began.elapsed().as_secs();
            let why = match started {
                Some(_) => format!("node {node} wasn't restarted: after {seconds}s it still runs in the same process"),
                None => format!("node {node} is down {seconds}s after its restart; see its log"),
            };
            if began.elapsed() >= self.options.patience {
                let advice = if started.is_some() { "check that the command restarts the node" } else { "start it" };
                return Err(Failure::unhealthy(why).advise(advice));
            }
            self.awaited.replace(why);
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every node is ready, and every partition has a leader and no lagging or moving replica.
    async fn wait_until_complete(&self) -> Result<(), Failure> {
        let patience = self.options.patience;
        let deadline = Instant::now() + patience;
        while let Some(why) = why_no_node_may_stop(self.client).await? {
            if Instant::now() >= deadline {
                let failure = Failure::unhealthy(format!("{why} after {patience:?}"));
                return Err(failure.advise("see `quorate cluster status`"));
            }
            self.awaited.replace(why);
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Returns the start time of a node's process. Waits for a node that is down, because its return must not count as
    /// the restart.
    async fn process_start(&self, node: NodeId) -> Result<SystemTime, Failure> {
        if let Some(started) = start_time(&self.client.cluster().status().await?.nodes, node) {
            return Ok(started);
        }
        self.wait_until_complete().await?;
        start_time(&self.client.cluster().status().await?.nodes, node).ok_or_else(|| {
            Failure::unhealthy(format!("node {node} doesn't respond, or was replaced"))
                .advise("see `quorate cluster status`")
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
