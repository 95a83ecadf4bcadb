mod repair;
mod scrub;

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::ReplicaId;
use quorate_model::sabotage::{Bug, is_planted};
use tokio::sync::oneshot;
use tracing::warn;

use self::repair::Repairer;
pub use self::repair::{EntrySource, Fetched};
pub use self::scrub::{Scrub, ScrubProgress};
use crate::checkpoint::Checkpoint;
use crate::engine::{RowOp, Table};
use crate::entry::{EntryId, LogEntry};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::storage::Storage;
use crate::tail_cache::{SharedTail, TailCacheLimits};

/// One replica's log and its vote. Cloning gives another handle to the same log.
///
/// ```text
///      purged          first kept                    last
///  0 ────┤                 ├───────────┬───────────────┤
///          deleted           on disk     in the tail cache; the newest may not be durable yet
/// ```
///
/// Writes are enqueued without waiting, except for the vote. Appended entries are readable at once.
#[derive(Clone)]
pub struct RaftLog {
    storage: Storage,
    replica: ReplicaId,
    state: Arc<Mutex<LogState>>,
    repairer: Arc<Repairer>,
}

/// The two ends of a log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogBounds {
    /// The last entry that was purged.
    pub purged: Option<EntryId>,
    /// The last entry, or the last purged entry if the log is empty.
    pub last: Option<EntryId>,
}

/// The result of a purge.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PurgeOutcome {
    /// The entries were already purged.
    Unchanged,
    /// Entries at the start of the log were deleted.
    Trimmed,
    /// The purge went past the last entry, so the whole log was deleted. This is expected only when a snapshot from the
    /// leader is installed.
    BeyondEnd,
}

/// The log's in-memory state. Writes are enqueued under its lock, so memory and disk see the same order.
struct LogState {
    bounds: LogBounds,
    /// The index of the first entry; meaningful only if the log isn't empty.
    first: u64,
    vote: Option<Bytes>,
    committed: Option<EntryId>,
    cache: SharedTail,
    /// Counts purges and truncations, so that a disk read can distinguish a hole from a concurrent removal.
    removals: u64,
    /// See [`RaftLog::close`].
    is_closed: bool,
}

impl RaftLog {
    /// Opens a replica's log. A replica without rows has an empty log.
    ///
    /// Fails if the replica's checkpoint is ahead of its log. Checkpoints go through the same queue as the log, so this
    /// means that durable entries were lost. Repairing the log by purging up to the checkpoint would silently drop
    /// every remaining message.
    pub async fn open(storage: &Storage, replica: ReplicaId, cache: TailCacheLimits) -> Result<RaftLog, StorageError> {
        RaftLog::open_with_source(storage, replica, cache, None).await
    }

    /// Like [`RaftLog::open`]. Unreadable entries are replaced by copies from `source`, now and in every later read.
    pub async fn open_with_source(
        storage: &Storage,
        replica: ReplicaId,
        cache: TailCacheLimits,
        source: Option<Box<dyn EntrySource>>,
    ) -> Result<RaftLog, StorageError> {
        let repairer = Arc::new(Repairer::new(storage, replica, source));
        let state = LogState::load(storage, replica, cache, &repairer).await?;
        Ok(RaftLog { storage: storage.clone(), replica, state: Arc::new(Mutex::new(state)), repairer })
    }

    /// Stops repairs and scrubs through all handles. Call it before the replica is opened again or deleted: these
    /// handles would not see later purges, and could write a removed entry back.
    pub fn close(&self) {
        let mut state = self.lock();
        state.is_closed = true;
        state.removals += 1;
    }

    /// Makes all handles of a closed log see it as empty. Call it before its rows move to a diverged copy, or a reader
    /// would report the missing rows as damage.
    pub fn forget_entries(&self) {
        let mut state = self.lock();
        state.bounds.last = None;
        state.removals += 1;
    }

    /// Returns the replica that owns the log.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    /// Starts holding back the writes of all replicas on the node; `None` if another [`Cork`](crate::Cork) is active.
    pub fn cork(&self) -> Option<crate::Cork> {
        self.storage.cork()
    }

    /// See [`Storage::background_budget`].
    pub fn background_budget(&self) -> &crate::BackgroundBudget {
        self.storage.background_budget()
    }

    /// See [`Storage::admit_level`].
    pub fn admit_level(&self, level: u32) {
        self.storage.admit_level(level);
    }

