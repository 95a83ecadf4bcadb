//! Keeps one caller from using up a limit of the node: finds the caller's part of each limit, and admits its batches.

use super::Session;
use crate::access::caller::FairnessKey;
use crate::access::windows::{PublisherId, Turn};
use crate::routing::caller_limits::CallerLimit;
use crate::routing::read_budget::Reads;

impl Session {
    /// The caller's share of the node's limits.
    #[must_use]
    pub fn caller_limit(&self) -> CallerLimit {
        self.caller.caller_limit(&self.cluster.map.current(), &self.cluster.caller_limits)
    }

    /// The node's read limits, with this caller's share.
    pub(crate) fn reads(&self) -> Reads {
        self.cluster.reads.of(self.caller_limit())
    }

    /// Waits while the caller has so much in flight that it would delay a light publisher. A front end calls this just
    /// before it submits a batch, and reads no further batch meanwhile, so that the backlog waits at the sender.
    pub async fn await_turn(&self, bytes: usize) -> Turn {
        let id = match (self.fairness_key(), &self.connection) {
            (key @ FairnessKey::Named(_), _) => PublisherId::Caller(key.producer_scope()),
            (FairnessKey::Address(_), Some(connection)) => PublisherId::Connection(connection.number()),
            (FairnessKey::Address(_), None) => return Turn::EXEMPT,
        };
        let lights = self.cluster.router.groups().light_publishers();
        self.broker.access.windows.admit(id, bytes, lights).await
    }
}
