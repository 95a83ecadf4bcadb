//! The stored state of consumer groups, and the commands that change it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use serde::{Deserialize, Serialize};

use super::consumer::ConsumerGroup;
use super::offsets::Offsets;
use super::{
    At, ClassicChange, ClassicGroup, CommittedOffset, Coordinator, GroupRejected, NewOffset, OffsetCommit, ROW_BYTES,
};
use crate::ids::PartitionId;
use crate::invariant::{Violation, require};

/// The consumer groups of one coordinator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Groups {
    rows: BTreeMap<String, Group>,
    /// For each producer, the groups in which it may have pending offsets.
    pub(super) pending: BTreeMap<u64, BTreeSet<String>>,
    /// The sum of the sizes of all groups.
    bytes: usize,
}

/// A consumer group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Group {
    /// The group's members.
    pub membership: Membership,
    /// The group's committed offsets. They may include offsets of topics that were deleted.
    pub offsets: BTreeMap<PartitionId, CommittedOffset>,
    /// When the group lost its last member, or was created without one. `None` while it has members.
    pub empty_since_ms: Option<u64>,
    /// The offsets of open transactions, by producer id.
    pub(super) pending: BTreeMap<u64, Offsets>,
    /// The size of `membership`.
    membership_bytes: usize,
    /// The size of `offsets` and `pending`.
    pub(super) offsets_bytes: usize,
}

/// The members of a group. A group changes its protocol only while it is empty.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Membership {
    /// The members use JoinGroup. A group that only stores offsets has this variant too.
    Classic(ClassicGroup),
    /// The members use the protocol of KIP-848.
    Consumer(ConsumerGroup),
}

/// A command for the offsets of any group, or for the members of a classic group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum GroupCommand {
    /// Store offsets. A client that claims no membership also creates the group if it doesn't exist.
    Commit(OffsetCommit),
    /// Change the members of a classic group. Creates the group, or converts an empty one.
    Classic {
        /// The group's id.
        group: String,
        /// The revision that the group must have; 0 if it is not a classic group yet.
        revision: u64,
        /// The change.
        change: ClassicChange,
    },
    /// Store and remove the offsets of topics that are being restored or mirrored, even if the group has members.
    /// Restarts the expiry of the group's offsets. A group that has neither members nor offsets afterwards is deleted.
    Import {
        /// The group's id.
        group: String,
        /// The offsets to store.
        offsets: Vec<NewOffset>,
        /// The partitions whose offsets are removed.
        removed: Vec<PartitionId>,
    },
    /// Remove committed and pending offsets.
    RemoveOffsets {
        /// The group's id.
        group: String,
        /// The partitions whose offsets are removed.
        partitions: Vec<PartitionId>,
        /// Offsets that were committed after this log index are kept.
        through_index: u64,
    },
    /// Delete a group without members.
    Delete {
        /// The group's id.
        group: String,
        /// Whether the group is deleted even if it has offsets.
        with_offsets: bool,
    },
}

impl GroupCommand {
    /// An estimate of the encoded size.
    pub fn bytes(&self) -> usize {
        match self {
            Self::Commit(commit) => commit.bytes(),
            Self::Classic { group, change, .. } => ROW_BYTES + group.len() + change.bytes(),
            Self::Import { group, offsets, removed } => {
                let offsets: usize = offsets.iter().map(NewOffset::bytes).sum();
                ROW_BYTES + group.len() + offsets + size_of_val(removed.as_slice())
            }
            Self::RemoveOffsets { group, partitions, .. } => {
                ROW_BYTES + group.len() + size_of_val(partitions.as_slice())
            }
            Self::Delete { group, .. } => ROW_BYTES + group.len(),
        }
    }
}

impl Group {
    /// The size that the group adds to its coordinator's state.
    pub fn row_bytes(&self, id: &str) -> usize {
        ROW_BYTES + id.len() + self.bytes()
    }

    fn new(time_ms: u64) -> Self {
        Self {
            membership: Membership::Classic(ClassicGroup::default()),
            offsets: BTreeMap::new(),
            empty_since_ms: Some(time_ms),
            pending: BTreeMap::new(),
            membership_bytes: 0,
            offsets_bytes: 0,
        }
    }

