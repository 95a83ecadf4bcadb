//! Errors of proposals and reads.

use quorate_model::{NodeId, Offset, Replica};
use quorate_storage::ReadRecordsError;
use thiserror::Error;

use super::BacklogLimit;
use crate::admission::Overload;

/// Why a proposal failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// Not appended, because this replica doesn't lead. Safe to retry on another node.
    #[error("this replica does not lead the group (term {term})")]
    NotLeader {
        /// The leader, if this replica knows it.
        leader: Option<Replica>,
        /// The term in which `leader` is known to lead.
        term: u64,
    },
    /// The command may have been appended. A retry is safe only with a producer id and sequence number.
    #[error("the outcome is unknown: {why}")]
    Unknown {
        /// What happened.
        why: String,
    },
    /// Not appended: the leader's node has reached an admission limit.
    #[error("too much waits on the node that leads: {0}")]
    Overloaded(Overload),
    /// Not appended: some nodes of the cluster don't know the command yet.
    #[error("the command needs feature level {level}, and the cluster is at {cluster} until its upgrade is finished")]
    NotYetSupported {
        /// The level that introduced the command.
        level: u32,
        /// The cluster's level.
        cluster: u32,
    },
    /// Not appended: the disk of a node with a replica is nearly full.
    #[error("the disk of node {node} is nearly full")]
    DiskFull {
        /// The node.
        node: NodeId,
        /// The limit that the partition's backlog has reached, if other partitions still take messages.
        backlog: Option<BacklogLimit>,
    },
    /// Not appended: the partition is a queue, and has reached a limit.
    #[error("the queue has reached its limit of {} {}", .0.limit, .0.setting)]
    QueueFull(Overload),
    /// Not appended: the group is being closed or rebuilt.
    #[error("the group is stopped")]
    Stopped,
}

impl ProposeError {
    /// Whether the command may have been executed.
    #[must_use]
    pub fn may_be_executed(&self) -> bool {
        matches!(self, Self::Unknown { .. })
    }
}

/// Why records could not be read.
#[derive(Clone, Debug, Error)]
pub enum ReadError {
    /// The offset is before the log start or after the end.
    #[error("offset {asked} is outside the log [{log_start}, {end}]")]
    OutOfRange {
        /// The requested offset.
        asked: Offset,
        /// Offset of the oldest record kept.
        log_start: Offset,
        /// Offset that the next record will get.
        end: Offset,
    },
    /// The replica is still receiving the copies of a rewrite, or the entries that point to the tier.
    #[error("the replica is still receiving the records before offset {below}")]
    Incomplete {
        /// The offset from which it can read.
        below: Offset,
    },
    /// The disk read failed, or retention removed the records during the read.
    #[error(transparent)]
    Records(#[from] ReadRecordsError),
}
