//! Builds the cluster's status from the cluster map, and from what each node reports about itself.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_model::{ClusterMap, GroupId, NodeId, NodeInfo, PartitionState, Replica, ReplicaId};
use quorate_proto::internal::{GetNodeStatusResponse, LaggingGroup};
use quorate_proto::v1;

use super::name;
use crate::platform::deadline::Deadline;
use crate::routing::cluster::Cluster;
use crate::routing::status::status_of;
use crate::session::Session;

/// The answer of each node in the cluster map, or `None` for a node that didn't answer.
type NodeAnswers = BTreeMap<NodeId, Option<GetNodeStatusResponse>>;

impl Session {
    /// Asks every node for its status, and reports the nodes and the Raft groups that aren't healthy.
    pub(crate) async fn cluster_status(&self, deadline: Deadline) -> v1::GetStatusResponse {
        let cluster = &self.cluster;
        let map = cluster.fresh_map(deadline).await;
        let answers =
            join_all(map.nodes.keys().map(|node| async move { (*node, status_of(cluster, *node).await) })).await;
        let answers: NodeAnswers = answers.into_iter().collect();
        let survey = Survey::new(cluster, &map, &answers);

        let metadata = metadata_placement(&map, cluster.map.metadata_replicas());
        let partitions = map.groups().filter(|state| state.group != GroupId::METADATA);
        let placed = std::iter::once(&metadata).chain(partitions).filter(|state| !state.replicas.is_empty());
        let conditions = placed.filter_map(|state| survey.condition(state)).collect();
        v1::GetStatusResponse {
            cluster: cluster.config.name.clone(),
            version: map.version,
            metadata_leader_node_id: survey.leader(&map.metadata).map_or(0, NodeId::get),
            nodes: map.nodes.iter().map(|(node, info)| survey.node_status(*node, info)).collect(),
            leader_zone: map.configured_leader_zone().unwrap_or_default().to_owned(),
            kafka_reads_in_zone: map.kafka_reads_in_zone(),
            feature_level: map.level,
            // A node whose map is older than this one may not know yet that the upgrade is finished.
            upgrade_held: answers.values().flatten().any(|it| it.holds_upgrade && it.feature_level > map.level),
            partitions: u32::try_from(map.groups().count().saturating_sub(1)).unwrap_or(u32::MAX),
            conditions,
        }
    }
}

/// The replicas of the metadata group. A map lists them only once all initial voters have registered. Until then the
/// `initial_voters` stand in, so that a voter that hasn't registered is reported as an incomplete replica.
fn metadata_placement(map: &ClusterMap, initial_voters: Vec<Replica>) -> PartitionState {
    if map.metadata.replicas.is_empty() {
        PartitionState { group: GroupId::METADATA, replicas: initial_voters, moving: None, moves: 0 }
    } else {
        map.metadata.clone()
    }
}

/// A cluster map together with the answers of its nodes.
struct Survey<'a> {
    cluster: &'a Cluster,
    map: &'a ClusterMap,
    answers: &'a NodeAnswers,
    /// The followers that their leaders report as behind, by the id of the Raft group.
    lagging: BTreeMap<u64, &'a LaggingGroup>,
}

impl<'a> Survey<'a> {
    fn new(cluster: &'a Cluster, map: &'a ClusterMap, answers: &'a NodeAnswers) -> Self {
        let lagging = answers.values().flatten().flat_map(|answer| &answer.lagging);
        Self { cluster, map, answers, lagging: lagging.map(|group| (group.group_id, group)).collect() }
    }

