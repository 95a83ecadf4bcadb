//! The administration of topics.

pub(crate) mod api;
pub(crate) mod convert;
mod deleted_subscriptions;
pub(crate) mod options;
