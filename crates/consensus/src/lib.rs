//! Raft groups on top of openraft. No openraft type is visible outside this crate.
//!
//! Each group replicates a [`quorate_model::Machine`]: one per partition, and one for the cluster's metadata. The Raft
//! log *is* the message store; applying an entry only updates metadata (docs/design/log.md).
//!
//! - [`admission`]: limits on the commands that wait for a quorum or for the disk.
//! - `cluster_time`: a wall clock that is correct as long as a majority of the nodes' clocks are.
//! - [`env`]: network, disk and clock, which the simulation replaces.
//! - [`group`]: [`RaftGroup`], the handle of one replica: propose, read, leadership.
//! - [`groups`]: [`RaftGroups`], all replicas of this node: open, close, forward, shut down.
//! - `detection`: detects failed nodes by heartbeats, and starts elections in the groups that they led.
//! - `apply`, `log_store`: openraft's storage traits over `quorate-storage`.
//! - `codec`: the disk and wire encoding of votes, entries and memberships.
//! - `network`: one multiplexed stream per peer and class of traffic.
//! - `repair`, `scrubber`: replace unreadable log entries by copies from peers, and search for them.
//! - `comparison`: compares the logs and states of a group's replicas by digests.
//! - `snapshot`: when and how far the log is purged.
//! - `runtime`: openraft's runtime, with seedable randomness and compact channels.
//! - `supervisor`, `watchdog`: rebuild a group that panicked or hangs, and report storage failures.
//! - `tasks`: starts this crate's own tasks, and reports their panics.
//! - `voters`: majority checks, including joint consensus.
//!
//! Topics, clients and configuration files are outside this crate.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "a test awaits or aborts its own tasks"))]

pub mod aborted;
mod admission;
mod apply;
#[cfg(test)]
mod cluster_tests;
mod cluster_time;
mod codec;
mod comparison;
#[cfg(test)]
mod conformance_tests;
mod detection;
pub mod env;
#[cfg(test)]
mod flow_tests;
#[cfg(test)]
mod fork_tests;
pub mod group;
pub mod groups;
mod initialization;
#[cfg(test)]
mod install_tests;
#[cfg(test)]
mod lane_tests;
#[cfg(test)]
mod level_tests;
mod log_store;
#[cfg(test)]
#[allow(dead_code, reason = "only bytes are mutated here")]
#[path = "../../schema/src/mutation.rs"]
mod mutation;
mod network;
#[cfg(test)]
mod older_copy_tests;
mod repair;
mod repair_backlog;
#[cfg(test)]
mod repair_tests;
#[cfg(test)]
mod replica_tests;
#[cfg(test)]
mod retention_tests;
mod runtime;
#[cfg(test)]
mod runtime_tests;
mod scrubber;
mod snapshot;
mod supervisor;
mod tasks;
mod types;
mod voters;
mod watchdog;

pub use admission::{Admission, AdmissionLimits, Overload, Permit};
pub use cluster_time::ClusterTime;
pub use detection::DetectionSettings;
pub use detection::light::LightPublishers;
pub use detection::space::DiskLevel;
pub use env::{Accepted, BoxIo, DiskSpace, Env, Io, Listener};
pub use group::{
    BacklogLimit, BeforeTransfer, Change, ChangeError, Counted, Counts, Exempt, GroupStatus, Incoming, Leadership,
    Marks, PendingReply, Piece, PreparedTransfer, Progress, ProposeError, QueueLimits, RaftGroup, ReadError,
    TransferError,
};
pub use groups::{GroupSpec, GroupsConfig, OpenGroupError, Peer, RaftGroups};
pub use network::repeats::Repeats;
pub use network::service::RaftService;
pub use repair::Verdict;
pub use scrubber::Scrubber;
