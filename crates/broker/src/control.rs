//! The cluster itself: its members, the placement of replicas and leaders, and the operators' calls for both.

pub(crate) mod api;
pub(crate) mod membership;
pub(crate) mod placement;
