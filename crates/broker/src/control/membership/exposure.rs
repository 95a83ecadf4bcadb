//! A node that other machines can reach runs only in a secured cluster, unless it has `cluster.insecure`.

use futures::future::join_all;
use quorate_model::access::AccessMode;
use quorate_model::{ClusterMap, Reason};

use super::closing::{self, CREATE_KEY, LOST_DISK};
use crate::platform::error::ApiError;
use crate::platform::failure::NodeFailure;
use crate::platform::settings::{ExposedListener, Settings};
use crate::routing::cluster::Cluster;
use crate::routing::status::status_of;

/// Why a node that other machines can reach doesn't run.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExposureError {
    /// The node belongs to a cluster that serves clients without a key.
    #[error(
        "{listener}, and the cluster is {mode}, so anybody could read and delete everything. To run the node anyway, \
         set cluster.insecure=true. Remove that setting once you have secured the cluster (docs/operating/security.md)"
    )]
    NotSecured {
        /// The listener that other machines can reach.
        listener: ExposedListener,
        /// The cluster's access mode.
        mode: AccessMode,
    },
    /// The node is one of several initial voters, and has no key to share with them.
    #[error(
        "{0}, so the new cluster needs an administrator's key. Create one with `{CREATE_KEY} > admin.key`, copy it to \
         all nodes in cluster.voters, and set cluster.admin_key_file. For a cluster that serves anybody, set \
         cluster.insecure=true instead. {LOST_DISK}"
    )]
    NoKey(ExposedListener),
    /// The node is new, and has nothing with which a secured cluster would admit it.
    #[error(
        "{0}, so this node joins only a secured cluster. Create an invitation with `quorate node invite`, and set \
         cluster.join and cluster.invitation_file. To join a cluster that serves anybody, set cluster.insecure=true \
         instead"
    )]
    NoInvitation(ExposedListener),
}

/// Checks that a node may start with its `saved` cluster map. A node that bootstraps a secured cluster needs no check.
///
/// # Errors
/// If other machines can reach the node, and its cluster isn't secured.
pub fn check(config: &Settings, saved: &ClusterMap) -> Result<(), ExposureError> {
    let Some(listener) = config.exposed_listener() else { return Ok(()) };
    if saved.version > 0 {
        return check_mode(listener, saved.access.mode);
    }
    if config.is_voter() {
        return Err(ExposureError::NoKey(listener));
    }

    let cluster = &config.cluster;
    let has_proof =
        cluster.invitation_file.is_some() || (cluster.replace_lost_disk && cluster.admin_key_file.is_some());
    if has_proof && !cluster.join.is_empty() { Ok(()) } else { Err(ExposureError::NoInvitation(listener)) }
}

/// Checks that a node with these settings may start on an empty data directory.
///
/// # Errors
/// If other machines can reach the node, and it would neither bootstrap nor join a secured cluster.
pub fn check_first_start(config: &Settings) -> Result<(), ExposureError> {
    if closing::key_file(config).is_some() { Ok(()) } else { check(config, &ClusterMap::default()) }
}

fn check_mode(listener: ExposedListener, mode: AccessMode) -> Result<(), ExposureError> {
    match mode {
        AccessMode::Closed => Ok(()),
        AccessMode::Open | AccessMode::Observed => Err(ExposureError::NotSecured { listener, mode }),
    }
}

/// Refuses to make a secured cluster open or observed, if a running node relies on its protection.
pub(crate) async fn check_new_mode(cluster: &Cluster, mode: AccessMode) -> Result<(), ApiError> {
    let map = cluster.map.current();
    if map.access.mode != AccessMode::Closed {
        return Ok(());
    }

    let running = map.nodes.keys().copied().filter(|node| cluster.is_up(*node));
    let answers = join_all(running.map(|node| async move { (node, status_of(cluster, node).await) })).await;
    let exposed =
        answers.iter().filter(|(_, status)| status.as_ref().is_some_and(|status| status.needs_secured_cluster));
    let nodes = Vec::from_iter(exposed.map(|(node, _)| node.to_string())).join(",");
    if nodes.is_empty() {
        return Ok(());
    }

    let text = format!(
        "mode: {mode} would let anybody read and delete everything, because other machines can reach these nodes: \
         {nodes}. To allow that, restart them with cluster.insecure=true first"
    );
    Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"mode").with("value", &mode).with("nodes", &nodes))
}

/// Resolves if this node needs a secured cluster, and its cluster no longer is one. [`check_new_mode`] can't prevent
/// that for a node that is down or cut off.
pub(crate) async fn opened(cluster: &Cluster) -> NodeFailure {
    let mut maps = cluster.map.watch();
    while let Some(listener) = cluster.config.exposed_listener.clone() {
        let mode = maps.borrow_and_update().access.mode;
        if let Err(error) = check_mode(listener, mode) {
            return NodeFailure::new(Reason::InvalidArgument, error.to_string());
        }
        if maps.changed().await.is_err() {
            break;
        }
    }
    std::future::pending().await
}
