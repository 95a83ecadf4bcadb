//! Committed offsets, and the offsets that are pending in transactions.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{At, Coordinator, GROUP_ID_BYTES_MAX, Group, GroupRejected, Groups, Membership, ROW_BYTES};
use crate::ids::PartitionId;
use crate::sabotage::{Bug, is_planted};

/// Maximum length of the metadata that is committed with an offset.
pub const OFFSET_METADATA_BYTES_MAX: usize = 4_096;

/// The bytes that an open transaction counts in a group, in addition to its offsets. They include a copy of the group's
/// id in the index by producer.
const TRANSACTION_BYTES: usize = ROW_BYTES + GROUP_ID_BYTES_MAX;

pub(super) type Offsets = BTreeMap<PartitionId, CommittedOffset>;

/// An offset to commit. It need not lie in the partition's log, and may be below the previous one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewOffset {
    /// The partition.
    pub partition: PartitionId,
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch that the client knows for the last consumed record, or -1.
    pub leader_epoch: i32,
    /// Any text of the client.
    pub metadata: String,
}

/// A stored offset.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommittedOffset {
    /// The offset of the next record to consume.
    pub offset: i64,
    /// The leader epoch that the client sent, or -1.
    pub leader_epoch: i32,
    /// Any text of the client.
    pub metadata: String,
    /// When the offset was committed.
    pub time_ms: u64,
    /// The index of the log entry that stored the offset.
    pub index: u64,
}

/// The client that commits offsets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Committer {
    /// The client's member id; empty if it is no member.
    pub member_id: String,
    /// The client's instance id, if it is a static member.
    pub instance_id: Option<String>,
    /// The generation of a classic group, or the member epoch; negative if it is no member.
    pub generation: i32,
}

/// A request to store offsets. All of them are stored, or none.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OffsetCommit {
    /// The group's id.
    pub group: String,
    /// The client.
    pub by: Committer,
    /// The offsets. If two are for the same partition, the later one is stored.
    pub offsets: Vec<NewOffset>,
}

impl Committer {
    /// A client that is no member: a consumer that assigns partitions to itself, or an administrator.
    pub fn outsider() -> Self {
        Self { member_id: String::new(), instance_id: None, generation: -1 }
    }

    /// Whether the client claims no membership.
    pub fn is_outsider(&self) -> bool {
        self.generation < 0 && self.member_id.is_empty() && self.instance_id.is_none()
    }
}

impl OffsetCommit {
    /// An estimate of the encoded size.
    pub fn bytes(&self) -> usize {
        let names = self.group.len() + self.by.member_id.len() + self.by.instance_id.as_ref().map_or(0, String::len);
        ROW_BYTES + names + self.offsets.iter().map(NewOffset::bytes).sum::<usize>()
    }
}

impl NewOffset {
    pub(super) fn bytes(&self) -> usize {
        ROW_BYTES + self.metadata.len()
    }
}

impl CommittedOffset {
    fn bytes(&self) -> usize {
        ROW_BYTES + self.metadata.len()
    }
}

impl Groups {
    /// The size that committing these offsets would add.
    pub fn growth(&self, id: &str, offsets: &[NewOffset]) -> usize {
        let stored = |new: &NewOffset| self.get(id)?.offsets.get(&new.partition).map(CommittedOffset::bytes);
        let added = offsets.iter().map(|new| new.bytes().saturating_sub(stored(new).unwrap_or(0)));
        self.creation_bytes(id) + added.sum::<usize>()
    }

    /// Checks that a client may commit offsets for a group.
    pub fn check_commit(&self, id: &str, by: &Committer, transactional: bool) -> Result<(), GroupRejected> {
        match self.get(id) {
            group if by.generation < 0 && group.is_none_or(Group::is_empty) => Ok(()),
            None => Err(GroupRejected::NotFound),
            Some(Group { membership: Membership::Classic(group), .. }) => group.check_commit(by, transactional),
            Some(Group { membership: Membership::Consumer(group), .. }) => group.check_commit(by, transactional),
        }
    }
}

impl Group {
    /// Adds up the sizes of the committed and pending offsets.
    pub(super) fn measure_offsets(&self) -> usize {
        let all = self.pending.values().chain([&self.offsets]).flat_map(Offsets::values);
        self.pending.len() * TRANSACTION_BYTES + all.map(CommittedOffset::bytes).sum::<usize>()
    }

