//! Cluster status, replica moves, and the draining and removal of nodes.

pub(crate) mod replicas;

use std::collections::BTreeMap;
use std::time::SystemTime;

use quorate_proto::v1 as pb;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_types::NodeId;
use quorate_types::forecast::Forecast;

use self::replicas::DivergedCopy;
use crate::call::call;
use crate::cluster::Cluster;
use crate::diagnosis::forecast;
use crate::error::ClientError;
use crate::wire::system_time;

/// The current status of a cluster; from [`Cluster::status`]. Its maps of partitions are keyed by topic and number,
/// and the metadata group has no topic.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ClusterStatus {
    /// The cluster's name.
    pub cluster: String,
    /// The version of the cluster map on which this status is based.
    pub version: u64,
    /// The node that leads the metadata group; `None`: none is known.
    pub metadata_leader: Option<NodeId>,
    /// Every node, by id.
    pub nodes: Vec<NodeStatus>,
    /// The number of partitions of all topics.
    pub partitions: u32,
    /// Partitions that are leaderless, under-replicated or being moved. Empty if all are healthy.
    pub conditions: Vec<PartitionCondition>,
    /// The nodes that don't lead, because their disk hangs or is far slower than those of most nodes.
    pub slow_disks: Vec<NodeId>,
    /// For each partition whose replicas differ, the nodes whose replica differs from the others.
    pub differing: BTreeMap<(Option<String>, u32), Vec<NodeId>>,
    /// For each partition with a move whose new replica is far behind, the percentage that was copied.
    pub percent_copied: BTreeMap<(Option<String>, u32), u32>,
    /// The old data of differing replicas that the nodes have kept. Nodes that don't answer are left out.
    pub diverged_copies: Vec<DivergedCopy>,
    /// The forecast of when each node's disk will be full, for the nodes that have a forecast.
    pub disk_full_in: BTreeMap<NodeId, Forecast>,
    /// By node, why clients would refuse its certificate, or why its new certificate isn't in use.
    pub certificate_problems: BTreeMap<NodeId, String>,
    /// The feature level that the cluster uses.
    pub feature_level: u32,
    /// Whether the cluster stays at that level until [`Cluster::finish_upgrade`] is called.
    pub upgrade_held: bool,
}

/// The status of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeStatus {
    /// The node's id.
    pub node_id: NodeId,
    /// Where clients reach it, `host:port`.
    pub address: String,
    /// The node's failure domain, such as a rack or an availability zone; empty: not set.
    pub zone: String,
    /// Whether the node responded within a second. If not, its disk figures are unknown.
    pub answers: bool,
    /// Whether the node's replicas are being moved to other nodes.
    pub draining: bool,
    /// The node that takes over this node's replicas while this node is drained.
    pub successor: Option<NodeId>,
    /// The number of replicas that the node holds, or is about to get.
    pub replicas: u32,
    /// The number of partitions that the node leads.
    pub leads: u32,
    /// The size of the file system that holds the node's data.
    pub disk_bytes: u64,
    /// Free space on that file system.
    pub disk_free_bytes: u64,
    /// When the node's process started, by the node's clock; `None` if the node didn't respond.
    pub start_time: Option<SystemTime>,
    /// The highest feature level that the node supports. If it didn't respond, this is the level that it has last
    /// registered.
    pub feature_level: u32,
}

/// The state of a partition that is unhealthy or being moved.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionCondition {
    /// The partition's topic; `None` for the metadata group.
    pub topic: Option<String>,
    /// The partition's number.
    pub partition: u32,
    /// The nodes that hold the partition's replicas. The first is the preferred leader.
    pub replicas: Vec<NodeId>,
    /// The leader. `None`: there is none, and publishing is blocked.
    pub leader: Option<NodeId>,
    /// Nodes of replicas that are down, damaged, or lack part of the log.
    pub lagging: Vec<NodeId>,
    /// The move of one of the partition's replicas, if one is in progress.
    pub moving: Option<ReplicaMove>,
}

/// A replica move in progress.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ReplicaMove {
    /// The destination node; `None` if a replica is only removed.
    pub to: Option<NodeId>,
    /// The source node; `None` if a replica is only added.
    pub from: Option<NodeId>,
    /// Log entries that the new replica lacks, if it is far behind.
    pub entries_behind: u64,
    /// Whether the move is being rolled back.
    pub turned_back: bool,
}

