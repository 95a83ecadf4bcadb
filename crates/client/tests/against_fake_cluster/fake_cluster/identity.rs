//! The cluster ids of the fake nodes, and the check of the id in a request.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::Reason;
use tonic::Status;
use tonic::metadata::MetadataMap;

use super::nodes::{Node, status};
use super::{CLUSTER_ID, FakeCluster};

const HEADER: &str = "quorate-cluster-id";

#[derive(Default)]
pub(super) struct Identity {
    /// The nodes that belong to another cluster.
    foreign: BTreeSet<u64>,
    is_map_denied: bool,
    /// The node and the cluster id of each admitted call.
    calls: Vec<(u64, Option<u64>)>,
}

impl Identity {
    pub(super) fn of(&self, node: u64) -> u64 {
        CLUSTER_ID + u64::from(self.foreign.contains(&node))
    }
}

impl FakeCluster {
    /// Gives the addresses of exactly these nodes to another cluster. Open streams don't notice.
    pub(crate) fn set_foreign(&self, nodes: &[u64]) {
        self.state().identity.foreign = nodes.iter().copied().collect();
    }

    pub(crate) fn deny_map(&self) {
        self.state().identity.is_map_denied = true;
    }

    /// Returns the node and the cluster id of each call that was admitted since this method was last called.
    pub(crate) fn take_calls(&self) -> Vec<(u64, Option<u64>)> {
        std::mem::take(&mut self.state().identity.calls)
    }
}

impl Node {
    pub(super) fn check_cluster_id(&self, metadata: &MetadataMap) -> Result<(), Status> {
        let id = metadata.get(HEADER).map(|id| id.to_str().unwrap().parse().unwrap());
        let identity = &mut self.cluster.state().identity;
        if id.is_some_and(|id| id != identity.of(self.id)) {
            return Err(status(Reason::ClusterMismatch, BTreeMap::new()));
        }
        identity.calls.push((self.id, id));
        Ok(())
    }

    pub(super) fn check_map_access(&self) -> Result<(), Status> {
        let identity = &self.cluster.state().identity;
        let mut denied = status(Reason::PermissionDenied, BTreeMap::new());
        denied.metadata_mut().insert(HEADER, identity.of(self.id).into());
        if identity.is_map_denied { Err(denied) } else { Ok(()) }
    }
}
