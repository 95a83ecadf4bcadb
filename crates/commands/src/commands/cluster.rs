//! `quorate cluster`: nodes, partitions, health.

mod erase;
mod verify;
pub(super) mod versions;
mod zones;

use self::erase::Erase;
use self::verify::Verify;
use super::node::disk;
use super::partition::{PartitionRow, label, listed};
use super::rebalance::Rebalance;
use super::roll::Roll;
use crate::connect::Connect;
use crate::failure::Failure;
use crate::forecast::ShownForecast;
use crate::output::{Output, split_lines, table};
use crate::terminal::notice;
use crate::values::counted;
use clap::{Args, Subcommand};
use quorate_client::{Client, ClusterStatus, ClusterView, HealthStatus, NodeHealth, PartitionCondition, PartitionView};
use quorate_model::period::parse_duration;
use serde::Serialize;
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// Timeout of one node's health check.
const HEALTH_TIMEOUT: Duration = Duration::from_secs(3);

/// Poll interval of `--watch` and `--wait`.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(Debug, Subcommand)]
pub(crate) enum ClusterCommand {
    /// Show the nodes, and the leaders and replicas of every partition
    Status,
    /// Check that every node is ready and every partition has a leader and all its replicas; exit code 10 if not
    Health(Health),
    Rebalance(Rebalance),
    Roll(Roll),
    /// Enable the features of the new version after an upgrade with cluster.hold_upgrade. No node can go back then
    FinishUpgrade,
    Zones(zones::Zones),
    Verify(Verify),
    Erase(Erase),
    /// Show how far each node is with the last erasure
    Erasure,
}

#[derive(Debug, Args)]
pub(crate) struct Health {
    /// Wait until the cluster is healthy, at most this long [default: 60s]
    #[arg(long, value_name = "DURATION", num_args = 0..=1, default_missing_value = "60s",
          value_parser = parse_duration)]
    wait: Option<Duration>,
    /// Keep running, and print the health whenever it changes
    #[arg(long, conflicts_with = "wait")]
    watch: bool,
}

#[derive(Serialize)]
struct StatusRow {
    cluster: String,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    metadata_leader_node_id: Option<u64>,
    nodes: Vec<NodeRow>,
    topics: Vec<TopicRow>,
}

#[derive(Serialize)]
struct NodeRow {
    node_id: u64,
    address: String,
    state: &'static str,
    metadata_voter: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    zone: String,
    draining: bool,
    /// Number of replicas on the node.
    replicas: u32,
    /// Number of partitions that the node leads.
    leads: usize,
    disk_bytes: u64,
    disk_free_bytes: u64,
    disk_full_in: ShownForecast,
}

#[derive(Serialize)]
struct TopicRow {
    name: String,
    topic_id: u64,
    partitions: Vec<PartitionRow>,
}

#[derive(PartialEq, Eq, Serialize)]
struct HealthRow {
    healthy: bool,
    nodes: usize,
    nodes_ready: usize,
    problems: Vec<String>,
    /// The problems of the nodes' certificates for clients. They don't make the cluster unhealthy, because clients may
    /// reach it without those certificates.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificate_problems: Vec<String>,
    feature_level: u32,
    upgrade_held: bool,
    /// The warning about nodes whose release is too old. They don't make the cluster unhealthy.
    #[serde(skip_serializing_if = "Option::is_none")]
    unsupported: Option<String>,
}

impl ClusterCommand {
    pub(crate) async fn run(&self, connect: &Connect, output: Output) -> Result<(), Failure> {
        let client = connect.client()?;
        match self {
            ClusterCommand::Status => {
                let view = client.cluster().get().await?;
                check_bootstrapped(&client, &view).await?;
                let health = client.cluster().health(HEALTH_TIMEOUT).await?;
                let status = client.cluster().status().await?;
                if let Some(warning) = versions::unsupported(&status) {
                    notice!("warning: {warning}");
                }
                let row = StatusRow::of(&view, &health, &status);
                output.lines(&row, || row.text())
            }
            ClusterCommand::Rebalance(rebalance) => rebalance.run(&client, connect.move_timeout(), output).await,
            ClusterCommand::Verify(verify) => verify.run(&client, output).await,
            ClusterCommand::Erase(erase) => erase.run(&client, output).await,
            ClusterCommand::Erasure => erase::show(&client, output).await,
            ClusterCommand::Zones(zones) => zones.run(&client, output).await,
            ClusterCommand::FinishUpgrade => {
                versions::require_supported(&client.cluster().status().await?)?;
                let level = client.cluster().finish_upgrade().await?;
                let text = format!("the upgrade is finished: the cluster has feature level {level}");
                output.lines(&serde_json::json!({ "feature_level": level }), || vec![text])
            }
            ClusterCommand::Roll(roll) => roll.run(&client, connect, output).await,
            ClusterCommand::Health(health) if health.watch => watch(&client, output).await,
            ClusterCommand::Health(health) => health.ask(&client, output).await,
        }
    }
}

