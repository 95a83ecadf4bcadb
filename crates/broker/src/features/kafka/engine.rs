//! The state that a node keeps for Kafka's clients.

pub(crate) mod coordinator;
pub(crate) mod share_sessions;

use std::sync::Arc;

use self::coordinator::Coordinators;
use self::share_sessions::ShareSessions;

/// The groups and transactions that this node coordinates, and the share sessions of its clients.
pub(crate) struct KafkaEngine {
    pub(crate) coordinators: Arc<Coordinators>,
    pub(crate) share_sessions: ShareSessions,
}
