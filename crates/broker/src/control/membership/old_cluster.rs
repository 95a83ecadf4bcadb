//! Starts a cluster whose feature level is below [`OLDEST_LEVEL`] (docs/design/versions.md).
//!
//! Before such a node writes anything, it [checks](check) that the older version no longer runs. The leader of the
//! metadata group then [raises](raise) the level, which opens the nodes' gates.

use std::sync::Arc;

use futures::future::join_all;
use quorate_consensus::Env;
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{ClusterMap, NodeId, NodeInfo};
use quorate_proto::internal::GetNodeStatusRequest;
use tokio::time::timeout;
use tracing::info;

use super::registration::{self, Registrant};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, REQUEST_TIME_MAX};
use crate::platform::settings::Settings;
use crate::routing::cluster::Cluster;
use crate::routing::map::{self, MapView};
use crate::routing::peers::{Peers, Traffic};

/// Why a node doesn't start on the data of an older version.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum OldClusterError {
    /// Other nodes run a version that doesn't raise the cluster's level.
    #[error(
        "nodes {nodes} run an older version, and the cluster has feature level {level}. A rolling upgrade to this \
         version needs level {OLDEST_LEVEL}: upgrade all nodes to 0.5.0 first, and finish that upgrade. Or stop all \
         nodes, and start them with this version. This node has changed no data, so its previous version can start again"
    )]
    OlderNodes {
        /// Their ids, separated by commas.
        nodes: String,
        /// The cluster's feature level.
        level: u32,
    },
    /// Starting would end a hold that the operator has asked for.
    #[error(
        "cluster.hold_upgrade can't hold the cluster at feature level {level}, because this version needs level \
         {OLDEST_LEVEL}. Remove the setting, after which there is no way back; or run 0.5.0 on all nodes, and finish \
         that upgrade with `quorate cluster finish-upgrade`. This node has changed no data, so its previous version \
         can start again"
    )]
    Held {
        /// The cluster's feature level.
        level: u32,
    },
}

/// The feature levels that a running node of the cluster reports.
struct Answer {
    node: NodeId,
    /// The feature level of its version; 0 if that version is too old to say.
    version_level: u32,
    /// The feature level in its cluster map.
    cluster_level: u32,
}

/// Checks that a node may start with its `saved` cluster map. It asks the other nodes only if that map is old.
pub(crate) async fn check(
    env: &Arc<dyn Env>,
    config: &Settings,
    this: NodeId,
    saved: ClusterMap,
) -> Result<(), OldClusterError> {
    if !saved.needs_raise() {
        return Ok(());
    }

    let peers = Peers::new(Arc::clone(env), MapView::new(saved.clone(), &[]), &config.cluster.voters);
    peers.learn(&saved, this);
    let others = saved.nodes.iter().filter(|(node, _)| **node != this);
    let answers = join_all(others.map(|(node, info)| timeout(PEER_CALL_TIMEOUT, ask(&peers, *node, info)))).await;
    let answers = Vec::from_iter(answers.into_iter().flatten().flatten());
    decide(saved.level, config.cluster.hold_upgrade, &answers)
}

/// Asks a node for its feature levels. Returns `None` if it is down, or if a node of another cluster has its address.
async fn ask(peers: &Peers, node: NodeId, known: &NodeInfo) -> Option<Answer> {
    let map = map::ask(node, peers).await.ok()??;
    if map.nodes.get(&node)?.store_id != known.store_id {
        return None;
    }

    let status = peers.client(node, Traffic::Control)?.get_node_status(GetNodeStatusRequest::default()).await.ok()?;
    Some(Answer { node, version_level: status.into_inner().feature_level, cluster_level: map.level })
}

fn decide(saved_level: u32, holds_upgrade: bool, answers: &[Answer]) -> Result<(), OldClusterError> {
    // The saved map is stale if the level has risen while this node was down.
    let level = answers.iter().map(|answer| answer.cluster_level).fold(saved_level, u32::max);
    if level >= OLDEST_LEVEL {
        return Ok(());
    }

    // Even a node of 0.5.0 is an obstacle: as the metadata's leader, it would never raise the level.
    let older = answers.iter().filter(|answer| answer.version_level <= OLDEST_LEVEL);
    let nodes = Vec::from_iter(older.map(|answer| answer.node.to_string())).join(",");
    if !nodes.is_empty() {
        return Err(OldClusterError::OlderNodes { nodes, level });
    }
    if holds_upgrade { Err(OldClusterError::Held { level }) } else { Ok(()) }
}

/// Registers [`OLDEST_LEVEL`] on behalf of the nodes that are down, because one that is gone for good would otherwise
/// lock the data away. Running nodes register their own level.
///
/// Only the leader of the metadata group may call this. Peers of a lower level are refused, so the leader's election
/// proves that a majority can read what the cluster writes after the raise.
pub(crate) async fn raise(cluster: &Cluster) -> Result<(), ApiError> {
    loop {
        let newest = cluster.newest_map(Deadline::after(REQUEST_TIME_MAX)).await;
        let map = newest.ok_or_else(|| cluster.no_metadata_leader())?;
        let mut absent = map.nodes.iter().filter(|(node, info)| info.level < OLDEST_LEVEL && !cluster.is_up(**node));
        let Some((&id, info)) = absent.next() else { return Ok(()) };

        info!(node = %id, "raising the feature level of a node that is down; it can return only with a newer version");
        registration::propose(cluster, Registrant { id, info: NodeInfo { level: OLDEST_LEVEL, ..info.clone() } })
            .await?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn answer(node: u64, version_level: u32, cluster_level: u32) -> Answer {
        Answer { node: NodeId::new(node), version_level, cluster_level }
    }

    #[test]
    fn a_node_starts_unless_an_older_version_runs() {
        assert_eq!(decide(4, false, &[]), Ok(()));
        assert_eq!(decide(4, false, &[answer(2, 7, 4), answer(3, 7, 4)]), Ok(()));

        let answers = [answer(2, 0, 4), answer(3, 7, 4), answer(4, 6, 4)];
        for holds_upgrade in [false, true] {
            let refusal = OldClusterError::OlderNodes { nodes: "2,4".into(), level: 4 };
            assert_eq!(decide(4, holds_upgrade, &answers), Err(refusal));
        }
    }

    #[test]
    fn a_hold_is_judged_by_the_newest_map() {
        assert_eq!(decide(4, true, &[]), Err(OldClusterError::Held { level: 4 }));
        assert_eq!(decide(4, true, &[answer(2, 7, 5)]), Err(OldClusterError::Held { level: 5 }));
        assert_eq!(decide(4, true, &[answer(2, 5, 5), answer(3, 6, 6)]), Ok(()));
    }
}
