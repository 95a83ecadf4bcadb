use std::path::PathBuf;
use std::sync::Arc;

use rocksdb::{DB, WriteBatch, WriteOptions};

use super::floor::Floor;
use super::journal::{JournalFiles, JournalWriter};
use super::reclaim::Trims;
use super::{Families, aside, stall, wal};
use crate::engine::{Durability, LogDevice, RowOp, Table};
use crate::error::StorageError;
use crate::keys;

/// Blocks inside `commit`: it runs on the writer's own thread, which has nothing else to do.
pub(crate) struct RocksDevice {
    /// Before the database: it is written once more when it is dropped, still under the database's lock.
    floor: Floor,
    trims: Trims,
    /// The last sequence number that was synced in RocksDB's write-ahead log.
    synced: u64,
    files: Arc<JournalFiles>,
    /// `None` as long as the first release must be able to open the folder.
    journal: Option<JournalWriter>,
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
    ) -> RocksDevice {
        // What recovery found it has written to files and synced.
        let synced = db.latest_sequence_number();
        RocksDevice { floor, trims, synced, files, journal, has_failed: false, dir, db }
    }

    fn write(&mut self, ops: &[RowOp], durability: Durability) -> Result<(), StorageError> {
        if let Some(journal) = &mut self.journal {
            journal.commit(ops, durability)?;
            if durability == Durability::Synced {
                self.floor.raise(journal.synced())?;
            }
            if journal.is_full() {
                journal.seal()?;
                self.trims.note_sealed_file();
            }
        } else {
            self.write_through_wal(ops, durability)?;
            if ops.iter().any(allows_journal) {
                self.journal = Some(JournalWriter::start(&self.db, &self.files)?);
            }
        }
        self.trims.note(ops);
        Ok(())
    }

    fn write_through_wal(&mut self, ops: &[RowOp], durability: Durability) -> Result<(), StorageError> {
        let families = Families::of(&self.db)?;
        let mut batch = WriteBatch::default();
        // First, where `wal` looks for it; kept by the write-ahead log only.
        batch.put_log_data(wal::mark(self.synced));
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
            self.synced = self.db.latest_sequence_number();
            self.floor.raise(self.synced)?;
        }
        Ok(())
    }
}

fn allows_journal(op: &RowOp) -> bool {
    matches!(op, RowOp::Put { table: Table::Node, key, value } if *key == keys::layout() && **value == [keys::LAYOUT_JOURNAL])
}

impl Drop for RocksDevice {
    /// No flush and no compaction may end after the floor was written for the last time: the floor wouldn't know of it.
    fn drop(&mut self) {
        if !self.has_failed
            && let Some(Err(error)) = self.journal.as_mut().map(JournalWriter::seal)
        {
            tracing::warn!(%error, "the journal could not be sealed; the next start replays it");
        }
        // Also flushes the rows that were written without the write-ahead log.
        self.db.cancel_all_background_work(true);
    }
}

impl LogDevice for RocksDevice {
    async fn commit(&mut self, ops: Vec<RowOp>, durability: Durability) -> Result<(), StorageError> {
        self.write(&ops, durability).inspect_err(|error| {
            self.has_failed = true;
            aside::note(&self.dir, error);
        })
    }
}
