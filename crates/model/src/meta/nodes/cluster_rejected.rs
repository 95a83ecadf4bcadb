//! Errors of node and replica commands. A rejected command changes nothing.

use serde::{Deserialize, Serialize};

use crate::ids::{GroupId, NodeId};
use crate::limits::{MOVES_MAX, ZONE_BYTES_MAX};
use crate::names::TopicName;
use crate::reason::Reason;

/// Why a node or replica command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum ClusterRejected {
    /// No such node.
    #[error("the cluster has no node {node}")]
    NodeNotFound {
        /// The node.
        node: NodeId,
    },
    /// The node was permanently removed.
    #[error("node {node} was removed from the cluster; its number is never used again")]
    NodeRemoved {
        /// The node.
        node: NodeId,
    },
    /// All node ids are used up.
    #[error("no node id is left: all up to {} were used", NodeId::MAX)]
    NodeIdsUsedUp,
    /// The name of a zone is too long.
    #[error("zone has {bytes} bytes, the limit is {ZONE_BYTES_MAX}")]
    ZoneTooLong {
        /// Length of the zone name.
        bytes: u64,
    },
    /// The node's feature level is below the cluster's.
    #[error("the node knows feature level {level}, and the cluster writes level {cluster}: it needs a newer version")]
    Outdated {
        /// The node's feature level.
        level: u32,
        /// The cluster's feature level.
        cluster: u32,
    },
    /// The node is the last one that can hold replicas.
    #[error("node {node} is the last one that can hold replicas")]
    LastNode {
        /// The node.
        node: NodeId,
    },
    /// Too few nodes would remain for a topic's replication factor.
    #[error("without node {node} there are {left} nodes for the {replication_factor} replicas of topic {topic}")]
    TooFewNodes {
        /// The node.
        node: NodeId,
        /// One of the affected topics.
        topic: TopicName,
        /// That topic's replication factor.
        replication_factor: u32,
        /// Number of nodes that would remain.
        left: u32,
    },
    /// The node is draining and takes no new replicas.
    #[error("node {node} is being drained and gets no replicas")]
    Draining {
        /// The node.
        node: NodeId,
    },
    /// A node can't be its own successor.
    #[error("node {node} can't be its own successor")]
    OwnSuccessor {
        /// The node.
        node: NodeId,
    },
    /// The node still holds replicas.
    #[error("node {node} holds {replicas} replicas; drain it first")]
    HoldsReplicas {
        /// The node.
        node: NodeId,
        /// Number of replicas on the node.
        replicas: u64,
    },
    /// No such Raft group.
    #[error("there is no group {group}; its topic may have been deleted")]
    GroupNotFound {
        /// The group.
        group: GroupId,
    },
    /// The Raft group already has a move in progress. Its replicas move one at a time.
    #[error("a replica of the partition is moving already")]
    MoveUnderWay {
        /// The group.
        group: GroupId,
    },
    /// The group has no move in progress, or the move's target has changed.
    #[error("the partition has no such move under way")]
    NoSuchMove {
        /// The group.
        group: GroupId,
    },
    /// Too many moves are in progress.
    #[error("{MOVES_MAX} replicas are moving, which is the limit")]
    TooManyMoves,
    /// The node has a replica of the group already.
    #[error("node {node} holds a replica of the partition already")]
    HoldsOne {
        /// The group.
        group: GroupId,
        /// The node.
        node: NodeId,
    },
    /// The node has no replica of the group.
    #[error("node {node} holds no replica of the partition")]
    HoldsNone {
        /// The group.
        group: GroupId,
        /// The node.
        node: NodeId,
    },
    /// Too few replicas would remain, or they wouldn't form a majority.
    #[error("the partition has too few other replicas")]
    LastReplica {
        /// The group.
        group: GroupId,
    },
}

impl ClusterRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            ClusterRejected::NodeNotFound { .. } | ClusterRejected::HoldsNone { .. } => Reason::NodeNotFound,
            ClusterRejected::NodeRemoved { .. } => Reason::NodeRemoved,
            ClusterRejected::NodeIdsUsedUp => Reason::TooManyNodes,
            ClusterRejected::Outdated { .. } => Reason::NodeOutdated,
            ClusterRejected::LastNode { .. } | ClusterRejected::TooFewNodes { .. } => Reason::TooFewNodes,
            ClusterRejected::Draining { .. } => Reason::NodeDraining,
            ClusterRejected::HoldsReplicas { .. } => Reason::NodeInUse,
            ClusterRejected::GroupNotFound { .. } => Reason::PartitionNotFound,
            ClusterRejected::MoveUnderWay { .. } => Reason::MoveUnderWay,
            ClusterRejected::TooManyMoves => Reason::TooManyMoves,
            ClusterRejected::NoSuchMove { .. }
            | ClusterRejected::HoldsOne { .. }
            | ClusterRejected::LastReplica { .. } => Reason::MoveRefused,
            ClusterRejected::ZoneTooLong { .. } | ClusterRejected::OwnSuccessor { .. } => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let node = |node: &NodeId| ("node", node.to_string());
        let group = |group: &GroupId| ("group", group.to_string());

        match self {
            ClusterRejected::NodeNotFound { node: it }
            | ClusterRejected::NodeRemoved { node: it }
            | ClusterRejected::LastNode { node: it }
            | ClusterRejected::Draining { node: it }
            | ClusterRejected::OwnSuccessor { node: it } => vec![node(it)],
            ClusterRejected::NodeIdsUsedUp => vec![("limit", NodeId::MAX.to_string())],
            ClusterRejected::ZoneTooLong { bytes } => {
                vec![("field", "zone".to_owned()), ("value", bytes.to_string()), ("limit", ZONE_BYTES_MAX.to_string())]
            }
            ClusterRejected::Outdated { level, cluster } => {
                vec![("level", level.to_string()), ("cluster_level", cluster.to_string())]
            }
            ClusterRejected::TooFewNodes { node: it, topic, replication_factor, left } => vec![
                node(it),
                ("topic", topic.to_string()),
                ("replication_factor", replication_factor.to_string()),
                ("nodes_left", left.to_string()),
            ],
            ClusterRejected::HoldsReplicas { node: it, replicas } => {
                vec![node(it), ("replicas", replicas.to_string())]
            }
            ClusterRejected::GroupNotFound { group: it }
            | ClusterRejected::MoveUnderWay { group: it }
            | ClusterRejected::NoSuchMove { group: it }
            | ClusterRejected::LastReplica { group: it } => vec![group(it)],
            ClusterRejected::TooManyMoves => vec![("limit", MOVES_MAX.to_string())],
            ClusterRejected::HoldsOne { group: it, node: at } | ClusterRejected::HoldsNone { group: it, node: at } => {
                vec![group(it), node(at)]
            }
        }
    }
}
