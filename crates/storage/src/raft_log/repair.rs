//! Reads log entries from disk, and replaces an unreadable one by a peer's copy (docs/design/repair.md).
//!
//! A copy is taken only if it is provably the same entry. No quorum is needed for any of these proofs:
//! - The entry is committed both here and at the peer.
//! - This log has an entry of the copy's term at the same or a later index. That term's leader wrote both, and this
//!   log equals the leader's up to the later one.
//! - The damaged entry is in the journal, and its pointer has the copy's length and checksum. That covers the term.

use std::ops::Range;

use futures::StreamExt as _;
use futures::stream::BoxStream;
use quorate_model::ReplicaId;
use quorate_model::sabotage::{Bug, is_planted};
use tokio::sync::oneshot;
use tracing::{error, warn};

use super::{RaftLog, load_entry_id};
use crate::encryption::HEADER_BYTES;
use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::entry::{EntryId, LogEntry};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::storage::Storage;

/// Rows fetched from disk at a time.
const SCAN_ROWS: usize = 1_024;

/// The number of locks for repairs, which an entry chooses by its index. This many consecutive entries can be repaired
/// concurrently.
const REPAIR_LOCKS: usize = 8;

/// The other replicas of a group, as a source of log entries.
pub trait EntrySource: Send + Sync + 'static {
    /// Asks every other replica for its entry at `index`. Yields one answer per replica, and ends within a timeout.
    fn fetch(&self, index: u64) -> BoxStream<'static, Fetched>;
}

/// One replica's answer to a request for an entry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fetched {
    /// The replica has a readable entry at that index.
    Entry {
        /// The entry. Unless it is committed, it may belong to another term than the one that is needed.
        entry: LogEntry,
        /// Whether that replica knows the entry to be committed.
        is_committed: bool,
    },
    /// The replica has no readable entry there, or runs a version that can't send one.
    Missing,
    /// The replica didn't answer. It may have the entry.
    Unreachable,
}

impl Storage {
    /// Reads the index of a replica's last entry that is known to be committed. The replica needn't be open.
    pub async fn committed_index(&self, replica: ReplicaId) -> Option<u64> {
        load_entry_id(self, keys::committed(replica)).await.ok().flatten().map(|id| id.index)
    }

    /// Reads an entry from disk for another replica's repair. The replica needn't be open.
    pub async fn entry_for_peer(&self, replica: ReplicaId, index: u64) -> Fetched {
        // The commit index is read before the entry. The entries up to that index reach the disk before it, and are
        // never replaced, so the entry read next is really the committed one.
        let committed = load_entry_id(self, keys::committed(replica)).await.ok().flatten();
        match read(self, replica, index).await {
            Ok(entry) => Fetched::Entry { entry, is_committed: committed.is_some_and(|id| id.index >= index) },
            Err(StorageError::Corruption { .. }) => {
                self.damage().record_unreadable(replica, index);
                Fetched::Missing
            }
            Err(_) => Fetched::Missing,
        }
    }
}

/// Reads one entry from disk. A missing row is a [`StorageError::Hole`].
async fn read(storage: &Storage, replica: ReplicaId, index: u64) -> Result<LogEntry, StorageError> {
    let row = storage.untracked_reader().get(Table::Log, keys::entry(replica, index)).await?;
    LogEntry::from_row(index, &row.ok_or(StorageError::Hole { replica, expected: index })?)
}

/// Fetches and stores copies of damaged entries. It needs no open log, so it can also repair entries while the log is
/// being opened.
pub(super) struct Repairer {
    storage: Storage,
    replica: ReplicaId,
    source: Option<Box<dyn EntrySource>>,
    /// The lock for an entry's index is held during its repair, so that concurrent readers fetch it only once.
    running: [tokio::sync::Mutex<()>; REPAIR_LOCKS],
}

