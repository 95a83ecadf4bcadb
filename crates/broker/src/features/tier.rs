//! Tiered storage, which moves older messages to an object store.

pub mod engine;
pub(crate) mod task;
