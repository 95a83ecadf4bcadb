//! Operator requests that inspect and change nodes and replica placement.

mod status;

use quorate_model::limits::ZONE_BYTES_MAX;
use quorate_model::meta::Sizes;
use quorate_model::meta::hints::HintCommand;
use quorate_model::meta::zones::ZonesChange;
use quorate_model::{
    AccessRejected, BalanceTolerance, ClusterMap, GroupId, MetaCommand, MetaRejected, NodeCommand, NodeId,
    ReplicaCommand, TopicName, UnreachableNodes,
};
use quorate_proto::v1;

use crate::control::membership::authority;
use crate::control::placement::replica_repair;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::status::update_sizes;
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
            let known = join.filter(|node| self.cluster.map.current().nodes.contains_key(node));
            if let Some(node) = known.filter(|node| authority::would_expose_key(&self.cluster, group, *node)) {
                return Err(MetaRejected::from(AccessRejected::AuthorityNotKnown { nodes: vec![node] }).into());
            }
            MetaCommand::Hint(HintCommand::PinnedMove { group, join, leave })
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
                // With a configured zone for leaders, the leadership would soon return there, so the step isn't shown.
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

    async fn handle_get_status(
        &self,
        _: v1::GetStatusRequest,
        deadline: Deadline,
    ) -> Result<v1::GetStatusResponse, ApiError> {
        Ok(self.cluster_status(deadline).await)
    }
}

/// Topic and partition of a group; no topic for the metadata group.
pub(crate) fn name(map: &ClusterMap, group: GroupId) -> (String, u32) {
    let partition = map.partition(group).map(|(partition, _)| partition);
    let topic = partition.and_then(|partition| map.topic_by_id(partition.topic));
    (topic.map_or_else(String::new, |topic| topic.name.to_string()), partition.map_or(0, |partition| partition.index))
}
