//! Request and reply, between programs that are connected at the same time.

pub(crate) mod api;
pub(crate) mod engine;