impl Health {
    async fn ask(&self, client: &Client, output: Output) -> Result<(), Failure> {
        let deadline = Instant::now() + self.wait.unwrap_or_default();
        loop {
            let answer = HealthRow::ask(client).await;
            let healthy = answer.as_ref().is_ok_and(|row| row.healthy);
            if healthy || Instant::now() >= deadline {
                let row = answer?;
                output.lines(&row, || row.text())?;
                return if row.healthy { Ok(()) } else { Err(row.into_failure()) };
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn watch(client: &Client, output: Output) -> Result<(), Failure> {
    let mut shown = None;
    loop {
        let row = HealthRow::ask(client).await?;
        if shown.as_ref() != Some(&row) {
            output.lines(&row, || row.text())?;
        }
        shown = Some(row);
        sleep(POLL_INTERVAL).await;
    }
}

impl HealthRow {
    async fn ask(client: &Client) -> Result<HealthRow, Failure> {
        let view = client.cluster().get().await?;
        check_bootstrapped(client, &view).await.map_err(|failure| Failure::unhealthy(failure.to_string()))?;
        let nodes = client.cluster().health(HEALTH_TIMEOUT).await?;
        let status = client.cluster().status().await?;
        let mut row = HealthRow::of(&view, &nodes, &status.conditions);
        let slow = status.slow_disks.iter().map(|node| format!("the disk of node {node} hangs or is very slow"));
        let differing = status.differing.iter().map(|((topic, partition), nodes)| {
            format!(
                "{}: the replica on node {} differs from the others",
                label(topic.as_deref(), *partition),
                listed(nodes)
            )
        });
        row.problems.splice(..0, slow.chain(differing));
        // The status is newer than `nodes`, so it may list a node that has registered since they were checked.
        let unchecked = status.nodes.iter().map(|node| node.node_id.get()).filter(|id| !is_listed(&nodes, *id));
        row.problems.extend(unchecked.map(|id| format!("node {id} has just registered, and may not be ready yet")));
        row.certificate_problems
            .extend(status.certificate_problems.iter().map(|(id, why)| format!("node {id}: {why}")));
        row.unsupported = versions::unsupported(&status);
        let ClusterStatus { feature_level, upgrade_held, .. } = status;
        Ok(HealthRow { healthy: row.problems.is_empty(), feature_level, upgrade_held, ..row })
    }

    fn of(view: &ClusterView, nodes: &[NodeHealth], conditions: &[PartitionCondition]) -> HealthRow {
        let ready = |id: u64| nodes.iter().any(|node| node.node_id == id && matches!(node.status, HealthStatus::Ready));
        let mut problems: Vec<String> = nodes.iter().filter_map(node_problem).collect();
        if !view.metadata_leader.is_some_and(|leader| ready(leader.get())) {
            problems.push("the metadata group has no ready leader: topics can't be created or changed".to_owned());
        }
        problems.extend(unregistered_voters(nodes, conditions));

        let is_down = |id: u64| {
            nodes.iter().any(|node| node.node_id == id && matches!(node.status, HealthStatus::Unreachable(_)))
        };
        for (name, topic) in &view.topics {
            // The map may name a leader that is down, or one that has lost its followers.
            let is_led = |partition: &PartitionView| {
                let down = partition.replicas.iter().filter(|node| is_down(node.get())).count();
                let has_majority = down == 0 || down * 2 < partition.replicas.len();
                has_majority && partition.leadership.node.is_some_and(|node| ready(node.get()))
            };
            let has_no_leader = |index: u32| {
                let of_partition = |it: &&PartitionCondition| it.topic.as_ref() == Some(name) && it.partition == index;
                conditions.iter().find(of_partition).is_some_and(|condition| condition.leader.is_none())
            };
            let partitions = (0u32..).zip(&topic.partitions);
            let leaderless: Vec<String> = partitions
                .filter(|(index, partition)| !is_led(partition) || has_no_leader(*index))
                .map(|(index, _)| index.to_string())
                .collect();
            if !leaderless.is_empty() {
                problems.push(format!("topic {name}: no leader of partition {}", leaderless.join(", ")));
            }
        }

        // Only ready nodes are checked for incomplete replicas, because every other node is listed as a problem
        // already.
        for id in nodes.iter().map(|node| node.node_id).filter(|id| ready(*id)) {
            let count = conditions.iter().filter(|it| it.lagging.iter().any(|node| node.get() == id)).count() as u64;
            if count > 0 {
                let replicas = counted(count, "incomplete replica");
                problems.push(format!("node {id} has {replicas}: behind, damaged, or on a nearly full disk"));
            }
        }

        let nodes_ready = nodes.iter().filter(|node| matches!(node.status, HealthStatus::Ready)).count();
        HealthRow {
            healthy: problems.is_empty(),
            nodes: nodes.len(),
            nodes_ready,
            problems,
            certificate_problems: Vec::new(),
            feature_level: 0,
            upgrade_held: false,
            unsupported: None,
        }
    }

    fn text(&self) -> Vec<String> {
        let word = if self.healthy { "healthy" } else { "unhealthy" };
        let head = format!("{word}: {} of {} nodes ready", self.nodes_ready, self.nodes);
        let held = self.upgrade_held.then(|| {
            let level = self.feature_level;
            format!("the upgrade is held at feature level {level}; `quorate cluster finish-upgrade` finishes it")
        });
        let problems = self.problems.iter().chain(&self.certificate_problems).chain(&held).chain(&self.unsupported);
        std::iter::once(head).chain(problems.map(|problem| format!("  {problem}"))).collect()
    }

    fn into_failure(self) -> Failure {
        let more = self.problems.len().saturating_sub(1);
        let first = self.problems.into_iter().next().unwrap_or_default();
        let what = if more == 0 { first } else { format!("{first}, and {more} more") };
        Failure::unhealthy(what)
            .advise("see the log of that node; `quorate cluster health --wait` waits until the cluster is healthy")
    }
}

/// Fails if the cluster hasn't bootstrapped yet, so that a command doesn't show an empty list of nodes. Listing the
/// topics fails then too, with an error that names the missing nodes.
pub(super) async fn check_bootstrapped(client: &Client, view: &ClusterView) -> Result<(), Failure> {
    if view.nodes.is_empty() {
        client.topics().list().await?;
    }
    Ok(())
}

fn is_listed(nodes: &[NodeHealth], id: u64) -> bool {
    nodes.iter().any(|node| node.node_id == id)
}

/// Describes the voters of the metadata group that aren't among the nodes. Right after a cluster's first start, a
/// majority of the voters may be ready before the others have registered.
fn unregistered_voters(nodes: &[NodeHealth], conditions: &[PartitionCondition]) -> Vec<String> {
    let voters = conditions.iter().filter(|it| it.topic.is_none()).flat_map(|it| &it.replicas);
    let unregistered = voters.filter(|voter| !is_listed(nodes, voter.get()));
    unregistered.map(|voter| format!("node {} is a voter, but hasn't registered yet", voter.get())).collect()
}

fn node_problem(node: &NodeHealth) -> Option<String> {
    let id = node.node_id;
    let address = &node.address;
    match &node.status {
        HealthStatus::Ready => None,
        HealthStatus::NotReady => Some(format!("node {id} at {address} is running, but not ready")),
        HealthStatus::Unreachable(error) => {
            Some(format!("node {id} at {address} can't be reached: {}", error.message()))
        }
    }
}

impl StatusRow {
    fn of(view: &ClusterView, health: &[NodeHealth], status: &ClusterStatus) -> StatusRow {
        let state = |id: u64| match health.iter().find(|node| node.node_id == id).map(|node| &node.status) {
            Some(HealthStatus::Ready) => "ready",
            Some(HealthStatus::NotReady) => "not ready",
            Some(HealthStatus::Unreachable(_)) | None => "unreachable",
        };

        let node = |(id, node): (&_, &quorate_client::NodeView)| {
            let id: u64 = quorate_client::NodeId::get(*id);
            let reported = status.nodes.iter().find(|node| node.node_id.get() == id);
            NodeRow {
                node_id: id,
                address: node.address.clone(),
                state: state(id),
                metadata_voter: node.metadata_voter,
                zone: reported.map(|reported| reported.zone.clone()).unwrap_or_default(),
                draining: reported.is_some_and(|reported| reported.draining),
                replicas: reported.map_or(0, |reported| reported.replicas),
                leads: reported.map_or(0, |reported| reported.leads as usize),
                disk_bytes: reported.map_or(0, |reported| reported.disk_bytes),
                disk_free_bytes: reported.map_or(0, |reported| reported.disk_free_bytes),
                disk_full_in: ShownForecast(reported.and_then(|it| status.disk_full_in.get(&it.node_id)).copied()),
            }
        };

        let topic = |(name, topic): (&String, &quorate_client::TopicView)| TopicRow {
            name: name.clone(),
            topic_id: topic.id.get(),
            partitions: PartitionRow::all_of(name, topic, status),
        };
        StatusRow {
            cluster: view.cluster.clone(),
            version: view.version,
            metadata_leader_node_id: status.metadata_leader.map(|node| node.get()),
            nodes: view.nodes.iter().map(node).collect(),
            topics: view.topics.iter().map(topic).collect(),
        }
    }

    fn text(&self) -> Vec<String> {
        let leader = self.metadata_leader_node_id;
        let role = |node: &NodeRow| match (node.metadata_voter, leader == Some(node.node_id)) {
            (_, true) => "leader",
            (true, false) => "voter",
            (false, false) => "–",
        };
        let nodes = self.nodes.iter().map(|node| {
            vec![
                node.node_id.to_string(),
                node.address.clone(),
                if node.draining { format!("{}, draining", node.state) } else { node.state.to_owned() },
                role(node).to_owned(),
                node.replicas.to_string(),
                node.leads.to_string(),
                disk(node.disk_free_bytes, node.disk_bytes),
                node.disk_full_in.to_string(),
            ]
        });
        let mut text = vec![format!("cluster {}, map version {}", self.cluster, self.version), String::new()];
        text.extend(split_lines(&table(
            &["node", "address", "state", "metadata", "replicas", "leads", "disk free", "disk full"],
            nodes,
        )));
        if self.topics.is_empty() {
            return text;
        }
        let rows = self.topics.iter().flat_map(|topic| topic.partitions.iter().map(PartitionRow::cells));
        text.push(String::new());
        text.extend(split_lines(&table(&PartitionRow::HEADER, rows)));
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_client::{Leadership, NodeId, NodeView, TopicId, TopicView};
    use std::collections::BTreeMap;

    /// A view of two nodes, in which node 1 leads the metadata group and `leader` leads the only partition.
    fn view(leader: Option<u64>) -> ClusterView {
        let node =
            |id| (NodeId::new(id), NodeView { address: format!("n{id}:1"), reachable: true, metadata_voter: true });
        let leadership = Leadership { term: 1, node: leader.map(NodeId::new) };
        let partitions = vec![PartitionView { replicas: vec![NodeId::new(1), NodeId::new(2)], leadership }];
        let topic = TopicView { id: TopicId::new(1), partitions, max_message_bytes: 1 };
        ClusterView {
            nodes: BTreeMap::from([node(1), node(2)]),
            topics: BTreeMap::from([("tea".to_owned(), topic)]),
            metadata_leader: Some(NodeId::new(1)),
            ..ClusterView::default()
        }
    }

    fn health(second: HealthStatus) -> [NodeHealth; 2] {
        let node = |node_id, status| NodeHealth { node_id, address: format!("n{node_id}:1"), status };
        [node(1, HealthStatus::Ready), node(2, second)]
    }

    #[test]
    fn a_cluster_is_healthy_when_all_nodes_are_ready_and_all_partitions_have_leaders() {
        let row = HealthRow::of(&view(Some(2)), &health(HealthStatus::Ready), &[]);
        assert!(row.healthy, "{:?}", row.problems);
        assert_eq!(row.text(), ["healthy: 2 of 2 nodes ready"]);
    }

    #[test]
    fn a_cluster_is_unhealthy_until_all_voters_have_registered() {
        let replicas = [1, 2, 3].map(NodeId::new).to_vec();
        let leader = Some(NodeId::new(1));
        let lagging = vec![NodeId::new(3)];
        let metadata = PartitionCondition { replicas, leader, lagging, ..PartitionCondition::default() };

        let row = HealthRow::of(&view(Some(2)), &health(HealthStatus::Ready), &[metadata]);
        assert_eq!(row.text(), ["unhealthy: 2 of 2 nodes ready", "  node 3 is a voter, but hasn't registered yet"]);
    }

    #[test]
    fn a_partition_without_a_leader_is_reported() {
        let row = HealthRow::of(&view(None), &health(HealthStatus::Ready), &[]);
        assert_eq!(row.problems, ["topic tea: no leader of partition 0"]);
        // The map still names the last leader.
        let condition = PartitionCondition { topic: Some("tea".to_owned()), ..PartitionCondition::default() };
        let row = HealthRow::of(&view(Some(2)), &health(HealthStatus::Ready), &[condition]);
        assert_eq!(row.problems, ["topic tea: no leader of partition 0"]);
    }

    #[test]
    fn a_partition_whose_leader_is_not_ready_counts_as_leaderless() {
        let row = HealthRow::of(&view(Some(2)), &health(HealthStatus::NotReady), &[]);
        assert_eq!(row.problems, ["node 2 at n2:1 is running, but not ready", "topic tea: no leader of partition 0"]);
        assert!(row.into_failure().to_string().starts_with("unhealthy: node 2"));
    }

    #[test]
    fn a_ready_node_with_an_incomplete_replica_is_reported_as_a_health_problem() {
        let lagging = vec![NodeId::new(2)];
        let condition = PartitionCondition { lagging, ..PartitionCondition::default() };
        let row = HealthRow::of(&view(Some(2)), &health(HealthStatus::Ready), &[condition]);
        assert_eq!(row.problems, ["node 2 has 1 incomplete replica: behind, damaged, or on a nearly full disk"]);
    }
}
