//! Commits transactions, half messages and deduplicated publishes at their primary partition, and appends their
//! messages to the other partitions.

mod barriers;
pub(crate) mod batches;
pub(crate) mod commits;
mod late_acks;
pub(crate) mod outbox;

use std::sync::Arc;

use self::barriers::Barriers;
use self::commits::Commits;
use self::outbox::Outboxes;
use crate::delivery::dispatch::Dispatch;
use crate::routing::cluster::Cluster;

/// The transactions of the partitions that this node leads.
pub(crate) struct Transactions {
    cluster: Arc<Cluster>,
    dispatch: Arc<Dispatch>,
    pub(crate) commits: Commits,
    pub(crate) barriers: Barriers,
    outgoing: Outboxes,
}

impl Transactions {
    pub(crate) fn new(cluster: Arc<Cluster>, dispatch: Arc<Dispatch>) -> Self {
        Self {
            cluster,
            dispatch,
            commits: Commits::default(),
            barriers: Barriers::default(),
            outgoing: Outboxes::default(),
        }
    }
}
