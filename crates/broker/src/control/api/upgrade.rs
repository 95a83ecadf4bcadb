//! `FinishUpgrade`: makes all nodes register the feature level of their version.

use futures::future::try_join_all;
use quorate_model::{NodeId, Reason};
use quorate_proto::v1;

use crate::control::membership::upgrade::release;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::routing::peers::Traffic;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Raises the feature level of a cluster whose upgrade is held.
    finish_upgrade(FinishUpgradeRequest) -> FinishUpgradeResponse = handle_finish_upgrade;
}

impl Session {
    async fn handle_finish_upgrade(
        &self,
        _: v1::FinishUpgradeRequest,
        deadline: Deadline,
    ) -> Result<v1::FinishUpgradeResponse, ApiError> {
        let newest = self.cluster.newest_map(deadline.for_election()).await;
        let map = newest.ok_or_else(|| self.cluster.no_metadata_leader())?;
        let nodes = self.cluster_status(deadline).await.nodes;
        let wanted = nodes.iter().map(|node| node.feature_level).max().unwrap_or_default();
        if wanted <= map.level {
            return Ok(v1::FinishUpgradeResponse { feature_level: map.level });
        }
        // A node that is down may come back with the older version.
        refuse(&nodes, |node| !node.answers, "don't answer: start them, or remove them from the cluster")?;
        refuse(&nodes, |node| node.feature_level < wanted, "run an older version: upgrade them first")?;
        let detail = format!("feature level {} to {wanted}", map.level);
        self.audit("cluster.finish_upgrade", "", detail, deadline).await?;
        let released = try_join_all(nodes.iter().map(|node| self.release_upgrade(NodeId::new(node.node_id))));
        deadline.limit(released).await.map_err(|_| ApiError::expired())??;
        self.cluster.wait_for_all_maps(deadline).await;
        let feature_level = self.cluster.fresh_map(deadline).await.level;
        if feature_level < wanted {
            let text = "a node was restarted meanwhile, and holds the upgrade again; repeat the request";
            return Err(ApiError::new(Reason::NotYetSupported, text));
        }
        Ok(v1::FinishUpgradeResponse { feature_level })
    }

    async fn release_upgrade(&self, node: NodeId) -> Result<(), ApiError> {
        if node == self.cluster.node {
            return release(&self.cluster).await.map(drop);
        }
        let unknown = || ApiError::invalid(Reason::NodeNotFound, "node_id", &node, "a node of the cluster");
        let mut client = self.cluster.peers.client(node, Traffic::Control).ok_or_else(unknown)?;
        let answer = client.release_upgrade(v1::FinishUpgradeRequest {}).await;
        answer.map(drop).map_err(|status| ApiError::from_peer(node, &status))
    }
}

/// Fails if any node keeps the upgrade from being finished. The error lists those nodes, followed by the text `why`.
fn refuse(nodes: &[v1::NodeStatus], is_obstacle: impl Fn(&v1::NodeStatus) -> bool, why: &str) -> Result<(), ApiError> {
    let ids =
        Vec::from_iter(nodes.iter().filter(|node| is_obstacle(node)).map(|node| node.node_id.to_string())).join(",");
    if ids.is_empty() {
        return Ok(());
    }
    let text = format!("the upgrade can't be finished, because nodes {ids} {why}");
    Err(ApiError::new(Reason::NotYetSupported, text).with("older_node_ids", &ids))
}
