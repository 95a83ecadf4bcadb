//! `ClusterService`: the cluster map with the leaders known to this node, and leadership transfers.

mod watch;

use quorate_model::{Executed, MetaCommand, NodeId, Reason, Replica, ReplicaCommand, ReplicaId, TopicName};
use quorate_proto::{internal, v1};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Leader;
use crate::routing::router::Routing;
use crate::routing::topology::{placement, without_topics};
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Returns the nodes, and the leaders of the topics that the caller may see.
    get_cluster(GetClusterRequest) -> GetClusterResponse = handle_get_cluster;
    /// Moves the leadership of a partition.
    transfer_leader(TransferLeaderRequest) -> TransferLeaderResponse = handle_transfer_leader;
}

impl Session {
    async fn handle_transfer_leader(
        &self,
        request: v1::TransferLeaderRequest,
        deadline: Deadline,
    ) -> Result<v1::TransferLeaderResponse, ApiError> {
        let v1::TransferLeaderRequest { topic, partition, target_node_id } = request;
        TopicName::parse_existing(&topic)?;
        let topic = self.cluster.topic(&topic).await?.id;
        let partition = self.cluster.partition(topic, partition).await?;
        let target = target(&partition, target_node_id)?;

        let to = target.map_or_else(|| "another replica".to_owned(), |replica| format!("node {}", replica.node));
        let detail = format!("partition {} to {to}", partition.id.index);
        self.audit_frequent("replicas.transfer_leader", partition.topic.as_str(), detail).await;

        let ask = |leader: Leader| async {
            match leader {
                Leader::Local(group) => {
                    let moved = group.transfer_leader(target.map(|replica| replica.id)).await;
                    moved.map_err(|error| ApiError::from_transfer(&error, &partition.label()))
                }
                Leader::Remote(leader, mut client) => {
                    let request = internal::TransferLeaderRequest {
                        group_id: partition.group.get(),
                        target_replica_id: target.map_or(0, |replica| replica.id.get()),
                    };
                    let moved = client.transfer_leader(request).await;
                    let moved = moved.map_err(|status| ApiError::lost(leader.node, &status))?.into_inner();
                    Ok(ReplicaId::new(moved.leader_replica_id))
                }
            }
        };
        let leader = self.cluster.ask_leader(&partition, Routing::Forward, deadline, Executed::Maybe, ask).await?;
        let node = partition.replicas.iter().find(|replica| replica.id == leader).map(|it| it.node);

        // A target that the caller has named becomes the preferred leader. Otherwise the preference stays, and the
        // leadership later returns to the preferred replica.
        if let Some(node) = node.filter(|_| target.is_some()) {
            let prefer = ReplicaCommand::Prefer { group: partition.group, node };
            self.change(&MetaCommand::Replicas(prefer), deadline).await?;
        }
        Ok(v1::TransferLeaderResponse { leader_node_id: node.map_or(0, NodeId::get) })
    }

    async fn handle_get_cluster(
        &self,
        _: v1::GetClusterRequest,
        deadline: Deadline,
    ) -> Result<v1::GetClusterResponse, ApiError> {
        let map = self.cluster.fresh_map(deadline).await;
        let visible = map.topics.values().filter(|topic| self.caller.sees(&map, topic));
        let topics = visible.map(|topic| placement(&self.cluster, topic)).collect();
        Ok(v1::GetClusterResponse { cluster: Some(v1::ClusterMap { topics, ..without_topics(&self.cluster, &map) }) })
    }
}

/// The replica on the requested node; `None` if the request names no node.
fn target(partition: &Partition, node: u64) -> Result<Option<Replica>, ApiError> {
    if node == 0 {
        return Ok(None);
    }
    let found = partition.replicas.iter().find(|replica| replica.node == NodeId::new(node)).copied();
    found.map(Some).ok_or_else(|| {
        ApiError::new(Reason::NodeNotFound, format!("node {node} holds no replica of {}", partition.label()))
            .with("field", &"target_node_id")
            .with("value", &node)
    })
}
