//! Decides which messages stay, and removes the others (docs/design/retention.md).

mod api;
mod dead_letters;
pub(crate) mod engine;
mod groups;
pub(crate) mod idle_producers;
pub(crate) mod task;
