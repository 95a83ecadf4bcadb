//! Reads all rows of a replica from disk, so that damage is found while other replicas still have the data.

use std::ops::Range;

use bytes::Bytes;

use super::RaftLog;
use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::StorageError;
use crate::log_writer::Completion;
use crate::{keys, numbers};

/// The most rows and bytes that one [`Scrub::step`] reads.
const STEP: ScanLimit = ScanLimit { rows: 1_024, bytes: 1 << 20 };

/// How far the background scrub of a replica has come. It survives restarts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ScrubProgress {
    /// When the last complete scrub ended, in ms since 1970; 0 if there was none.
    pub finished_ms: u64,
    /// The log index at which an interrupted scrub continues.
    pub next_index: u64,
}

/// One pass over a replica: first its log, then its other rows.
pub struct Scrub {
    log: RaftLog,
    entries: Range<u64>,
    /// The remaining tables, each with the first key that wasn't read yet.
    tables: Vec<(Table, Vec<u8>)>,
    bypasses_caches: bool,
}

impl RaftLog {
    /// Begins a scrub of the entries from `index` to the current end of the log, and of all other rows of the replica.
    /// It bypasses the caches, and may miss rows that were written in the last minute.
    pub fn scrub(&self, index: u64) -> Scrub {
        let tables = [Table::State, Table::Index, Table::Raft];
        let tables = tables.map(|table| (table, keys::replica_rows(self.replica).start)).into();
        Scrub { log: self.clone(), entries: self.lock().stored_range(index..u64::MAX), tables, bypasses_caches: true }
    }

    /// Begins a scrub that reads every row as a follower's catch-up would, through the caches.
    pub fn verify(&self) -> Scrub {
        Scrub { bypasses_caches: false, ..self.scrub(0) }
    }

    /// See [`Storage::has_damage`](crate::Storage::has_damage).
    pub fn has_damage(&self) -> bool {
        self.storage.has_damage(self.replica)
    }

    /// Loads the progress that was saved last. An unreadable row counts as no progress.
    pub async fn scrub_progress(&self) -> ScrubProgress {
        let row = self.storage.reader().get(Table::Raft, keys::scrub(self.replica)).await.ok().flatten();
        let [finished_ms, next_index] = row.and_then(|row| numbers::decode(&row)).unwrap_or_default();
        ScrubProgress { finished_ms, next_index }
    }

    /// Saves the progress, without a sync. Does nothing once the log is closed.
    pub fn save_scrub_progress(&self, progress: ScrubProgress) {
        let key = keys::scrub(self.replica);
        let value = numbers::encode([progress.finished_ms, progress.next_index]);
        let state = self.lock();
        if !state.is_closed {
            self.storage.write_ordered(vec![RowOp::Put { table: Table::Raft, key, value }], Completion::None);
        }
    }
}

impl Scrub {
    /// Reads about 1 MiB, and returns the number of bytes; `None` at the end of the scrub. Damage isn't returned as an
    /// error: it is repaired, or else shows in [`RaftLog::has_damage`].
    pub async fn step(&mut self) -> Result<Option<u64>, StorageError> {
        let _permit = self.log.storage.read_permit().await;
        let entries = {
            let state = self.log.lock();
            if state.is_closed {
                return Err(StorageError::Closed);
            }
            state.stored_range(self.entries.clone())
        };
        if entries.is_empty() { self.read_rows().await } else { self.read_entries(entries).await.map(Some) }
    }

    /// The index of the next entry to read.
    pub fn next_index(&self) -> u64 {
        self.entries.start
    }

    async fn read_entries(&mut self, indices: Range<u64>) -> Result<u64, StorageError> {
        // The scrub bypasses the tail cache, so it first waits until the cached entries are on disk.
        self.log.storage.written().await?;
        let rows = self.scan_disk(Table::Log, keys::entries(self.log.replica, indices.clone())).await;
        let rows = indices.clone().zip(rows.unwrap_or_default());
        let consecutive = rows.take_while(|(index, (key, _))| keys::entry_index(key) == Some(*index));
        let (count, bytes) = consecutive.fold((0, 0), |(count, bytes), (_, (_, row))| (count + 1, bytes + row.len()));
        if count > 0 {
            self.entries.start = indices.start + count;
            return Ok(bytes as u64);
        }
        let entries = unless_damaged(self.log.scan(indices.clone(), STEP.bytes).await)?;
        self.entries.start = indices.start + entries.len().max(1) as u64;
        Ok(entries.iter().map(|entry| entry.body.len() as u64).sum())
    }

    async fn read_rows(&mut self) -> Result<Option<u64>, StorageError> {
        let Some((table, from)) = self.tables.pop() else { return Ok(None) };
        let keys = from..keys::replica_rows(self.log.replica).end;
        let rows = match self.scan_disk(table, keys.clone()).await {
            Some(rows) => rows,
            None => unless_damaged(self.log.storage.reader().scan(table, keys, STEP, Direction::Forward).await)?,
        };
        // A key with a zero appended is the next possible key.
        self.tables.extend(rows.last().map(|(key, _)| (table, [&key[..], &[0]].concat())));
        Ok(Some(rows.iter().map(|(key, value)| (key.len() + value.len()) as u64).sum()))
    }

    async fn scan_disk(&self, table: Table, keys: Range<Vec<u8>>) -> Option<Vec<(Bytes, Bytes)>> {
        if self.bypasses_caches { self.log.storage.control().scan_disk(table, keys, STEP).await } else { None }
    }
}

/// Turns an error about damage into an empty result. The failed read has already recorded the damage.
fn unless_damaged<T>(read: Result<Vec<T>, StorageError>) -> Result<Vec<T>, StorageError> {
    read.or_else(|error| if error.is_damage() { Ok(Vec::new()) } else { Err(error) })
}
