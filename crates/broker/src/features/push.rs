//! Push subscriptions, whose messages a node posts to a URL.

pub(crate) mod engine;
pub mod task;