    /// Returns the ends of the log, counting entries that are not durable yet.
    pub fn bounds(&self) -> LogBounds {
        self.lock().bounds
    }

    /// The last vote that was saved.
    pub fn vote(&self) -> Option<Bytes> {
        self.lock().vote.clone()
    }

    /// Saves a vote and waits until it is durable. A vote lost in a crash could elect two leaders in one term.
    pub async fn save_vote(&self, vote: Bytes) -> Result<(), StorageError> {
        let (done, saved) = oneshot::channel();
        let state = Arc::clone(&self.state);
        let op = RowOp::Put { table: Table::Raft, key: keys::vote(self.replica), value: vote.clone() };
        let completion = Completion::call(move |result| {
            if result.is_ok() {
                state.lock().vote = Some(vote);
            }
            // The vote is saved even if the caller has stopped waiting.
            let _ = done.send(result);
        });
        if is_planted(Bug::VoteNotSynced) {
            self.storage.write_ordered(vec![op], completion);
        } else {
            self.storage.write(vec![op], completion);
        }
        saved.await.unwrap_or(Err(StorageError::Closed))
    }

    /// Returns the last entry saved as committed. After a crash it may be out of date.
    pub fn committed(&self) -> Option<EntryId> {
        self.lock().committed
    }

    /// Saves the commit index together with the next write. It needs no sync: an older value is safe after a crash.
    pub fn save_committed(&self, committed: Option<EntryId>) {
        let mut state = self.lock();
        state.committed = committed;
        let table = Table::Raft;
        let key = keys::committed(self.replica);
        let op = match committed {
            Some(id) => RowOp::Put { table, key, value: Bytes::copy_from_slice(&id.to_bytes()) },
            None => RowOp::Delete { table, key },
        };
        self.storage.write_deferred(vec![op], Completion::None);
    }

    /// Appends entries after the last one. They can be read when this returns, and `done` runs when they
    /// are durable, after the completions of all earlier appends. It may run at once, on this thread, if
    /// the storage has failed; it must not call into this log.
    ///
    /// # Panics
    /// If the entries do not continue the log without a gap.
    pub fn append(&self, entries: Vec<LogEntry>, done: Completion) {
        let mut state = self.lock();
        let mut expected = state.bounds.last.map(|last| last.index + 1);
        let mut ops = Vec::with_capacity(entries.len());
        let mut cached = Vec::with_capacity(entries.len());
        for entry in entries {
            let id = entry.id;
            assert!(
                expected.is_none_or(|index| index == id.index),
                "replica {} appends entry {} where {expected:?} belongs",
                self.replica,
                id.index,
            );
            if expected.is_none() {
                state.first = id.index;
            }
            expected = Some(id.index + 1);
            state.bounds.last = Some(id);
            let (row, entry) = entry.into_row();
            ops.push(RowOp::Put { table: Table::Log, key: keys::entry(self.replica, id.index), value: row });
            cached.push(entry);
        }
        let append = state.cache.append(cached);
        let cache = state.cache.clone();
        let completion = Completion::call(move |result| {
            if result.is_ok() {
                cache.durable(append);
            }
            done.run(result);
        });
        self.storage.write(ops, completion);
    }

    /// Removes every entry after `last`, or all of them. Nothing happens if the log ends there already.
    pub fn truncate_after(&self, last: Option<EntryId>) {
        let mut state = self.lock();
        // Purged entries were applied, so they can't be truncated.
        let keep = if index_of(last) > index_of(state.bounds.purged) { last } else { state.bounds.purged };
        if index_of(keep) >= index_of(state.bounds.last) {
            return;
        }
        let from = keep.map_or(0, |id| id.index + 1);
        state.bounds.last = keep;
        if !is_planted(Bug::TruncatedEntriesCached) {
            state.cache.lock().truncate_from(from);
        }
        state.removals += 1;
        self.storage.write_ordered(vec![self.delete(from..u64::MAX)], Completion::None);
    }

    /// Deletes every entry up to and including `upto`, and records it as the last purged entry. A checkpoint that
    /// covers these entries must already be enqueued.
    pub fn purge(&self, upto: EntryId) -> PurgeOutcome {
        self.purge_and(upto, Vec::new())
    }