/// A step of a plan; from [`Cluster::plan`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PlannedMove {
    /// The partition's topic; `None` for the metadata group.
    pub topic: Option<String>,
    /// The partition.
    pub partition: u32,
    /// The node that loses its replica.
    pub from: Option<NodeId>,
    /// The node that gets a replica.
    pub to: Option<NodeId>,
    /// Whether only the leadership moves, to the existing replica on `to`.
    pub leadership_only: bool,
}

impl Cluster {
    /// Returns the status of every node, and the partitions that are unhealthy or being moved.
    ///
    /// # Errors
    /// If the cluster can't be reached. Individual nodes that don't respond are reported in the result.
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        let response = call(self.client().router(), "GetStatus", |channel| {
            Box::pin(async move {
                let client = ClusterServiceClient::new(channel);
                client.max_decoding_message_size(crate::ANSWER_BYTES_MAX).get_status(pb::GetStatusRequest {}).await
            })
        });
        response.await.into_result().map(ClusterStatus::from)
    }

    /// Starts moving a replica between nodes. Without `from` it adds a replica; without `to` it removes one. The topic
    /// `None` is the metadata group. [`Cluster::status`] shows the progress.
    ///
    /// # Errors
    /// `MOVE_UNDER_WAY`, `MOVE_REFUSED`, `TOO_MANY_MOVES`, `NODE_DRAINING`, `NODE_NOT_FOUND`.
    pub async fn move_replica(
        &self,
        topic: Option<&str>,
        partition: u32,
        from: Option<NodeId>,
        to: Option<NodeId>,
    ) -> Result<(), ClientError> {
        let from_node_id = number(from);
        let to_node_id = number(to);
        let topic = topic.unwrap_or_default().to_owned();
        self.request_move(pb::MoveReplicaRequest { topic, partition, from_node_id, to_node_id, turn_back: false }).await
    }

    /// Undoes the move of a partition's replica that is under way.
    ///
    /// # Errors
    /// `MOVE_REFUSED` if there is none.
    pub async fn turn_back(&self, topic: Option<&str>, partition: u32) -> Result<(), ClientError> {
        let topic = topic.unwrap_or_default().to_owned();
        let turn_back = true;
        self.request_move(pb::MoveReplicaRequest { topic, partition, turn_back, ..Default::default() }).await
    }

    async fn request_move(&self, request: pb::MoveReplicaRequest) -> Result<(), ClientError> {
        let response = call(self.client().router(), "MoveReplica", |channel| {
            let request = request.clone();
            Box::pin(async move { ClusterServiceClient::new(channel).move_replica(request).await })
        });
        response.await.into_result().map(|_| ())
    }

    /// Plans the steps that would balance the cluster, for [`Cluster::move_replica`] and [`Cluster::transfer_leader`].
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn plan(&self) -> Result<Vec<PlannedMove>, ClientError> {
        let response = call(self.client().router(), "PlanMoves", |channel| {
            Box::pin(async move {
                let client = ClusterServiceClient::new(channel);
                client.max_decoding_message_size(crate::ANSWER_BYTES_MAX).plan_moves(pb::PlanMovesRequest {}).await
            })
        });
        Ok(response.await.into_result()?.moves.into_iter().map(PlannedMove::from).collect())
    }

    /// Moves all replicas off a node, to `successor` where possible. Idempotent.
    ///
    /// # Errors
    /// `TOO_FEW_NODES`: a topic couldn't have its replicas without the node. `NODE_NOT_FOUND`.
    pub async fn drain(&self, node: NodeId, successor: Option<NodeId>) -> Result<(), ClientError> {
        let node_id = node.get();
        let successor_node_id = number(successor);
        self.request_drain(pb::DrainNodeRequest { node_id, successor_node_id, cancel: false }).await
    }

    /// Ends the draining of a node, so that it can hold replicas again.
    ///
    /// # Errors
    /// `NODE_NOT_FOUND`.
    pub async fn cancel_drain(&self, node: NodeId) -> Result<(), ClientError> {
        self.request_drain(pb::DrainNodeRequest { node_id: node.get(), successor_node_id: 0, cancel: true }).await
    }

    async fn request_drain(&self, request: pb::DrainNodeRequest) -> Result<(), ClientError> {
        let response = call(self.client().router(), "DrainNode", |channel| {
            Box::pin(async move { ClusterServiceClient::new(channel).drain_node(request).await })
        });
        response.await.into_result().map(|_| ())
    }

    /// Permanently removes a node without replicas from the cluster.
    ///
    /// # Errors
    /// `NODE_IN_USE` while the node holds a replica; `NODE_NOT_FOUND`.
    pub async fn remove_node(&self, node: NodeId) -> Result<(), ClientError> {
        let request = pb::RemoveNodeRequest { node_id: node.get() };
        let response = call(self.client().router(), "RemoveNode", |channel| {
            Box::pin(async move { ClusterServiceClient::new(channel).remove_node(request).await })
        });
        response.await.into_result().map(|_| ())
    }
}

