//! Schemas, which topics enforce on their publishers.

pub(crate) mod api;
pub mod engine;
