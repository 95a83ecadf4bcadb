//! Operator requests that inspect and change nodes and replica placement.

use std::collections::BTreeMap;

use futures::future::join_all;
use quorate_model::level::HINTS_LEVEL;
use quorate_model::limits::ZONE_BYTES_MAX;
use quorate_model::meta::Sizes;
use quorate_model::meta::hints::HintCommand;
use quorate_model::meta::zones::ZonesChange;
use quorate_model::{
    BalanceTolerance, ClusterMap, GroupId, MetaCommand, NodeCommand, NodeId, PartitionState, ReplicaCommand, ReplicaId,
    TopicName, UnreachableNodes,
};
use quorate_proto::{internal, v1};

use crate::control::placement::replica_repair;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::status::{status_of, update_sizes};
use crate::session::Session;
use crate::session::operations::unary_operations;

/// Maximum number of steps shown of a plan.
const PLANNED_MAX: usize = 10_000;

unary_operations! {
    /// Changes how the cluster uses its zones.
    update_zones(UpdateZonesRequest) -> UpdateZonesResponse = handle_update_zones;
    /// Reports the health of nodes and partitions.
    get_status(GetStatusRequest) -> GetStatusResponse = handle_get_status;
    /// Lists the moves that would balance the cluster.
    plan_moves(PlanMovesRequest) -> PlanMovesResponse = handle_plan_moves;
    /// Begins or cancels the move of a replica.
    move_replica(MoveReplicaRequest) -> MoveReplicaResponse = handle_move_replica;
    /// Begins or cancels moving all replicas off a node.
    drain_node(DrainNodeRequest) -> DrainNodeResponse = handle_drain_node;
    /// Removes a node that holds no replicas.
    remove_node(RemoveNodeRequest) -> RemoveNodeResponse = handle_remove_node;
}

impl Session {
    async fn handle_move_replica(
        &self,
        request: v1::MoveReplicaRequest,
        deadline: Deadline,
    ) -> Result<v1::MoveReplicaResponse, ApiError> {
        let v1::MoveReplicaRequest { topic, partition, from_node_id, to_node_id, turn_back } = request;
        let group = if topic.is_empty() {
            GroupId::METADATA
        } else {
            TopicName::parse_existing(&topic)?;
            let topic = self.cluster.topic(&topic).await?.id;
            self.cluster.partition(topic, partition).await?.group
        };
        let named = |node: u64| Some(node).filter(|node| *node != 0).map(NodeId::new);
        let join = named(to_node_id);
        let leave = named(from_node_id);
        let command = if turn_back {
            MetaCommand::Replicas(ReplicaCommand::CancelMove { group })
        } else if join.is_none() && leave.is_none() {
            return Err(ApiError::missing("to_node_id"));
        } else {
            if let (Some(node), Some(state)) = (join.filter(|_| join == leave), self.cluster.map.current().group(group))
            {
                replica_repair::check(&self.cluster, state, node).await?;
            }
            match self.cluster.map.current().writable_level() >= HINTS_LEVEL {
                true => MetaCommand::Hint(HintCommand::PinnedMove { group, join, leave }),
                false => MetaCommand::Replicas(ReplicaCommand::Move { group, join, leave }),
            }
        };
        self.change(&command, deadline).await?;
        Ok(v1::MoveReplicaResponse {})
    }

    async fn handle_drain_node(
        &self,
        request: v1::DrainNodeRequest,
        deadline: Deadline,
    ) -> Result<v1::DrainNodeResponse, ApiError> {
        let v1::DrainNodeRequest { node_id, successor_node_id, cancel } = request;
        let node = NodeId::new(node_id);
        let successor = Some(successor_node_id).filter(|node| *node != 0).map(NodeId::new);
        let command = if cancel { NodeCommand::Undrain { node } } else { NodeCommand::Drain { node, successor } };
        self.change(&MetaCommand::Node(command), deadline).await?;
        Ok(v1::DrainNodeResponse {})
    }