/// No usable copy of an entry arrived.
struct NoCopy {
    /// Whether every peer has answered, so that waiting for a peer won't help.
    is_final: bool,
}

impl Repairer {
    pub(super) fn new(storage: &Storage, replica: ReplicaId, source: Option<Box<dyn EntrySource>>) -> Repairer {
        Repairer { storage: storage.clone(), replica, source, running: Default::default() }
    }

    /// Reads the index of the first entry on disk and the id of the last, and repairs these entries if necessary. A
    /// committed first entry may stay unreadable if no peer has a copy: they may have purged it.
    pub(super) async fn load_ends(
        &self,
        purged: Option<EntryId>,
        committed: Option<EntryId>,
    ) -> Result<(Option<u64>, Option<EntryId>), StorageError> {
        let load = async |unreadable_first: Option<u64>| {
            let first = match unreadable_first {
                None => self.load_end(Direction::Forward).await?.map(|id| id.index),
                known => known,
            };
            Ok((first, self.load_end(Direction::Backward).await?))
        };

        let loaded: Result<_, StorageError> = load(None).await;
        if !loaded.as_ref().is_err_and(StorageError::is_damage) {
            return loaded;
        }

        // A failed scan doesn't say which row is damaged. So the candidates are read one by one: the first entry, and
        // the entries from the last committed one to the end, which are few.
        let first = purged.map_or(0, |id| id.index + 1);
        let tail = committed.map_or(0, |id| id.index).max(first + 1);
        let may_skip_first = self.source.is_some() && committed.is_some_and(|id| id.index > first);
        let mut unreadable_first = None;
        for index in [first].into_iter().chain(tail..u64::MAX) {
            match read(&self.storage, self.replica, index).await {
                Ok(_) => {}
                Err(StorageError::Hole { .. }) => break,
                Err(damage) if damage.is_damage() => match self.fetch(index, committed, None).await {
                    Ok(copy) => self.write(copy, &damage).await?,
                    Err(no_copy) if no_copy.is_final && index == first && may_skip_first => {
                        self.report(index, &no_copy, &damage);
                        unreadable_first = Some(first);
                    }
                    Err(no_copy) => return Err(self.report(index, &no_copy, &damage)),
                },
                Err(error) => return Err(error),
            }
        }

        load(unreadable_first).await.map_err(|error| self.storage.record_damage(self.replica, error))
    }

    async fn load_end(&self, end: Direction) -> Result<Option<EntryId>, StorageError> {
        let keys = keys::entries(self.replica, 0..u64::MAX);
        let limit = ScanLimit { rows: 1, bytes: 1 };
        let rows = self.storage.untracked_reader().scan(Table::Log, keys, limit, end).await?;
        let Some((key, row)) = rows.first() else { return Ok(None) };
        let index =
            keys::entry_index(key).ok_or_else(|| StorageError::malformed(Table::Log, "a key without an index"))?;
        Ok(Some(LogEntry::from_row(index, row)?.id))
    }

    /// Fetches a copy that is provably the entry at `index` of this log.
    async fn fetch(&self, index: u64, committed: Option<EntryId>, last: Option<EntryId>) -> Result<LogEntry, NoCopy> {
        let mut is_final = true;
        let Some(source) = &self.source else { return Err(NoCopy { is_final }) };
        let committed = committed.filter(|id| id.index >= index);
        let next = read(&self.storage, self.replica, index + 1).await.ok().map(|next| next.id);
        let mut answers = source.fetch(index);
        while let Some(answer) = answers.next().await {
            match answer {
                Fetched::Entry { entry, is_committed } => {
                    let has_term = [next, committed, last].iter().flatten().any(|later| later.term == entry.id.term);
                    let has_term = has_term || is_planted(Bug::RepairTakesOtherTerm);
                    if entry.id.index == index && (has_term || (is_committed && committed.is_some())) {
                        return Ok(entry);
                    }
                    if entry.id.index == index && self.has_checksum_of(&entry).await {
                        return Ok(entry);
                    }
                }
                Fetched::Missing if is_planted(Bug::RepairAsksOnePeer) => break,
                Fetched::Missing => {}
                Fetched::Unreachable => is_final = false,
            }
        }
        Err(NoCopy { is_final })
    }