    /// Removes the committed and pending offsets of these partitions, unless they were stored after `through_index`.
    pub(super) fn remove_offsets(&mut self, partitions: &[PartitionId], through_index: u64) {
        for offsets in self.pending.values_mut().chain([&mut self.offsets]) {
            for partition in partitions {
                if let Some(bytes) = offsets.get(partition).filter(|it| it.index <= through_index).map(|it| it.bytes())
                {
                    self.offsets_bytes = self.offsets_bytes.saturating_sub(bytes);
                    offsets.remove(partition);
                }
            }
        }
    }
}

impl Coordinator {
    pub(super) fn commit(&mut self, at: At, commit: OffsetCommit) -> Result<(), GroupRejected> {
        let OffsetCommit { group: id, by, offsets } = commit;
        if !is_planted(Bug::CommitFencedOutsideApply) {
            self.groups.check_commit(&id, &by, false)?;
        }
        self.store_offsets(at, &id, offsets)
    }

    pub(super) fn store_offsets(&mut self, at: At, id: &str, offsets: Vec<NewOffset>) -> Result<(), GroupRejected> {
        if offsets.is_empty() {
            return Ok(());
        }
        let offsets = stored(at, offsets);
        let growth = growth(self.groups.get(id).map(|group| &group.offsets), &offsets);
        self.check_space(self.groups.creation_bytes(id) + growth)?;
        self.groups.change(at, id, |group| merge(&mut group.offsets, offsets, &mut group.offsets_bytes));
        Ok(())
    }

    /// Stores the offsets of a producer's open transaction as pending. They become the group's committed offsets only
    /// when [`Coordinator::end_pending`] commits them.
    pub(super) fn commit_pending(&mut self, at: At, producer: u64, commit: OffsetCommit) -> Result<(), GroupRejected> {
        let OffsetCommit { group: id, by, offsets } = commit;
        self.groups.check_commit(&id, &by, true)?;
        if offsets.is_empty() {
            return Ok(());
        }
        let offsets = stored(at, offsets);
        let before = self.groups.get(&id).and_then(|group| group.pending.get(&producer));
        let opening = if before.is_none() { TRANSACTION_BYTES } else { 0 };
        self.check_space(self.groups.creation_bytes(&id) + opening + growth(before, &offsets))?;
        self.groups.change(at, &id, |group| {
            group.offsets_bytes += opening;
            merge(group.pending.entry(producer).or_default(), offsets, &mut group.offsets_bytes);
        });
        self.groups.pending.entry(producer).or_default().insert(id);
        Ok(())
    }

    /// Commits or drops a producer's pending offsets in all groups. A pending offset doesn't replace one that was
    /// committed after it. This never increases the state's size, so it needs no check of the limit.
    pub(super) fn end_pending(&mut self, at: At, producer: u64, commit: bool) {
        for id in self.groups.pending.remove(&producer).unwrap_or_default() {
            self.groups.change(at, &id, |group| {
                let Some(offsets) = group.pending.remove(&producer) else { return };
                let bytes = TRANSACTION_BYTES + offsets.values().map(CommittedOffset::bytes).sum::<usize>();
                group.offsets_bytes = group.offsets_bytes.saturating_sub(bytes);
                if commit {
                    merge(&mut group.offsets, offsets, &mut group.offsets_bytes);
                }
            });
        }
    }
}

fn stored(At { index, time_ms }: At, offsets: Vec<NewOffset>) -> Offsets {
    let stored = |NewOffset { partition, offset, leader_epoch, metadata }| {
        (partition, CommittedOffset { offset, leader_epoch, metadata, time_ms, index })
    };
    offsets.into_iter().map(stored).collect()
}

/// The size that storing `new` would add to `present`.
fn growth(present: Option<&Offsets>, new: &Offsets) -> usize {
    let replaced: usize = new.keys().filter_map(|partition| present?.get(partition)).map(CommittedOffset::bytes).sum();
    new.values().map(CommittedOffset::bytes).sum::<usize>().saturating_sub(replaced)
}

/// Stores each of `new` unless `present` has a later offset for its partition, and keeps `bytes` up to date.
fn merge(present: &mut Offsets, new: Offsets, bytes: &mut usize) {
    for (partition, offset) in new {
        if present.get(&partition).is_none_or(|present| present.index <= offset.index) {
            *bytes += offset.bytes();
            *bytes = bytes.saturating_sub(present.insert(partition, offset).map_or(0, |replaced| replaced.bytes()));
        }
    }
}
