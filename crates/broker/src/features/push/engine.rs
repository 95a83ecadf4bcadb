//! The state that a node keeps for push subscriptions.

pub(crate) mod shutdown;
