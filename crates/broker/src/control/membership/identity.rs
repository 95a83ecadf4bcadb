//! The identity of a data directory: its cluster, its node and a random store id. A disk that was swapped, copied or
//! emptied is refused, so that it can't vote with the wrong state.

use std::path::{Path, PathBuf};

use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use quorate_model::{NodeId, Reason};
use quorate_storage::{NodeIdentity, Storage, StorageError};

use crate::platform::settings::Settings;

/// Why this node can't use a data directory.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The directory belongs to another cluster.
    #[error(
        "{}: {} belongs to cluster {holds:?}, but cluster.name is {configured:?}: \
         name another directory in node.data_dir, or correct cluster.name", Reason::ClusterMismatch, data_dir.display()
    )]
    OtherCluster {
        /// The data directory.
        data_dir: PathBuf,
        /// The cluster that the directory belongs to.
        holds: String,
        /// The configured cluster.
        configured: String,
    },
    /// The directory belongs to another node of this cluster.
    #[error(
        "{}: {} belongs to node {holds}, but node.id is {configured}: \
         name another directory in node.data_dir, or correct node.id", Reason::NodeMismatch, data_dir.display()
    )]
    OtherNode {
        /// The data directory.
        data_dir: PathBuf,
        /// The node that the directory belongs to.
        holds: NodeId,
        /// The configured node.
        configured: NodeId,
    },
    /// The directory was restored from an older copy.
    #[error("{}: {_0}", Reason::StoreMismatch)]
    OlderCopy(String),
    /// The saved cluster map can't be decoded.
    #[error("the cluster map that the store keeps can't be read: {0}")]
    ClusterMap(String),
    /// The saved node certificate or key can't be used.
    #[error("the certificate that the store keeps can't be used: {0}")]
    Credentials(String),
    /// The identity could not be read or written.
    #[error("cannot read or write the identity of the store: {0}")]
    Storage(#[from] StorageError),
}

/// Checks the data directory's identity against the configuration, or durably assigns one to a new directory.
///
/// # Errors
/// [`IdentityError`] if the directory belongs to another node or cluster.
pub(crate) async fn settle(storage: &Storage, config: &Settings) -> Result<NodeIdentity, IdentityError> {
    let cluster = &config.cluster.name;
    match storage.load_identity().await? {
        None => {
            let identity = NodeIdentity {
                cluster: cluster.clone(),
                node: config.node.id,
                // 0 means "unknown" on the wire.
                store_id: fastrand::u64(1..),
            };
            storage.save_identity(&identity).await?;
            Ok(identity)
        }
        Some(identity) => compare(&identity, config).map(|()| identity),
    }
}

/// Checks that a data directory's identity matches the configured node and cluster.
pub fn compare(identity: &NodeIdentity, config: &Settings) -> Result<(), IdentityError> {
    let data_dir = config.node.data_dir.clone();
    let configured = &config.cluster.name;
    // A joining node may leave the cluster's name and its node id unconfigured.
    let joins = !config.cluster.join.is_empty();
    if identity.cluster != *configured && (!joins || config.names_cluster) {
        let holds = identity.cluster.clone();
        let configured = configured.clone();
        return Err(IdentityError::OtherCluster { data_dir, holds, configured });
    }
    let configured = config.node.id;
    if identity.node != configured && !(joins && configured == NodeId::default()) {
        return Err(IdentityError::OtherNode { data_dir, holds: identity.node, configured });
    }
    Ok(())
}

/// The id of the process that holds RocksDB's lock, if any.
#[must_use]
pub fn lock_holder(dir: &Path) -> Option<i32> {
    let mut lock = libc::flock { l_type: libc::F_WRLCK.try_into().ok()?, l_whence: 0, l_start: 0, l_len: 0, l_pid: 0 };
    fcntl(std::fs::File::open(dir.join("db/LOCK")).ok()?, FcntlArg::F_GETLK(&mut lock)).ok()?;
    (i32::from(lock.l_type) != libc::F_UNLCK).then_some(lock.l_pid)
}
