//! Drops the history of the metadata at one node: the log and the checkpoints of its metadata replica, and the cluster
//! map that it saved earlier.
//!
//! Only a state from after the erasure's request remains. So the erasure covers everything that the metadata no longer
//! holds, and needs to know no kind of resource.

use quorate_consensus::RaftGroup;
use quorate_model::{ClusterMap, GroupId};

use crate::routing::cluster::Cluster;

/// A node's progress with the metadata in one erasure. After a restart, the node repeats these steps.
pub(super) struct MetadataErasure {
    number: u64,
    /// An index of the metadata's log at or after the erasure's request. It is chosen once, so that later changes of
    /// the metadata can't keep the node from finishing.
    purge_index: Option<u64>,
    has_saved_map: bool,
}

impl MetadataErasure {
    pub(super) fn new(number: u64) -> Self {
        Self { number, purge_index: None, has_saved_map: false }
    }

    /// Takes the steps that are possible now. The error says what the node waits for.
    pub(super) async fn advance(&mut self, cluster: &Cluster) -> Result<(), String> {
        self.purge_log(cluster).await?;
        self.check_saved_map(cluster).await
    }

    /// Purges the node's metadata replica, if it has one. A move may bring one at any time, so each call looks again.
    async fn purge_log(&mut self, cluster: &Cluster) -> Result<(), String> {
        let Some(group) = cluster.router.groups().get(GroupId::METADATA) else {
            let is_placed_here = cluster.map.current().metadata.replica_on(cluster.node).is_some();
            return if is_placed_here {
                Err("waits until its replica of the metadata runs".to_owned())
            } else {
                Ok(())
            };
        };

        if self.purge_index.is_none() {
            self.purge_index = index_after_request(&group, self.number);
        }
        let Some(index) = self.purge_index else {
            return Err("waits until its replica of the metadata has caught up".to_owned());
        };
        if group.purge_metadata_log(index).await {
            Ok(())
        } else {
            Err("waits until its replica of the metadata has purged its log".to_owned())
        }
    }

    /// Checks that the saved cluster map is from after the erasure's request. This only waits for the reconciler to
    /// save the map, because a second writer could replace a newer map by an older one.
    async fn check_saved_map(&mut self, cluster: &Cluster) -> Result<(), String> {
        if !self.has_saved_map {
            let saved = cluster.router.groups().storage().load_cluster_map().await;
            let saved = saved.map_err(|error| format!("can't read its saved cluster map: {error}"))?;
            let saved = saved.and_then(|bytes| ClusterMap::decode(&bytes).ok());
            self.has_saved_map = saved.is_some_and(|map| map.erasure().number >= self.number);
        }
        if self.has_saved_map { Ok(()) } else { Err("waits until it has saved the cluster map".to_owned()) }
    }
}

/// The last entry that a metadata replica has applied; `None` until it has applied the request of the erasure.
fn index_after_request(group: &RaftGroup, erasure: u64) -> Option<u64> {
    // A replica publishes its progress before its map, so the index that is read second includes the request.
    let applied_erasure = group.cluster_map()?.borrow().erasure().number;
    let applied_index = group.progress().borrow().applied_index;
    applied_index.filter(|_| applied_erasure >= erasure)
}
