//! Large payloads, which are kept in a shared object store and named by ordinary messages.

pub(crate) mod api;
pub mod engine;
pub(crate) mod task;
