use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use rocksdb::{DB, WriteBatch, WriteOptions};

use super::floor::Floor;
use super::journal::{JournalFiles, JournalWriter};
use super::reclaim::Trims;
use super::{Families, flush, quarantine, stall, wal};
use crate::engine::{Durability, LogDevice, RowOp, Table};
use crate::error::StorageError;
use crate::keys;

/// The [`LogDevice`] on RocksDB. `commit` blocks, which is safe because it runs on the dedicated writer thread.
pub(crate) struct RocksDevice {
    /// The file `floor`, which records the last synced write and the length of RocksDB's manifest, so that the next
    /// open notices lost data. It is declared before `db`, so that its final write on drop happens while the database
    /// is still locked.
    floor: Floor,
    trims: Trims,
    /// The last durable commit of the journal. Without a journal, the last synced sequence number of RocksDB.
    synced: Arc<AtomicU64>,
    files: Arc<JournalFiles>,
    /// The journal's writer. It is `None` at feature level 1, where builds without a journal must still be able to open
    /// the directory.
    journal: Option<JournalWriter>,
    /// If false, `journal` stays `None` at every feature level.
    wants_journal: bool,
    has_failed: bool,
    dir: PathBuf,
    db: Arc<DB>,
}

impl RocksDevice {
    pub(super) fn new(
        dir: PathBuf,
        db: Arc<DB>,
        floor: Floor,
        trims: Trims,
        files: Arc<JournalFiles>,
        journal: Option<JournalWriter>,
        wants_journal: bool,
    ) -> RocksDevice {
        // RocksDB has flushed and synced everything that it recovered.
        let synced = journal.as_ref().map_or_else(|| db.latest_sequence_number(), JournalWriter::applied);
        let synced = Arc::new(AtomicU64::new(synced));
        RocksDevice { floor, trims, synced, files, journal, wants_journal, has_failed: false, dir, db }
    }

    /// Returns a handle to the number of the last durable commit.
    pub(super) fn synced(&self) -> Arc<AtomicU64> {
        Arc::clone(&self.synced)
    }

    fn write(&mut self, ops: &[RowOp], durability: Durability) -> Result<(), StorageError> {
        if let Some(journal) = &mut self.journal {
            journal.commit(ops, durability)?;
            if durability == Durability::Synced {
                self.synced.store(journal.synced(), Ordering::Release);
                self.floor.raise(journal.synced())?;
            }
            // The row that marks the directory as an older copy is flushed at once. `peek_older_copy` doesn't read the
            // journal, and the node exits right after writing that row.
            if ops.iter().any(changes_older_copy) {
                flush(&self.db)?;
            }
            if journal.is_full() {
                journal.seal(self.trims.stagger())?;
                self.trims.record_sealed_file();
            }
        } else {
            self.write_through_wal(ops, durability)?;
            if self.wants_journal && ops.iter().any(allows_journal) {
                self.journal = Some(JournalWriter::start(&self.db, &self.files)?);
            }
        }
        self.trims.record(ops);
        Ok(())
    }

    fn write_through_wal(&mut self, ops: &[RowOp], durability: Durability) -> Result<(), StorageError> {
        let families = Families::of(&self.db)?;
        let mut batch = WriteBatch::default();
        // The sync marker must come first, where `wal` looks for it. Only the write-ahead log stores it.
        batch.put_log_data(wal::sync_marker(self.synced.load(Ordering::Acquire)));
        for op in ops {
            match op {
                RowOp::Put { table, key, value } => batch.put_cf(families.get(*table), key, value),
                RowOp::Delete { table, key } => batch.delete_cf(families.get(*table), key),
                RowOp::DeleteRange { table, from, to } => batch.delete_range_cf(families.get(*table), from, to),
            }
        }
        let synced = durability == Durability::Synced;
        if synced && ops.is_empty() {
            // An empty batch would not reach the WAL, and so would not sync the writes before it.
            self.db.flush_wal(true)?;
        } else {
            let mut options = WriteOptions::default();
            options.set_sync(synced);
            stall::write(&self.db, batch, options)?;
        }
        if synced {
            let sequence = self.db.latest_sequence_number();
            self.synced.store(sequence, Ordering::Release);
            self.floor.raise(sequence)?;
        }
        Ok(())
    }
}

fn allows_journal(op: &RowOp) -> bool {
    matches!(op, RowOp::Put { table: Table::Node, key, value } if *key == keys::layout() && **value == [keys::LAYOUT_JOURNAL])
}

fn changes_older_copy(op: &RowOp) -> bool {
    match op {
        RowOp::Put { table: Table::Node, key, .. } | RowOp::Delete { table: Table::Node, key } => {
            *key == keys::older_copy()
        }
        _ => false,
    }
}

impl Drop for RocksDevice {
    /// Seals the journal and stops RocksDB's background work, before the file `floor` is written for the last time. A
    /// flush or compaction that ended later would add to the manifest beyond the length that this file records.
    fn drop(&mut self) {
        // After a panic the journal's state may be inconsistent. Leave the file unsealed, as a crash would.
        if !self.has_failed
            && !std::thread::panicking()
            && let Some(Err(error)) = self.journal.as_mut().map(|journal| journal.seal(None))
        {
            tracing::warn!(%error, "the journal could not be sealed; the next start replays it");
        }
        // This call also flushes the rows that were written without the write-ahead log.
        self.db.cancel_all_background_work(true);
    }
}

impl LogDevice for RocksDevice {
    async fn commit(&mut self, ops: Vec<RowOp>, durability: Durability) -> Result<(), StorageError> {
        self.write(&ops, durability).inspect_err(|error| {
            self.has_failed = true;
            quarantine::write_marker(&self.dir, error);
        })
    }

    fn tick(&mut self) -> Result<(), StorageError> {
        let stagger = self.trims.stagger();
        let seal = || self.journal.as_mut().map_or(Ok(()), |journal| journal.seal(stagger));
        let started = self.trims.start_periodic_pass(seal);
        started.and_then(|()| self.floor.catch_up()).inspect_err(|_| self.has_failed = true)
    }
}