    /// Whether the group has no members.
    pub fn is_empty(&self) -> bool {
        match &self.membership {
            Membership::Classic(group) => group.members.is_empty(),
            Membership::Consumer(group) => group.is_empty(),
        }
    }

    /// Whether an open transaction has an offset for this partition.
    pub fn is_pending(&self, partition: PartitionId) -> bool {
        self.pending.values().any(|offsets| offsets.contains_key(&partition))
    }

    /// The members, if the group is a classic one.
    pub fn classic(&self) -> Option<&ClassicGroup> {
        if let Membership::Classic(group) = &self.membership { Some(group) } else { None }
    }

    /// The members, if the group uses the protocol of KIP-848.
    pub fn consumer(&self) -> Option<&ConsumerGroup> {
        if let Membership::Consumer(group) = &self.membership { Some(group) } else { None }
    }

    fn bytes(&self) -> usize {
        self.membership_bytes + self.offsets_bytes
    }

    /// Updates `membership_bytes` and `empty_since_ms` after a change of `membership`.
    fn follow_membership(&mut self, time_ms: u64) {
        self.membership_bytes = match &self.membership {
            Membership::Classic(group) => group.bytes(),
            Membership::Consumer(group) => group.bytes(),
        };
        self.empty_since_ms = self.is_empty().then(|| self.empty_since_ms.unwrap_or(time_ms));
    }
}

impl Groups {
    /// The group with this id.
    pub fn get(&self, id: &str) -> Option<&Group> {
        self.rows.get(id)
    }

    /// All groups, in the order of their ids.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &Group)> {
        self.rows.iter().map(|(id, group)| (id.as_str(), group))
    }

    /// The groups whose ids come after `id`, in order.
    pub fn after<'a>(&'a self, id: &str) -> impl Iterator<Item = (&'a str, &'a Group)> + use<'a> {
        self.rows.range::<str, _>((Bound::Excluded(id), Bound::Unbounded)).map(|(id, group)| (id.as_str(), group))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// The total size of the groups whose ids `is_selected` accepts.
    pub fn bytes_of(&self, is_selected: impl Fn(&str) -> bool) -> usize {
        self.iter().filter(|(id, _)| is_selected(id)).map(|(id, group)| group.row_bytes(id)).sum()
    }

    /// The size that creating the group would add; 0 if it exists.
    pub(super) fn creation_bytes(&self, id: &str) -> usize {
        if self.rows.contains_key(id) { 0 } else { ROW_BYTES + id.len() }
    }

    /// Changes a group, which is created if it doesn't exist.
    pub(super) fn change<T>(&mut self, at: At, id: &str, change: impl FnOnce(&mut Group) -> T) -> T {
        self.bytes += self.creation_bytes(id);
        let group = self.rows.entry(id.to_owned()).or_insert_with(|| Group::new(at.time_ms));
        let before = group.bytes();
        let outcome = change(group);
        self.bytes = (self.bytes + group.bytes()).saturating_sub(before);
        outcome
    }

    fn delete(&mut self, id: &str, with_offsets: bool) -> Result<(), GroupRejected> {
        let group = self.rows.get(id).ok_or(GroupRejected::NotFound)?;
        if !group.is_empty() {
            return Err(GroupRejected::NotEmpty);
        }
        if !with_offsets && group.offsets_bytes > 0 {
            return Err(GroupRejected::Outdated);
        }
        for producer in group.pending.keys() {
            if self.pending.get_mut(producer).is_some_and(|groups| groups.remove(id) && groups.is_empty()) {
                self.pending.remove(producer);
            }
        }
        self.bytes = self.bytes.saturating_sub(ROW_BYTES + id.len() + group.bytes());
        self.rows.remove(id);
        Ok(())
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        for (id, group) in &self.rows {
            let mut owned = BTreeSet::new();
            let members = group.consumer().into_iter().flat_map(ConsumerGroup::members);
            let is_exclusive = members.flat_map(|(_, member)| member.owned()).all(|partition| owned.insert(partition));
            require("a partition has one owner in a group", is_exclusive)?;
            require("exactly the empty groups can expire", group.is_empty() == group.empty_since_ms.is_some())?;
            require("a group's offsets count with their size", group.offsets_bytes == group.measure_offsets())?;
            let is_indexed = |producer| self.pending.get(producer).is_some_and(|groups| groups.contains(id));
            require("pending offsets are indexed by producer", group.pending.keys().all(is_indexed))?;
        }
        let exist = self.pending.values().flatten().all(|id| self.rows.contains_key(id));
        require("only existing groups have pending offsets", exist)?;
        let bytes: usize = self.iter().map(|(id, group)| group.row_bytes(id)).sum();
        require("all groups count with their size", self.bytes == bytes)
    }
}

