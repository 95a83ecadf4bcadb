//! The background tasks that open, move, repair and balance replicas, and that choose their leaders.

pub(crate) mod balance;
pub(crate) mod disk_space;
pub(crate) mod follow_leaders;
pub(crate) mod lost_leaders;
pub(crate) mod preferred_leaders;
pub(crate) mod reconcile;
pub(crate) mod replica_moves;
pub(crate) mod replica_repair;
pub(crate) mod slow_disk;
