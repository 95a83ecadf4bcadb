//! Applies journal frames to RocksDB. Both the writer and recovery use it.

use std::sync::Arc;

use quorate_model::ReplicaId;
use rocksdb::{DB, WriteBatch};

use super::checksum;
use super::files::JournalFiles;
use super::frame::{Frame, Kind, Operation};
use super::rows::{Extent, Pointer, Progress, Summary};
use crate::engine::Table;
use crate::error::StorageError;
use crate::keys;
use crate::rocks::{Families, stall};

/// Minimum size of an entry that stays in the journal behind a pointer. Smaller entries are copied into RocksDB, which
/// sorts them by replica: in the journal, reading each would cost a whole page.
const POINTER_ENTRY_BYTES_MIN: usize = 4096;

pub(super) struct Indexer {
    pub(super) db: Arc<DB>,
    pub(super) files: Arc<JournalFiles>,
    pub(super) progress: Progress,
    /// Summary of the open file so far.
    summary: Summary,
    /// Whether recovery has skipped damaged frames of the open file. Rows may point into them, although `summary`
    /// doesn't list their entries.
    has_skipped_pointers: bool,
}

impl Indexer {
    pub(super) fn new(db: &Arc<DB>, files: &Arc<JournalFiles>, progress: Progress) -> Indexer {
        let db = Arc::clone(db);
        let files = Arc::clone(files);
        Indexer { db, files, progress, summary: Summary::default(), has_skipped_pointers: false }
    }

    /// Offset of the next frame in the open file.
    pub(super) fn offset(&self) -> u64 {
        self.summary.bytes
    }

    /// Adds the next frame of the open file to its summary, and writes its rows unless the database has them already.
    pub(super) fn apply(&mut self, frame: &Frame<'_>, is_synced: bool) -> Result<(), StorageError> {
        self.apply_operations(frame.header.number, frame.bytes.len(), &frame.operations()?, is_synced)
    }

    /// Like [`Indexer::apply`], for the frame of commit `number`, which is `len` bytes long.
    pub(super) fn apply_operations(
        &mut self,
        number: u64,
        len: usize,
        operations: &[Operation<'_>],
        is_synced: bool,
    ) -> Result<(), StorageError> {
        let db = Arc::clone(&self.db);
        let families = Families::of(&db)?;
        let mut batch = WriteBatch::default();
        for op in operations {
            let family = families.get(op.table);
            match op.kind {
                Kind::Put => match is_synced.then(|| self.point_at(op)).flatten() {
                    Some(pointer) => batch.put_cf(family, op.key, pointer.to_row()),
                    None => batch.put_cf(family, op.key, op.value),
                },
                Kind::Delete => batch.delete_cf(family, op.key),
                Kind::DeleteRange => batch.delete_range_cf(family, op.key, op.value),
            }
        }
        self.summary.bytes += len as u64;
        if number <= self.progress.applied {
            return Ok(());
        }
        self.progress.applied = number;
        if is_synced {
            self.progress.synced = number;
        }
        self.write(&families, batch)
    }

    /// Skips damaged frames of the open file, whose rows the database already has.
    pub(super) fn skip(&mut self, bytes: usize, may_have_pointers: bool) {
        self.summary.bytes += bytes as u64;
        self.has_skipped_pointers |= may_have_pointers;
    }

    /// Returns a pointer to the value if it is a large log entry.
    fn point_at(&mut self, op: &Operation<'_>) -> Option<Pointer> {
        let len = op.value.len();
        if op.table != Table::Log || len < POINTER_ENTRY_BYTES_MIN {
            return None;
        }
        self.summary.add(keys::replica_of(op.key)?, keys::entry_index(op.key)?, len as u64);
        let offset = self.offset() + op.value_at as u64;
        Some(Pointer { file: self.progress.open_file, offset, len, crc: checksum(op.value) })
    }

    /// Stores the summary of the open file, which must be synced, and moves on to the file `next`.
    pub(super) fn seal(&mut self, next: u64) -> Result<(), StorageError> {
        let families = Families::of(&self.db)?;
        let mut batch = WriteBatch::default();
        let mut summary = std::mem::take(&mut self.summary);
        if std::mem::take(&mut self.has_skipped_pointers) {
            // The row of any log entry may point into the damaged frames that recovery has skipped. So the file's
            // summary lists every index of every replica's log. The garbage collector finds out which rows really point
            // there.
            let whole_log = |replica| (replica, Extent { first: 0, last: u64::MAX - 1, bytes: 0 });
            summary.extents = self.replicas(&families)?.into_iter().map(whole_log).collect();
            // The size is at least 1, so that a summary is stored even if the whole file is missing.
            summary.bytes = summary.bytes.max(1);
        }
        if summary.bytes > 0 {
            batch.put_cf(families.get(Table::Node), keys::journal_file(self.progress.open_file), summary.to_row());
        }
        self.progress.open_file = next;
        self.write(&families, batch)
    }

    /// Lists the replicas that have log entries.
    fn replicas(&self, families: &Families<'_>) -> Result<Vec<ReplicaId>, StorageError> {
        let mut cursor = self.db.raw_iterator_cf(families.get(Table::Log));
        let mut replicas = Vec::new();
        cursor.seek_to_first();
        while let Some(replica) = cursor.key().and_then(keys::replica_of) {
            replicas.push(replica);
            cursor.seek(keys::entry(replica, u64::MAX));
        }
        cursor.status()?;
        Ok(replicas)
    }

    fn write(&self, families: &Families<'_>, mut batch: WriteBatch) -> Result<(), StorageError> {
        batch.put_cf(families.get(Table::Node), keys::journal_progress(), self.progress.to_row());
        let _rows = self.files.lock_rows();
        stall::write_without_wal(&self.db, batch)
    }
}
