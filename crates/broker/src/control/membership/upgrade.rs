//! Implements `cluster.hold_upgrade` (docs/design/versions.md). A node with that setting *holds* an upgrade: although
//! it runs a newer version, it registers the cluster's present feature level instead of its own. The cluster then
//! doesn't use the newer version's features until an operator finishes the upgrade.
//!
//! The cluster's level is the lowest that its nodes have registered, so older versions need not know of a hold.

use std::sync::Arc;

use quorate_model::{NodeInfo, Reason};
use quorate_proto::v1;

use super::registration::{self, Registrant};
use crate::platform::error::ApiError;
use crate::platform::failure::NodeFailure;
use crate::routing::cluster::Cluster;

fn registrant(cluster: &Cluster, level: u32) -> Registrant {
    Registrant { id: cluster.node, info: NodeInfo { level, ..cluster.config.info.clone() } }
}

/// The feature level with which a node first tries to register. A node that `holds` the upgrade offers `saved`, the
/// level of its saved map, instead of its `own`. In a new cluster or node `saved` is 0, so there is no level to hold.
pub(super) fn first_level(holds: bool, saved: u32, own: u32) -> u32 {
    if holds && saved > 0 { saved.min(own) } else { own }
}

/// Registers the node at its start, and returns the version of the map that includes it.
///
/// # Errors
/// If the cluster rejects the node.
pub(crate) async fn register(cluster: &Arc<Cluster>) -> Result<u64, NodeFailure> {
    let own = cluster.config.info.level;
    let mut level = first_level(cluster.config.may_hold_upgrade, cluster.map.current().level, own);
    loop {
        match registration::register(Arc::clone(cluster), registrant(cluster, level)).await {
            // The level has risen since this node saved its map.
            Err(failure) if failure.reason == Reason::NodeOutdated && level < own => level += 1,
            outcome => return outcome,
        }
    }
}

/// Registers the feature level of this node's version. The cluster's level rises with the last node that does so.
pub(crate) async fn release(cluster: &Cluster) -> Result<v1::FinishUpgradeResponse, ApiError> {
    registration::propose(cluster, registrant(cluster, cluster.config.info.level)).await?;
    Ok(v1::FinishUpgradeResponse { feature_level: cluster.config.info.level })
}
