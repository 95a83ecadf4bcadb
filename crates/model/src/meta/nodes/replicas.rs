//! The placement of a group's replicas, and moves, which change it one replica at a time.
//!
//! ```text
//!  replicas [a, b, c]                     Move: d joins, c leaves
//!  replicas [a, b, c]  moving c → d       d catches up, then replaces c as a voter
//!  replicas [a, b, d]                     Moved: c's node deletes its data
//! ```
//! Every step is recorded in replicated state, so a new leader of the group or of the metadata group can resume the
//! move.

use serde::{Deserialize, Serialize};

use crate::ids::{GroupId, NodeId, ReplicaId};

/// One copy of a Raft group, and the node that holds it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Replica {
    /// The replica.
    pub id: ReplicaId,
    /// The node that holds the replica.
    pub node: NodeId,
}

/// A Raft group, and where its replicas are. It describes a partition or the metadata group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionState {
    /// The Raft group.
    pub group: GroupId,
    /// The replicas; the first is the preferred leader.
    pub replicas: Vec<Replica>,
    /// The move in progress, if any.
    pub moving: Option<Move>,
    /// Number of completed moves. Replicas may bootstrap the Raft group only while this is 0.
    pub moves: u32,
}

/// A change of a group's replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Move {
    /// The replica being added.
    pub joining: Option<Replica>,
    /// The replica being removed.
    pub leaving: Option<Replica>,
    /// The move was cancelled: the joining replica is dropped, and the leaving one stays.
    pub turned_back: bool,
}

/// A command about where replicas are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ReplicaCommand {
    /// Record the initial voters of the metadata group. Only the first such command applies; later changes are normal
    /// moves.
    Bootstrap {
        /// The initial voters.
        replicas: Vec<Replica>,
    },
    /// Start a move that adds a replica, removes one, or both.
    Move {
        /// The group.
        group: GroupId,
        /// The node that gains a replica.
        join: Option<NodeId>,
        /// The node that loses its replica. If it equals `join`, a damaged replica is rebuilt in place.
        leave: Option<NodeId>,
    },
    /// Cancel the move in progress.
    CancelMove {
        /// The group.
        group: GroupId,
    },
    /// Complete a move: the group's leader reports that its voters match the target.
    Moved {
        /// The group.
        group: GroupId,
        /// The voters, in ascending order.
        voters: Vec<ReplicaId>,
    },
    /// Change the group's preferred leader.
    Prefer {
        /// The group.
        group: GroupId,
        /// The node of the new preferred leader.
        node: NodeId,
    },
}

impl Move {
    /// Whether the move rebuilds a replica on the same node. The old replica stops as soon as the move begins.
    pub fn is_rebuild(&self) -> bool {
        matches!((self.joining, self.leaving), (Some(joining), Some(leaving)) if joining.node == leaving.node)
    }
}

impl PartitionState {
    /// The state of a new Raft group with these replicas.
    pub fn new(group: GroupId, replicas: Vec<Replica>) -> Self {
        Self { group, replicas, moving: None, moves: 0 }
    }

    /// The replica that should lead when all replicas are healthy.
    pub fn preferred_leader(&self) -> Option<Replica> {
        self.replicas.first().copied()
    }

    /// The replicas after the move in progress completes, in placement order.
    pub fn target(&self) -> Vec<Replica> {
        let Some(moving) = self.moving else { return self.replicas.clone() };
        let joining = moving.joining.filter(|_| !moving.turned_back);
        // Cancelling a rebuild doesn't bring the old replica back.
        let leaving = moving.leaving.filter(|_| !moving.turned_back || moving.is_rebuild());
        let mut target = self.replicas.clone();
        match leaving.and_then(|leaving| target.iter().position(|replica| *replica == leaving)) {
            Some(rank) => _ = target.splice(rank..=rank, joining),
            None => target.extend(joining),
        }
        target
    }

    /// The replicas that should exist on nodes now, including a joining one.
    pub fn present(&self) -> impl Iterator<Item = Replica> {
        let renewed = self.moving.filter(Move::is_rebuild).and_then(|moving| moving.leaving);
        let joining = self.moving.and_then(|moving| moving.joining);
        self.replicas.iter().copied().filter(move |replica| Some(*replica) != renewed).chain(joining)
    }

    /// The group's replica that is currently assigned to this node.
    pub fn replica_on(&self, node: NodeId) -> Option<Replica> {
        self.present().find(|replica| replica.node == node)
    }
}