    async fn has_checksum_of(&self, copy: &LogEntry) -> bool {
        let key = keys::entry(self.replica, copy.id.index);
        let control = self.storage.control();
        let mut row = copy.clone().into_row().0;
        if let Some(encryption) = self.storage.encryption() {
            // The checksum covers the ciphertext, so the copy needs the damaged row's key and nonce.
            let header = control.unchecked_prefix(key.clone(), HEADER_BYTES).await;
            let Some(encrypted) = header.and_then(|it| encryption.encrypt_for_comparison(&it, &key, &row)) else {
                return false;
            };
            row = encrypted;
        }
        control.has_checksum_of(key, row).await
    }

    /// Enqueues the write of a peer's copy before it returns. The future resolves when the copy is durable.
    fn write(&self, copy: LogEntry, damage: &StorageError) -> impl Future<Output = Result<(), StorageError>> + use<> {
        let replica = self.replica;
        let index = copy.id.index;
        let tracker = self.storage.damage().clone();
        let op = RowOp::Put { table: Table::Log, key: keys::entry(replica, index), value: copy.into_row().0 };
        let ops = if is_planted(Bug::RepairNotStored) { Vec::new() } else { vec![op] };
        let (done, written) = oneshot::channel();
        self.storage.write(ops, Completion::call(move |result| drop(done.send(result))));
        tracker.count_repair();
        warn!(%replica, index, %damage, "repaired a damaged log entry with the copy of another replica");
        async move {
            written.await.unwrap_or(Err(StorageError::Closed))?;
            tracker.forget_entry(replica, index);
            Ok(())
        }
    }

    /// Records an entry that stays unreadable, and returns the error for its reader.
    fn report(&self, index: u64, no_copy: &NoCopy, damage: &StorageError) -> StorageError {
        let replica = self.replica;
        let tracker = self.storage.damage();
        if tracker.record_unreadable(replica, index) {
            error!(%replica, index, %damage, "a log entry is damaged, and no other replica has sent a copy yet");
        }
        if no_copy.is_final {
            tracker.record_unrepairable(replica, damage);
        }
        damage.clone()
    }
}

impl RaftLog {
    /// Reads consecutive entries from the start of `wanted` from disk. Returns nothing if the first one was removed.
    pub(super) async fn scan(&self, wanted: Range<u64>, bytes: u64) -> Result<Vec<LogEntry>, StorageError> {
        match self.scan_rows(wanted.clone(), bytes).await {
            Ok(entries) if !entries.is_empty() => Ok(entries),
            Err(error) if !error.is_damage() => Err(error),
            _ => Box::pin(self.scan_damaged(wanted, bytes)).await,
        }
    }

    async fn scan_damaged(&self, wanted: Range<u64>, bytes: u64) -> Result<Vec<LogEntry>, StorageError> {
        let found = self.read_each(wanted.clone().take(SCAN_ROWS).collect(), bytes).await?;
        let entries: Vec<LogEntry> = found.into_iter().map_while(|entry| entry).collect();
        // The scan is repeated after the repair. A new row hides a corrupt payload, but not a corrupt block of keys in
        // RocksDB. If the scan still fails, the replica needs a rebuild.
        if let Err(error) = self.scan_rows(wanted.start..wanted.start + entries.len() as u64, bytes).await {
            self.storage.record_damage(self.replica, error);
        }
        Ok(entries)
    }

