//! A replica's reports on its group and its progress.

use std::collections::BTreeMap;

use quorate_model::{IndexBlock, Offset, Replica, ReplicaId};
use quorate_storage::EntryId;

/// A group's leader, as last known to this replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The leader. `None` during an election.
    pub leader: Option<Replica>,
    /// The Raft term. Of two values, the one with the higher term is newer.
    pub term: u64,
    /// Whether this replica is the leader.
    pub is_self: bool,
}

/// How far a replica has applied its log.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Index of the last applied entry.
    pub applied_index: Option<u64>,
    /// Offset of the oldest record kept.
    pub log_start: Offset,
    /// Start of the oldest stored log segment. Records from here up to `log_start` are removed, and count as deleted.
    pub(crate) stored_start: Offset,
    /// Offset below which no Kafka transaction is open. For all readers but `read_uncommitted`, the log ends here.
    pub stable: Offset,
    /// The end of the log.
    pub end: Offset,
    /// Offset that the next record will get. It is beyond `end` if a restore or promotion has left offsets unused at
    /// the end of the log, and no record was appended since.
    pub append_offset: Offset,
    /// Offset before which a client has removed all messages.
    pub removed_before: Offset,
    /// Bytes of all record batches kept.
    pub bytes: u64,
    /// The part of `bytes` that isn't only in the tier.
    pub local_bytes: u64,
    /// Number of seeks by the partition's subscriptions.
    pub seeks: u64,
    /// Number of commands that deleted or removed messages of the partition.
    pub deletions: u64,
    /// Upper limit on the number of offsets between `log_start` and `end` that have no readable record.
    pub deleted: u64,
    /// Number of deleted records that no rewrite has removed.
    pub deleted_and_stored: u64,
    /// Offset before which the replica can't read yet, because it is still receiving the copies of a rewrite.
    pub incomplete_below: Offset,
    /// Offset before which a rewrite has moved the records, so that their index rows may name the wrong log entry.
    pub(crate) moved_below: Offset,
    /// Offset before which no key has two records.
    pub compacted_offset: Offset,
    /// Offset after the last tombstone that compaction has removed.
    pub tombstone_floor: Offset,
    /// The open index block, which covers the newest entries and isn't in storage yet. `None` for the metadata group.
    pub open_index_block: Option<IndexBlock>,
    /// Inputs of retention: total bytes ever appended, and the time of the open log segment's first record.
    pub(crate) appended_bytes: u64,
    pub(crate) open_since_ms: Option<u64>,
}

/// A replica's view of its group, for metrics and operators.
#[derive(Clone, Debug)]
pub struct GroupStatus {
    /// `leader`, `follower`, `candidate`, `learner` or `shutdown`.
    pub role: &'static str,
    /// Current Raft term.
    pub term: u64,
    /// Index of the last entry in the log.
    pub last_log_index: u64,
    /// Index of the last entry known to be committed.
    pub committed_index: u64,
    /// Index of the last applied entry.
    pub applied_index: u64,
    /// On the leader: entries that each other replica still lacks.
    pub lag: BTreeMap<ReplicaId, u64>,
}

/// A replica's log positions, for checking Raft's invariants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Marks {
    /// Current Raft term.
    pub term: u64,
    /// Whether the replica leads in that term.
    pub leads: bool,
    /// Index of the last entry in the log.
    pub last_index: Option<u64>,
    /// The last entry that the replica knows to be committed.
    pub committed: Option<EntryId>,
    /// The last entry that it has applied.
    pub applied: Option<EntryId>,
    /// The last entry that its newest snapshot covers.
    pub snapshot: Option<EntryId>,
    /// The last entry purged from its log.
    pub purged: Option<EntryId>,
    /// Counters of its state, equal on all replicas at the same applied index.
    pub counts: Counts,
}

/// Counters that are equal on replicas with the same state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// The applied index at which the counters were read.
    pub applied_index: Option<u64>,
    /// Offset that the next record will get.
    pub end: Offset,
    /// Bytes of all record batches kept.
    pub bytes: u64,
    /// Bytes of all record batches ever accepted.
    pub appended_bytes: u64,
    /// When the first record of the open log segment was proposed.
    pub open_since_ms: Option<u64>,
}
