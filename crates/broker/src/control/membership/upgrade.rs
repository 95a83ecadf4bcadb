//! Implements `cluster.hold_upgrade` (docs/design/versions.md). A node with that setting *holds* an upgrade: although
//! it runs a newer version, it registers the cluster's present feature level instead of its own. The cluster then
//! doesn't use the newer version's features until an operator finishes the upgrade.
//!
//! The cluster's level is the lowest that its nodes have registered, so older versions need not know of a hold.

use std::sync::Arc;
use std::time::Duration;

use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{NodeInfo, Reason};
use quorate_proto::v1;
use tokio::time::timeout;
use tracing::warn;

use super::registration::{self, Registrant};
use crate::platform::error::ApiError;
use crate::platform::failure::NodeFailure;
use crate::routing::cluster::Cluster;

/// How often a node that waits for the raise of an old cluster's level logs that, and repeats its registration.
const RAISE_WAIT: Duration = Duration::from_secs(10);

fn registrant(cluster: &Cluster, level: u32) -> Registrant {
    Registrant { id: cluster.node, info: NodeInfo { level, ..cluster.config.info.clone() } }
}

/// The feature level with which a node first tries to register. A node that `holds` the upgrade offers `saved`, the
/// level of its saved map, instead of its `own`. In a new cluster or node `saved` is 0, so there is no level to hold.
pub(super) fn first_level(holds: bool, saved: u32, own: u32) -> u32 {
    if holds && saved > 0 { saved.max(OLDEST_LEVEL).min(own) } else { own }
}

/// Registers the node at its start, and returns the version of the map that includes it.
///
/// # Errors
/// If the cluster rejects the node.
pub(crate) async fn register(cluster: &Arc<Cluster>) -> Result<u64, NodeFailure> {
    // The leader raises a node that it takes to be down with that node's former details, which can overwrite a
    // registration that has just arrived. So only a registration after the raise is final.
    while cluster.map.current().needs_raise() {
        register_lowest_level(cluster).await?;
        let mut maps = cluster.map.watch();
        if timeout(RAISE_WAIT, maps.wait_for(|map| !map.needs_raise())).await.is_err() {
            warn!("{}", ApiError::not_raised(&cluster.map.current()).message());
        }
    }
    register_lowest_level(cluster).await
}

/// Registers the lowest feature level that this node may offer and the cluster accepts.
async fn register_lowest_level(cluster: &Arc<Cluster>) -> Result<u64, NodeFailure> {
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