    async fn scan_rows(&self, wanted: Range<u64>, bytes: u64) -> Result<Vec<LogEntry>, StorageError> {
        let keys = keys::entries(self.replica, wanted.clone());
        let limit = ScanLimit { rows: SCAN_ROWS, bytes };
        let rows = self.storage.untracked_reader().scan(Table::Log, keys, limit, Direction::Forward).await?;
        let consecutive = wanted.zip(rows).take_while(|(index, (key, _))| keys::entry_index(key) == Some(*index));
        consecutive.map(|(index, (_, row))| LogEntry::from_row(index, &row)).collect()
    }

    /// Reads entries from disk as [`RaftLog::read_applied`] does.
    pub(super) async fn get_many(&self, indices: Vec<u64>, bytes: u64) -> Result<Vec<Option<LogEntry>>, StorageError> {
        let keys = indices.iter().map(|index| keys::entry(self.replica, *index)).collect();
        match self.storage.untracked_reader().get_many(Table::Log, keys, bytes).await {
            Ok(rows) if rows.iter().all(Option::is_some) => {
                let decode = |(index, row): (u64, bytes::Bytes)| LogEntry::from_row(index, &row).map(Some);
                indices.into_iter().zip(rows.into_iter().flatten()).map(decode).collect()
            }
            Err(error) if !error.is_damage() => Err(error),
            _ => Box::pin(self.read_each(indices, bytes)).await,
        }
    }

    /// Reads entries one by one, and repairs the damaged ones. Stops after `bytes`, or before an entry that stays
    /// unreadable. Fails if the first entry stays unreadable.
    async fn read_each(&self, indices: Vec<u64>, mut bytes: u64) -> Result<Vec<Option<LogEntry>>, StorageError> {
        let mut entries = Vec::new();
        for index in indices {
            let entry = match read(&self.storage, self.replica, index).await {
                Err(error) if error.is_damage() => self.repair(index).await,
                read => read.map(Some),
            };
            let entry = match entry {
                Ok(entry) => entry,
                Err(error) if entries.is_empty() => return Err(error),
                Err(_) => break,
            };
            bytes = bytes.saturating_sub(entry.as_ref().map_or(0, |entry| entry.body.len() as u64));
            entries.push(entry);
            if bytes == 0 {
                break;
            }
        }
        Ok(entries)
    }

    /// Reads an entry from disk, and replaces it by a peer's copy if it is unreadable. Returns `None` if the log
    /// doesn't contain that index. If no copy arrives, fails and lists the entry in [`Storage::unreadable_entries`].
    pub async fn repair(&self, index: u64) -> Result<Option<LogEntry>, StorageError> {
        let _running = self.repairer.running[usize::from(index.to_le_bytes()[0]) % REPAIR_LOCKS].lock().await;
        loop {
            let (removals, committed, last) = {
                let state = self.lock();
                if state.is_closed {
                    return Err(StorageError::Closed);
                }
                if state.stored_range(index..index.saturating_add(1)).is_empty() {
                    self.storage.damage().forget_entry(self.replica, index);
                    return Ok(None);
                }
                (state.removals, state.committed, state.bounds.last)
            };

            // The entry's row may still be in the writer's queue.
            self.storage.written().await?;
            let damage = match read(&self.storage, self.replica, index).await {
                Ok(entry) => {
                    self.storage.damage().forget_entry(self.replica, index);
                    return Ok(Some(entry));
                }
                Err(damage) if damage.is_damage() => damage,
                Err(error) => return Err(error),
            };

            let copy = self.repairer.fetch(index, committed, last).await;
            // Check and enqueue under one lock, so that no purge or truncation is undone.
            let (copy, written) = {
                let state = self.lock();
                if state.removals != removals && !is_planted(Bug::RepairUndoesRemoval) {
                    continue;
                }
                let copy = copy.map_err(|no_copy| self.repairer.report(index, &no_copy, &damage))?;
                (copy.clone(), self.repairer.write(copy, &damage))
            };
            return written.await.map(|()| Some(copy));
        }
    }
}

#[cfg(test)]
#[path = "repair_tests.rs"]
mod tests;
