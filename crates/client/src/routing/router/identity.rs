//! How a router learns which cluster it belongs to, and which addresses belong to another.

use tonic::{Code, Status};

use super::Router;
use crate::error::ClientError;
use crate::retry::Deadline;

impl Router {
    /// Waits until a node has sent or refused its cluster map, so that requests can carry the cluster id. If no node
    /// does either, the wait ends after half of the time until `deadline`, or after the timeout of one attempt.
    pub(crate) async fn identified(&self, deadline: Deadline) {
        let mut is_identified = self.is_identified.subscribe();
        let timeout = self.retry.attempt.min(deadline.remaining() / 2);
        if tokio::time::timeout(timeout, is_identified.wait_for(|is| *is)).await.is_err() {
            self.end_identification();
        }
    }

    pub(super) fn end_identification(&self) {
        self.is_identified.send_if_modified(|is| !std::mem::replace(is, true));
    }

    /// Records that the node at this address has accepted the client's cluster id.
    pub(in crate::routing) fn mark_own(&self, address: &str) {
        self.links.mark_own(address);
    }

    /// Learns the cluster id from a node that has authenticated the caller, but denies it the cluster map. A node that
    /// can't authenticate the caller is ignored, because it may belong to another cluster.
    pub(in crate::routing) fn learn_from_refusal(&self, address: &str, status: &Status) {
        if status.code() == Code::PermissionDenied {
            self.links.cluster_id.learn_from_response(status.metadata());
            self.mark_own(address);
        }
    }

    /// Returns `CLUSTER_MISMATCH` if only nodes of another cluster answer. Callers report this instead of a timeout,
    /// because it is the timeout's cause.
    pub(crate) fn mismatch(&self) -> Option<ClientError> {
        self.links.mismatch()
    }
}
