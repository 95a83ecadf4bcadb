//! The administration of topics.

pub(crate) mod api;
pub(crate) mod convert;
mod deleted_subscriptions;
mod new_records;
pub(crate) mod options;
mod partition_steps;
