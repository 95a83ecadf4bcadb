//! Schedules, which publish a message at set times.

pub(crate) mod api;
pub(crate) mod convert;
pub(crate) mod engine;
pub(crate) mod status;
pub(crate) mod task;
mod warnings;
