//! Transactions and half messages.

pub(crate) mod api;
pub(crate) mod engine;
pub(crate) mod task;
