//! The operations of Kafka's clients: logs, consumer groups, share groups and transactions.

pub(crate) mod api;
pub(crate) mod engine;
pub(crate) mod task;