    /// Like [`RaftLog::purge`], but writes `rows` in the same atomic write. Writes nothing if the entries were already
    /// purged.
    pub(crate) fn purge_and(&self, upto: EntryId, rows: Vec<RowOp>) -> PurgeOutcome {
        let mut state = self.lock();
        let (outcome, mut ops) = self.purge_ops(&mut state, upto);
        ops.extend(rows);
        if outcome == PurgeOutcome::BeyondEnd {
            warn!(replica = %self.replica, upto = upto.index, "the log was purged beyond its end");
        }
        if outcome != PurgeOutcome::Unchanged {
            self.storage.write_ordered(ops, Completion::None);
        }
        outcome
    }

    /// Purges up to `upto` in one atomic write with `rows`, and returns once both are durable.
    pub(crate) async fn purge_with(&self, upto: EntryId, mut rows: Vec<RowOp>) -> Result<PurgeOutcome, StorageError> {
        let (done, purged) = oneshot::channel();
        let outcome = {
            let mut state = self.lock();
            let (outcome, ops) = self.purge_ops(&mut state, upto);
            rows.extend(ops);
            let completion = Completion::call(move |result| drop(done.send(result)));
            self.storage.write(rows, completion);
            outcome
        };
        purged.await.unwrap_or(Err(StorageError::Closed))?;
        Ok(outcome)
    }

    /// Reads the entries in `range`, in order. Stops after the entry that reaches `bytes_max`, so the result is empty
    /// only if the log has no entry in the range.
    pub async fn read(&self, range: Range<u64>, bytes_max: u64) -> Result<Vec<LogEntry>, StorageError> {
        loop {
            if let Some(entries) = self.try_read(range.clone(), bytes_max).await? {
                return Ok(entries);
            }
        }
    }

    /// Reads applied entries in the order of `indices`; a purged entry is `None`. Stops after the entry that reaches
    /// `bytes_max`, not counting cached entries. The result may be shorter than `indices`, but covers the first index.
    pub async fn read_applied(&self, indices: &[u64], bytes_max: u64) -> Result<Vec<Option<LogEntry>>, StorageError> {
        // The newest entries are cached, and may not be on disk yet.
        let in_memory: Vec<Option<Vec<LogEntry>>> =
            indices.iter().map(|index| self.cached(*index..*index + 1, 1)).collect();
        let on_disk = indices.iter().zip(&in_memory).filter(|(_, cached)| cached.is_none());
        let on_disk: Vec<u64> = on_disk.map(|(index, _)| *index).collect();
        let mut stored = Vec::new().into_iter();
        if !on_disk.is_empty() {
            let _permit = self.storage.read_permit().await;
            stored = self.get_many(on_disk, bytes_max).await?.into_iter();
        }
        let mut entries = Vec::with_capacity(indices.len());
        for cached in in_memory {
            entries.push(match cached {
                Some(cached) => cached.into_iter().next(),
                None => match stored.next() {
                    Some(entry) => entry,
                    None => break,
                },
            });
        }
        Ok(entries)
    }

    /// Like [`RaftLog::read`], but from the tail cache only; `None` if the first entry isn't cached.
    pub fn cached(&self, range: Range<u64>, bytes_max: u64) -> Option<Vec<LogEntry>> {
        let state = self.lock();
        let stored = state.stored_range(range);
        if stored.is_empty() {
            return Some(Vec::new());
        }
        let mut cache = state.cache.lock();
        let in_memory = cache.first_index().is_some_and(|first| first <= stored.start);
        in_memory.then(|| cache.read(stored, bytes_max))
    }

    /// Makes one attempt at [`RaftLog::read`]. Returns `None` if a concurrent purge or truncation may have made the
    /// result inconsistent.
    async fn try_read(&self, range: Range<u64>, bytes_max: u64) -> Result<Option<Vec<LogEntry>>, StorageError> {
        let removals = self.lock().removals;
        let mut entries = Vec::new();
        let mut next = range.start;
        let mut bytes_left = bytes_max;
        loop {
            // Each round takes the rest from the tail cache if it can, and otherwise reads up to the cache's first
            // entry from disk.
            let on_disk = {
                let state = self.lock();
                if state.removals != removals {
                    return Ok(None);
                }
                let stored = state.stored_range(next..range.end);
                if stored.is_empty() {
                    return Ok(Some(entries));
                }
                let mut cache = state.cache.lock();
                match cache.first_index() {
                    Some(first) if first <= stored.start => {
                        entries.extend(cache.read(stored, bytes_left));
                        return Ok(Some(entries));
                    }
                    first => stored.start..first.unwrap_or(u64::MAX).min(stored.end),
                }
            };

            let scanned = self.scan(on_disk.clone(), bytes_left).await?;
            if self.lock().removals != removals {
                return Ok(None);
            }
            if scanned.is_empty() {
                let hole = StorageError::Hole { replica: self.replica, expected: on_disk.start };
                return Err(self.storage.record_damage(self.replica, hole));
            }

            next = on_disk.start + scanned.len() as u64;
            bytes_left = bytes_left.saturating_sub(scanned.iter().map(|entry| entry.body.len() as u64).sum());
            entries.extend(scanned);
            if bytes_left == 0 {
                return Ok(Some(entries));
            }
        }
    }

