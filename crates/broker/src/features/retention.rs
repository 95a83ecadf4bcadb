//! Removes old messages, idle producers, and the state of deleted subscriptions.

pub(crate) mod idle_producers;
pub(crate) mod subscription_cleanup;
pub(crate) mod task;
