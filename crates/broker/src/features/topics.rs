//! The administration of topics.

mod added_partitions;
pub(crate) mod api;
pub(crate) mod convert;
mod defaults;
pub(crate) mod options;
mod queue_change;
