//! The state that a node keeps for Kafka's clients.

pub(crate) mod coordinator;
pub(crate) mod share_sessions;