fn number(node: Option<NodeId>) -> u64 {
    node.map_or(0, NodeId::get)
}

fn node(number: u64) -> Option<NodeId> {
    (number != 0).then(|| NodeId::new(number))
}

fn nodes(numbers: Vec<u64>) -> Vec<NodeId> {
    numbers.into_iter().map(NodeId::new).collect()
}

fn topic(name: String) -> Option<String> {
    Some(name).filter(|name| !name.is_empty())
}

impl From<pb::GetStatusResponse> for ClusterStatus {
    fn from(wire: pb::GetStatusResponse) -> Self {
        let mut status = Self {
            cluster: wire.cluster,
            version: wire.version,
            metadata_leader: node(wire.metadata_leader_node_id),
            partitions: wire.partitions,
            feature_level: wire.feature_level,
            upgrade_held: wire.upgrade_held,
            ..Self::default()
        };

        for node in wire.nodes {
            let node_id = NodeId::new(node.node_id);
            status.slow_disks.extend(node.disk_is_slow.then_some(node_id));
            status.disk_full_in.extend(node.disk_full_in.map(|time| (node_id, forecast(time))));
            if !node.certificate_problem.is_empty() {
                status.certificate_problems.insert(node_id, node.certificate_problem.clone());
            }
            for copy in &node.diverged_copies {
                let time = system_time(copy.time_ms);
                status.diverged_copies.push(DivergedCopy { node_id, name: copy.name.clone(), time });
            }
            status.nodes.push(node.into());
        }

        for condition in wire.conditions {
            let key = || (topic(condition.topic.clone()), condition.partition);
            status.percent_copied.extend(condition.r#move.and_then(|moving| Some((key(), moving.percent_copied?))));
            if !condition.differing_node_ids.is_empty() {
                status.differing.insert(key(), nodes(condition.differing_node_ids.clone()));
            }
            status.conditions.push(condition.into());
        }
        status
    }
}

impl From<pb::NodeStatus> for NodeStatus {
    fn from(status: pb::NodeStatus) -> Self {
        Self {
            node_id: NodeId::new(status.node_id),
            address: status.address,
            zone: status.zone,
            answers: status.answers,
            draining: status.draining,
            successor: node(status.successor_node_id),
            replicas: status.replicas,
            leads: status.leads,
            disk_bytes: status.disk_bytes,
            disk_free_bytes: status.disk_free_bytes,
            start_time: (status.started_ms > 0).then(|| system_time(status.started_ms)),
            feature_level: status.feature_level,
        }
    }
}

impl From<pb::PartitionCondition> for PartitionCondition {
    fn from(condition: pb::PartitionCondition) -> Self {
        Self {
            topic: topic(condition.topic),
            partition: condition.partition,
            replicas: nodes(condition.replica_node_ids),
            leader: node(condition.leader_node_id),
            lagging: nodes(condition.lagging_node_ids),
            moving: condition.r#move.map(|moving| ReplicaMove {
                to: node(moving.to_node_id),
                from: node(moving.from_node_id),
                entries_behind: moving.entries_behind,
                turned_back: moving.turned_back,
            }),
        }
    }
}

impl From<pb::PlannedMove> for PlannedMove {
    fn from(planned: pb::PlannedMove) -> Self {
        Self {
            topic: topic(planned.topic),
            partition: planned.partition,
            from: node(planned.from_node_id),
            to: node(planned.to_node_id),
            leadership_only: planned.leadership_only,
        }
    }
}
