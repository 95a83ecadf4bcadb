//! The errors of opening a data directory, and of reading and writing it.

use std::path::PathBuf;

use quorate_model::ReplicaId;

use crate::engine::Table;
use crate::entry::EntryId;

/// A failed read or write. No variant is retryable: the replica, or the whole process, must stop.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum StorageError {
    /// The engine found a checksum mismatch or inconsistent structures.
    #[error("the database is corrupt: {detail}")]
    Corruption {
        /// The engine's error message.
        detail: String,
    },
    /// The file system is full.
    #[error("no space left on the disk: {detail}")]
    DiskFull {
        /// The engine's error message.
        detail: String,
    },
    /// A read, write or sync failed in the operating system.
    #[error("disk input or output failed: {detail}")]
    Io {
        /// The engine's error message.
        detail: String,
    },
    /// A row passed its checksum, but this version can't decode it.
    #[error("a row of table {} is malformed: {why}", table.name())]
    MalformedRow {
        /// The row's table.
        table: Table,
        /// The reason why decoding failed.
        why: String,
    },
    /// A replica's log lacks an entry between its first and last entries.
    #[error("the log of replica {replica} has a hole: entry {expected} is missing")]
    Hole {
        /// The affected replica.
        replica: ReplicaId,
        /// The index of the missing entry.
        expected: u64,
    },
    /// A replica's checkpoint is ahead of its log, which means that durable entries were lost.
    #[error(
        "replica {replica} had applied entry {} but its log ends {}: durable entries were lost, \
         so this replica must be rebuilt under a new replica id",
        applied.index, last.map_or("before the first".to_owned(), |last| format!("at {}", last.index))
    )]
    AppliedBeyondLog {
        /// The affected replica.
        replica: ReplicaId,
        /// The last entry that the checkpoint contains.
        applied: EntryId,
        /// The last entry of the log.
        last: Option<EntryId>,
    },
    /// A closed block is missing from a replica's offset index.
    #[error("the offset index of replica {replica} has no segment for offset {offset}")]
    MissingIndexBlock {
        /// The affected replica.
        replica: ReplicaId,
        /// The offset that no index block covers.
        offset: u64,
    },
    /// The storage was closed, or its writer thread ended.
    #[error("the storage is closed")]
    Closed,
}

impl StorageError {
    /// Returns true if durable data was lost or altered, so that the replica must be rebuilt from its peers. A
    /// malformed row doesn't count: a newer version may have written it.
    pub fn is_damage(&self) -> bool {
        matches!(
            self,
            Self::Corruption { .. }
                | Self::Hole { .. }
                | Self::AppliedBeyondLog { .. }
                | Self::MissingIndexBlock { .. }
        )
    }

    pub(crate) fn malformed(table: Table, why: impl Into<String>) -> StorageError {
        StorageError::MalformedRow { table, why: why.into() }
    }
}

const REBUILD: &str = "rebuild this node from its peers, do not repair it: configure cluster.replace_lost_disk=true \
    (permanently) and cluster.replace_damaged_disk=true, or move the directory aside, join as a new node and run `quorate node replace`";

/// The reason why a data directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The directory is already open, in this process or another.
    #[error("the data directory {} is in use by another process; stop that one first, or choose another directory", dir.display())]
    InUse {
        /// The data directory.
        dir: PathBuf,
    },
    /// The database in the directory is damaged.
    #[error("the data directory {} is corrupt: {detail}; {REBUILD}", dir.display())]
    Corrupt {
        /// The data directory.
        dir: PathBuf,
        /// The engine's error message.
        detail: String,
    },
    /// Recovery found fewer writes than were known to be durable.
    #[error(
        "the data directory {} lost durable writes: {recovered} were recovered where at least {floor} had been synced; \
         {REBUILD}", dir.display()
    )]
    LostWrites {
        /// The data directory.
        dir: PathBuf,
        /// The number of the last write known to be durable.
        floor: u64,
        /// The number of the last recovered write.
        recovered: u64,
    },
    /// The directory has a layout version that this build can't read.
    #[error("the data directory {} has layout version {found}, and this version reads {supported}", dir.display())]
    Layout {
        /// The data directory.
        dir: PathBuf,
        /// The version on disk.
        found: u8,
        /// The version this program writes.
        supported: u8,
    },
    /// The directory has a journal, and the settings forbid one.
    #[error(
        "the data directory {} has a journal, but storage.journal is false: set it to true, or replace this node by \
         one with an empty data directory", dir.display()
    )]
    HasJournal {
        /// The data directory.
        dir: PathBuf,
    },
    /// The key file is unusable, or lacks the directory's master key. The directory isn't damaged.
    #[error("storage.key_file doesn't open the data directory {}: {why}", dir.display())]
    Key {
        /// The data directory.
        dir: PathBuf,
        /// The problem with the key.
        why: String,
    },
    /// An I/O error occurred.
    #[error("cannot open the data directory {}: {detail}", dir.display())]
    Io {
        /// The data directory.
        dir: PathBuf,
        /// The error message of the engine or the operating system.
        detail: String,
    },
}
