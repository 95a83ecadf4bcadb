//! Applies commands that move replicas.

use crate::ids::{GroupId, NodeId, ReplicaId};
use crate::legacy::UNPINNING_LEVEL;
use crate::limits::MOVES_MAX;
use crate::meta::{ClusterRejected, MetaMachine, MetaReply, Move, PartitionState, Replica, ReplicaCommand};
use crate::sabotage::{Bug, is_planted};

impl MetaMachine {
    pub(in crate::meta) fn apply_to_replicas(&mut self, command: ReplicaCommand) -> Result<MetaReply, ClusterRejected> {
        let changed = match command {
            ReplicaCommand::Bootstrap { replicas } => {
                let first = self.metadata.replicas.is_empty();
                if first {
                    self.metadata.replicas = replicas;
                }
                first
            }
            ReplicaCommand::Move { group, join, leave } => self.begin_move(group, join, leave)?,
            ReplicaCommand::CancelMove { group } => {
                let moving = self.group(group)?.moving.ok_or(ClusterRejected::NoSuchMove { group })?;
                let is_new = !moving.turned_back;
                self.change_group(group, |state| state.moving = Some(Move { turned_back: true, ..moving }));
                if is_new && !moving.is_rebuild() && self.nodes.level >= UNPINNING_LEVEL {
                    self.unpin(group);
                }
                is_new
            }
            ReplicaCommand::Moved { group, voters } => self.end_move(group, &voters)?,
            ReplicaCommand::Prefer { group, node } => {
                let state = self.group(group)?;
                let rank = state.replicas.iter().position(|replica| replica.node == node);
                let rank = rank.ok_or(ClusterRejected::HoldsNone { group, node })?;
                self.change_group(group, |state| state.replicas[..=rank].rotate_right(1));
                rank > 0
            }
        };
        Ok(self.reply_with_version(changed))
    }

    /// Validates and records a move. Returns `false` if the same move is already in progress, or if it moves nothing.
    fn begin_move(
        &mut self,
        group: GroupId,
        join: Option<NodeId>,
        leave: Option<NodeId>,
    ) -> Result<bool, ClusterRejected> {
        let state = self.group(group)?;
        if let Some(moving) = state.moving {
            let asked_before = (moving.joining.map(|it| it.node), moving.leaving.map(|it| it.node)) == (join, leave);
            return if asked_before { Ok(false) } else { Err(ClusterRejected::MoveUnderWay { group }) };
        }
        if usize::from(self.metadata.moving.is_some()) + self.topics.counts().moves >= MOVES_MAX {
            return Err(ClusterRejected::TooManyMoves);
        }

        let held = |node| state.replicas.iter().copied().find(|replica| replica.node == node);
        let leaving = leave.map(|node| held(node).ok_or(ClusterRejected::HoldsNone { group, node })).transpose()?;
        // A replica that is rebuilt in place is deleted at once, so the others must form a majority without it.
        let least = if join == leave { 3 } else { 2 };
        if leaving.is_some() && (join.is_none() || join == leave) && state.replicas.len() < least {
            return Err(ClusterRejected::LastReplica { group });
        }
        if let Some(node) = join {
            self.known_node(node)?;
            if join != leave && held(node).is_some() {
                return Err(ClusterRejected::HoldsOne { group, node });
            }
            if self.nodes.draining.contains_key(&node) {
                return Err(ClusterRejected::Draining { node });
            }
        }

        if join.is_none() && leaving.is_none() {
            return Ok(false);
        }
        let reused = leaving.filter(|_| is_planted(Bug::ReplicaIdReused)).map(|leaving| leaving.id);
        let joining = join.map(|node| Replica { id: reused.unwrap_or_else(|| self.allocate_replica()), node });
        self.change_group(group, |state| state.moving = Some(Move { joining, leaving, turned_back: false }));
        Ok(true)
    }

    /// Completes a move if the voters that the group's leader reports match the move's target.
    fn end_move(&mut self, group: GroupId, voters: &[ReplicaId]) -> Result<bool, ClusterRejected> {
        let state = self.group(group)?;
        let target = state.target();
        let mut wanted: Vec<ReplicaId> = target.iter().map(|replica| replica.id).collect();
        wanted.sort_unstable();
        if wanted != voters {
            return Err(ClusterRejected::NoSuchMove { group });
        }
        if state.moving.is_none() {
            return Ok(false);
        }
        self.change_group(group, |state| {
            state.moving = None;
            state.replicas = target;
            state.moves = state.moves.saturating_add(1);
        });
        Ok(true)
    }

    pub(in crate::meta) fn allocate_replica(&mut self) -> ReplicaId {
        let id = self.next_replica;
        self.next_replica = ReplicaId::new(id.get() + 1);
        id
    }

    /// Every Raft group, the metadata group first.
    pub(in crate::meta) fn groups(&self) -> impl Iterator<Item = &PartitionState> {
        std::iter::once(&self.metadata).chain(self.topics.values().flat_map(|topic| &topic.partitions))
    }

    fn group(&self, group: GroupId) -> Result<&PartitionState, ClusterRejected> {
        if group == GroupId::METADATA {
            return Ok(&self.metadata);
        }
        let partition = self.topics.partition_of(group);
        let state = partition.and_then(|it| self.topics.with_id(it.topic)?.partition(it.index));
        state.ok_or(ClusterRejected::GroupNotFound { group })
    }

    /// Changes the placement of a Raft group, if that group exists.
    fn change_group(&mut self, group: GroupId, change: impl FnOnce(&mut PartitionState)) {
        if group == GroupId::METADATA {
            change(&mut self.metadata);
        } else if let Some(partition) = self.topics.partition_of(group) {
            self.topics.update(partition.topic, |topic| topic.partitions.get_mut(partition.index as usize).map(change));
        }
    }
}
