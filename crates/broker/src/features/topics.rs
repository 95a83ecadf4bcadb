//! The administration of topics.

pub(crate) mod api;
pub(crate) mod convert;
mod defaults;
pub(crate) mod options;
mod queue_change;