    async fn handle_remove_node(
        &self,
        request: v1::RemoveNodeRequest,
        deadline: Deadline,
    ) -> Result<v1::RemoveNodeResponse, ApiError> {
        let node = NodeId::new(request.node_id);
        self.change(&MetaCommand::Node(NodeCommand::Remove { node }), deadline).await?;
        Ok(v1::RemoveNodeResponse {})
    }

    /// Plans the moves that would balance the cluster to within one replica.
    async fn handle_plan_moves(
        &self,
        _: v1::PlanMovesRequest,
        deadline: Deadline,
    ) -> Result<v1::PlanMovesResponse, ApiError> {
        let map = self.cluster.known_map(deadline).await?;
        // Without a metadata quorum nothing can move, and an empty plan would suggest that the cluster is balanced.
        if self.cluster.metadata_quorum().missing().is_some() {
            return Err(self.cluster.no_metadata_leader());
        }
        let down = map.nodes.keys().copied().filter(|node| !self.cluster.is_up(*node)).collect();
        let absent = UnreachableNodes { down, ..UnreachableNodes::default() };
        let mut sizes = Sizes::default();
        update_sizes(&self.cluster, &mut sizes).await;
        let steps = map.plan_with_sizes(&absent, &sizes, BalanceTolerance::Exact, PLANNED_MAX);
        let moves = steps.into_iter().filter_map(|step| {
            let (group, join, leave, leadership_only) = match step {
                ReplicaCommand::Move { group, join, leave } => (group, join, leave, false),
                // The preferred zone would take the leadership back.
                ReplicaCommand::Prefer { .. } if map.leader_zone().is_some() => return None,
                ReplicaCommand::Prefer { group, node } => (group, Some(node), None, true),
                _ => return None,
            };
            let (topic, partition) = name(&map, group);
            let from_node_id = leave.map_or(0, NodeId::get);
            let to_node_id = join.map_or(0, NodeId::get);
            Some(v1::PlannedMove { topic, partition, from_node_id, to_node_id, leadership_only })
        });
        Ok(v1::PlanMovesResponse { moves: moves.collect() })
    }

    async fn handle_update_zones(
        &self,
        request: v1::UpdateZonesRequest,
        deadline: Deadline,
    ) -> Result<v1::UpdateZonesResponse, ApiError> {
        let v1::UpdateZonesRequest { leader_zone, kafka_reads_in_zone } = request;
        if let Some(bytes) = leader_zone.as_ref().map(String::len).filter(|bytes| *bytes > ZONE_BYTES_MAX) {
            let value = format!("{bytes} bytes");
            let expected = format!("at most {ZONE_BYTES_MAX} bytes");
            return Err(ApiError::invalid(quorate_model::Reason::InvalidArgument, "leader_zone", &value, &expected));
        }
        let command = HintCommand::Zones(ZonesChange { leader_zone, kafka_reads_in_zone });
        self.change(&MetaCommand::Hint(command), deadline).await?;
        self.cluster.wait_for_all_maps(deadline).await;
        Ok(v1::UpdateZonesResponse {})
    }

