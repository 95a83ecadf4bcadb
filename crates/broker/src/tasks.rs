//! Background tasks. Each watches the cluster map or the disk, and proposes commands or moves replicas.

pub(crate) mod audit;
pub(crate) mod balance;
pub(crate) mod cleanup;
pub(crate) mod disk_space;
pub(crate) mod erasure;
pub(crate) mod follow_leaders;
pub(crate) mod half_messages;
pub(crate) mod idle_producers;
pub(crate) mod kafka_transactions;
mod led_partition;
pub(crate) mod lost_leaders;
pub(crate) mod lost_messages;
pub(crate) mod openness;
pub(crate) mod preferred_leaders;
pub(crate) mod quotas;
pub(crate) mod reconcile;
pub(crate) mod replica_moves;
pub(crate) mod replica_repair;
pub(crate) mod retention;
pub(crate) mod sampling;
pub(crate) mod schedules;
pub(crate) mod slow_disk;
pub(crate) mod subscription_cleanup;
mod throttle;
pub(crate) mod tiering;
