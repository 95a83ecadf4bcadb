//! The operators' calls for nodes, replicas, leaders and upgrades.

pub(crate) mod placement;
pub(crate) mod topology;
pub(crate) mod upgrade;
pub(crate) mod verify;