    pub(crate) async fn cluster_status(&self, deadline: Deadline) -> v1::GetStatusResponse {
        let cluster = &self.cluster;
        let map = cluster.fresh_map(deadline).await;
        let answers =
            join_all(map.nodes.keys().map(|node| async move { (*node, status_of(cluster, *node).await) })).await;
        let answers: BTreeMap<NodeId, Option<internal::GetNodeStatusResponse>> = answers.into_iter().collect();
        let lagging: BTreeMap<u64, &internal::LaggingGroup> = answers
            .values()
            .flatten()
            .flat_map(|answer| &answer.lagging)
            .map(|group| (group.group_id, group))
            .collect();

        let is_down = |node: NodeId| answers.get(&node).is_none_or(Option::is_none);
        // A leader counts while a majority of its replicas is up.
        let leader = |state: &PartitionState| {
            let up = state.replicas.iter().filter(|replica| !is_down(replica.node)).count();
            let known = cluster.router.leader(state.group).map(|leader| leader.node);
            known.filter(|node| up > state.replicas.len() / 2 && !is_down(*node))
        };
        let leads = |node: NodeId| {
            let partitions = map.groups().filter(|state| state.group != GroupId::METADATA);
            u32::try_from(partitions.filter(|state| leader(state) == Some(node)).count()).unwrap_or(u32::MAX)
        };
        let metadata_leader = map.groups().find(|state| state.group == GroupId::METADATA).and_then(leader);
        let nodes = map.nodes.iter().map(|(node, info)| {
            let answer = answers.get(node).and_then(Option::as_ref);
            v1::NodeStatus {
                node_id: node.get(),
                address: info.client_address.clone(),
                zone: info.zone.clone(),
                answers: answer.is_some(),
                draining: map.draining.contains_key(node),
                successor_node_id: map.draining.get(node).copied().flatten().map_or(0, NodeId::get),
                replicas: u32::try_from(map.replicas_on(*node).count()).unwrap_or(u32::MAX),
                leads: leads(*node),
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
        });
        let condition = |state: &PartitionState| {
            let led_by = leader(state);
            // A node that has lost its quorum may still report as the leader, and no longer knows who is behind.
            let behind = lagging
                .get(&state.group.get())
                .filter(|_| led_by.is_some())
                .map_or(&[][..], |group| &group.replicas[..]);
            let entries: BTreeMap<ReplicaId, _> = behind.iter().map(|it| (ReplicaId::new(it.replica_id), it)).collect();
            let is_unsound = |node: NodeId| {
                let answer = answers.get(&node).and_then(Option::as_ref);
                answer.is_some_and(|answer| answer.unsound_group_ids.contains(&state.group.get()))
            };
            let differs = |node: &NodeId| {
                let answer = answers.get(node).and_then(Option::as_ref);
                answer.is_some_and(|answer| answer.differing_group_ids.contains(&state.group.get()))
            };
            let lags = |replica: &&quorate_model::Replica| {
                // A nearly full disk takes no more messages, but still takes changes of the metadata.
                let is_full = state.group != GroupId::METADATA && cluster.router.groups().has_low_disk(replica.node);
                let is_faulty = is_unsound(replica.node) || differs(&replica.node);
                is_down(replica.node) || is_faulty || is_full || entries.contains_key(&replica.id)
            };
            let lagging_node_ids: Vec<u64> =
                state.replicas.iter().filter(lags).map(|replica| replica.node.get()).collect();
            if led_by.is_some() && lagging_node_ids.is_empty() && state.moving.is_none() {
                return None;
            }
            let (topic, partition) = name(&map, state.group);
            let joining = state.moving.and_then(|moving| entries.get(&moving.joining?.id));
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
        };
        v1::GetStatusResponse {
            cluster: cluster.config.name.clone(),
            version: map.version,
            metadata_leader_node_id: metadata_leader.map_or(0, NodeId::get),
            nodes: nodes.collect(),
            leader_zone: map.configured_leader_zone().unwrap_or_default().to_owned(),
            kafka_reads_in_zone: map.kafka_reads_in_zone(),
            feature_level: map.level,
            // A node whose map is older than this one may not know yet that the upgrade is finished.
            upgrade_held: answers.values().flatten().any(|it| it.holds_upgrade && it.feature_level > map.level),
            partitions: u32::try_from(map.groups().count().saturating_sub(1)).unwrap_or(u32::MAX),
            conditions: map.groups().filter(|state| !state.replicas.is_empty()).filter_map(condition).collect(),
        }
    }
}

/// Topic and partition of a group; no topic for the metadata group.
pub(crate) fn name(map: &ClusterMap, group: GroupId) -> (String, u32) {
    let partition = map.partition(group).map(|(partition, _)| partition);
    let topic = partition.and_then(|partition| map.topic_by_id(partition.topic));
    (topic.map_or_else(String::new, |topic| topic.name.to_string()), partition.map_or(0, |partition| partition.index))
}

impl Session {
    async fn handle_get_status(
        &self,
        _: v1::GetStatusRequest,
        deadline: Deadline,
    ) -> Result<v1::GetStatusResponse, ApiError> {
        Ok(self.cluster_status(deadline).await)
    }
}
