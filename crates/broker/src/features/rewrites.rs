//! Removes messages from the middle of a log, for queues, compaction and erasure.

pub(crate) mod api;
pub(crate) mod task;
