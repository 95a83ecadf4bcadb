//! Connects a consumer at this node to the leaders of its partitions, at this node or at others.

pub(crate) mod attach;
mod remote_leader;
pub(crate) mod settle;
pub(crate) mod states;
mod transfer;
