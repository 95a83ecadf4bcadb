//! Metrics, summaries, the history of the last hour, and the findings of `quorate diagnose`.

pub(crate) mod api;
pub(crate) mod destinations;
pub(crate) mod engine;
pub(crate) mod metrics;
pub(crate) mod task;
