//! Removes messages from the middle of a log: queues, compaction and erasure.

pub(crate) mod api;
pub(crate) mod engine;
pub(crate) mod erasure;
pub(crate) mod task;
