//! Removes deleted messages and resources from the files of all nodes.

pub(crate) mod api;
pub(crate) mod task;
