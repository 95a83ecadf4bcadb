//! Routes, which forward the messages of one topic to others.

pub(crate) mod api;
pub(crate) mod task;