impl Coordinator {
    pub(super) fn apply_group(&mut self, at: At, command: GroupCommand) -> Result<(), GroupRejected> {
        match command {
            GroupCommand::Commit(commit) => self.commit(at, commit),
            GroupCommand::Classic { group, revision, change } => {
                self.change_classic_group(at, &group, revision, change)
            }
            GroupCommand::Import { group: id, offsets, removed } => {
                self.store_offsets(at, &id, offsets)?;
                let is_unused = self.groups.get(&id).is_some()
                    && self.groups.change(at, &id, |group| {
                        group.remove_offsets(&removed, u64::MAX);
                        group.empty_since_ms = group.is_empty().then_some(at.time_ms);
                        group.is_empty() && group.offsets_bytes == 0
                    });
                if is_unused { self.groups.delete(&id, false) } else { Ok(()) }
            }
            GroupCommand::RemoveOffsets { group, partitions, through_index } => {
                self.groups.get(&group).ok_or(GroupRejected::NotFound)?;
                self.groups.change(at, &group, |group| group.remove_offsets(&partitions, through_index));
                Ok(())
            }
            GroupCommand::Delete { group, with_offsets } => self.groups.delete(&group, with_offsets),
        }
    }

    fn change_classic_group(
        &mut self,
        at: At,
        id: &str,
        revision: u64,
        change: ClassicChange,
    ) -> Result<(), GroupRejected> {
        let row = self.groups.get(id);
        if row.and_then(Group::consumer).is_some_and(|group| !group.is_empty()) {
            return Err(GroupRejected::OtherProtocol);
        }
        // The change is applied to a copy, so that a rejection changes nothing. The copy shares the members' metadata.
        let mut changed = row.and_then(Group::classic).cloned().unwrap_or_default();
        if changed.revision != revision {
            return Err(GroupRejected::Outdated);
        }
        changed.apply(change);
        let growth = changed.bytes().saturating_sub(row.map_or(0, |row| row.membership_bytes));
        self.check_space(self.groups.creation_bytes(id) + growth)?;
        self.set_membership(at, id, Membership::Classic(changed));
        Ok(())
    }

    /// Changes a group that uses the protocol of KIP-848. If `change` succeeds, the group is created, or converted from
    /// an empty classic one.
    pub(super) fn change_consumer_group<T, E: From<GroupRejected>>(
        &mut self,
        at: At,
        id: &str,
        change: impl FnOnce(&mut ConsumerGroup) -> Result<T, E>,
    ) -> Result<T, E> {
        match self.groups.get(id) {
            Some(row) if row.consumer().is_some() => self.groups.change(at, id, |row| {
                let Membership::Consumer(group) = &mut row.membership else {
                    return Err(GroupRejected::OtherProtocol.into());
                };
                let outcome = change(group);
                row.follow_membership(at.time_ms);
                outcome
            }),
            Some(row) if !row.is_empty() => Err(GroupRejected::OtherProtocol.into()),
            _ => {
                let mut group = ConsumerGroup::default();
                let outcome = change(&mut group)?;
                self.set_membership(at, id, Membership::Consumer(group));
                Ok(outcome)
            }
        }
    }

    fn set_membership(&mut self, at: At, id: &str, membership: Membership) {
        self.groups.change(at, id, |row| {
            row.membership = membership;
            row.follow_membership(at.time_ms);
        });
    }
}