    fn answer(&self, node: NodeId) -> Option<&'a GetNodeStatusResponse> {
        self.answers.get(&node)?.as_ref()
    }

    fn is_down(&self, node: NodeId) -> bool {
        self.answer(node).is_none()
    }

    /// The node that leads a Raft group. A known leader counts only while it and a majority of the replicas are up.
    fn leader(&self, state: &PartitionState) -> Option<NodeId> {
        let up = state.replicas.iter().filter(|replica| !self.is_down(replica.node)).count();
        let known = self.cluster.router.leader(state.group).map(|leader| leader.node);
        known.filter(|node| up > state.replicas.len() / 2 && !self.is_down(*node))
    }

    fn node_status(&self, node: NodeId, info: &NodeInfo) -> v1::NodeStatus {
        let map = self.map;
        let answer = self.answer(node);
        let partitions = map.groups().filter(|state| state.group != GroupId::METADATA);
        let leads = partitions.filter(|state| self.leader(state) == Some(node)).count();

        v1::NodeStatus {
            node_id: node.get(),
            address: info.client_address.clone(),
            zone: info.zone.clone(),
            answers: answer.is_some(),
            draining: map.draining.contains_key(&node),
            successor_node_id: map.draining.get(&node).copied().flatten().map_or(0, NodeId::get),
            replicas: u32::try_from(map.replicas_on(node).count()).unwrap_or(u32::MAX),
            leads: u32::try_from(leads).unwrap_or(u32::MAX),
            disk_bytes: answer.map_or(0, |answer| answer.disk_bytes),
            disk_free_bytes: answer.map_or(0, |answer| answer.disk_free_bytes),
            started_ms: answer.map_or(0, |answer| answer.started_ms),
            disk_full_in: answer.and_then(|answer| answer.disk_full_in),
            certificate_expires_ms: answer.map_or(0, |answer| answer.certificate_expires_ms),
            certificate_problem: answer.map(|answer| answer.certificate_problem.clone()).unwrap_or_default(),
            version: answer.map(|answer| answer.version.clone()).unwrap_or_default(),
            feature_level: answer.map_or(0, |answer| answer.feature_level).max(info.level),
            task_failures: answer.map(|answer| answer.task_failures.clone()).unwrap_or_default(),
            disk_is_slow: answer.is_some_and(|answer| answer.disk_is_slow),
            diverged_copies: answer.map(|answer| answer.diverged_copies.clone()).unwrap_or_default(),
        }
    }

    /// Describes a Raft group that has no leader, has an incomplete replica, or is being moved. Returns `None` for a
    /// healthy group.
    fn condition(&self, state: &PartitionState) -> Option<v1::PartitionCondition> {
        let group_id = state.group.get();
        let led_by = self.leader(state);
        // A node that has lost its quorum may still report as the leader, and no longer knows who is behind.
        let behind = self.lagging.get(&group_id).filter(|_| led_by.is_some());
        let behind = behind.map_or(&[][..], |group| &group.replicas[..]);
        let behind: BTreeMap<ReplicaId, _> = behind.iter().map(|it| (ReplicaId::new(it.replica_id), it)).collect();

        let is_unsound = |node: NodeId| self.answer(node).is_some_and(|it| it.unsound_group_ids.contains(&group_id));
        let differs = |node: &NodeId| self.answer(*node).is_some_and(|it| it.differing_group_ids.contains(&group_id));
        let lags = |replica: &&Replica| {
            // A nearly full disk takes no more messages, but still takes changes of the metadata.
            let is_full = state.group != GroupId::METADATA && self.cluster.router.groups().has_low_disk(replica.node);
            let is_faulty = is_unsound(replica.node) || differs(&replica.node);
            self.is_down(replica.node) || is_faulty || is_full || behind.contains_key(&replica.id)
        };
        let lagging_node_ids: Vec<u64> = state.replicas.iter().filter(lags).map(|replica| replica.node.get()).collect();
        if led_by.is_some() && lagging_node_ids.is_empty() && state.moving.is_none() {
            return None;
        }

        let (topic, partition) = name(self.map, state.group);
        let joining = state.moving.and_then(|moving| behind.get(&moving.joining?.id));
        Some(v1::PartitionCondition {
            topic,
            partition,
            replica_node_ids: state.replicas.iter().map(|replica| replica.node.get()).collect(),
            leader_node_id: led_by.map_or(0, NodeId::get),
            lagging_node_ids,
            differing_node_ids: state.replicas.iter().map(|it| it.node).filter(differs).map(NodeId::get).collect(),
            r#move: state.moving.map(|moving| v1::ReplicaMove {
                to_node_id: moving.joining.map_or(0, |joining| joining.node.get()),
                from_node_id: moving.leaving.map_or(0, |leaving| leaving.node.get()),
                entries_behind: joining.map_or(0, |it| it.entries_behind),
                percent_copied: joining.map(|it| it.percent_copied),
                turned_back: moving.turned_back,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_initial_voters_are_the_metadata_replicas_until_the_map_lists_them() {
        let replica = |node: NodeId| Replica { id: ReplicaId::of_metadata_voter(node), node };
        let initial_voters = [1, 2, 3].map(NodeId::new).map(replica);
        let mut map = ClusterMap::default();
        assert_eq!(metadata_placement(&map, initial_voters.to_vec()).replicas, initial_voters);

        map.metadata.replicas = vec![replica(NodeId::new(4))];
        assert_eq!(metadata_placement(&map, initial_voters.to_vec()), map.metadata);
    }
}
