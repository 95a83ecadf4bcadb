//! The state that a node keeps for diagnostics.

pub(crate) mod history;