    fn purge_ops(&self, state: &mut LogState, upto: EntryId) -> (PurgeOutcome, Vec<RowOp>) {
        let from = match state.bounds.purged {
            Some(purged) if purged.index >= upto.index => return (PurgeOutcome::Unchanged, Vec::new()),
            Some(purged) => purged.index + 1,
            None => 0,
        };
        let beyond = state.bounds.last.is_none_or(|last| last.index < upto.index);
        state.bounds.purged = Some(upto);
        state.first = state.first.max(upto.index + 1);
        if beyond {
            state.bounds.last = Some(upto);
        }
        state.cache.lock().purge(upto.index);
        state.removals += 1;
        let value = Bytes::copy_from_slice(&upto.to_bytes());
        let ops = vec![
            RowOp::Put { table: Table::Raft, key: keys::purged(self.replica), value },
            self.delete(from..upto.index + 1),
        ];
        (if beyond { PurgeOutcome::BeyondEnd } else { PurgeOutcome::Trimmed }, ops)
    }

    fn delete(&self, indices: Range<u64>) -> RowOp {
        let Range { start, end } = keys::entries(self.replica, indices);
        RowOp::DeleteRange { table: Table::Log, from: start, to: end }
    }

    fn lock(&self) -> MutexGuard<'_, LogState> {
        self.state.lock()
    }
}

impl LogState {
    async fn load(
        storage: &Storage,
        replica: ReplicaId,
        cache: TailCacheLimits,
        repairer: &Repairer,
    ) -> Result<LogState, StorageError> {
        let reader = storage.reader();
        let vote = reader.get(Table::Raft, keys::vote(replica)).await?;
        let purged = load_entry_id(storage, keys::purged(replica)).await?;
        let committed = load_entry_id(storage, keys::committed(replica)).await?;
        let (first, last) = repairer.load_ends(purged, committed).await?;
        let after_purged = purged.map(|purged| purged.index + 1);
        if let (Some(expected), Some(first)) = (after_purged, first)
            && first != expected
        {
            return Err(storage.record_damage(replica, StorageError::Hole { replica, expected }));
        }
        let bounds = LogBounds { purged, last: last.or(purged) };

        if let Some(row) = reader.get(Table::State, keys::checkpoint(replica)).await?
            && let Some(applied) = Checkpoint::from_row(&row)?.last_applied
            && bounds.last.is_none_or(|last| applied.index > last.index)
        {
            let lost = StorageError::AppliedBeyondLog { replica, applied, last: bounds.last };
            return Err(storage.record_damage(replica, lost));
        }
        let first = first.or(after_purged).unwrap_or(0);
        let cache = storage.tails().cache(cache);
        Ok(LogState { bounds, first, vote, committed, cache, removals: 0, is_closed: false })
    }

    /// Returns the part of `range` that the log contains.
    fn stored_range(&self, range: Range<u64>) -> Range<u64> {
        let end = self.bounds.last.map_or(0, |last| last.index + 1);
        range.start.max(self.first)..range.end.min(end)
    }
}

fn index_of(id: Option<EntryId>) -> Option<u64> {
    id.map(|id| id.index)
}

async fn load_entry_id(storage: &Storage, key: Vec<u8>) -> Result<Option<EntryId>, StorageError> {
    let Some(row) = storage.reader().get(Table::Raft, key).await? else { return Ok(None) };
    let id = EntryId::from_bytes(&row).ok_or_else(|| StorageError::malformed(Table::Raft, "not an entry id"))?;
    Ok(Some(id))
}

#[cfg(test)]
#[path = "raft_log_tests.rs"]
mod tests;
