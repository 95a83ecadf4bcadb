use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{IndexBlock, Offset, ReplicaId};

use crate::checkpoint::Checkpoint;
use crate::engine::{Direction, RowOp, RowReader, ScanLimit, Table};
use crate::entry::EntryId;
use crate::error::StorageError;
use crate::keys;
use crate::lanes::LaneWrites;
use crate::log_writer::Completion;
use crate::raft_log::{PurgeOutcome, RaftLog};
use crate::storage::Storage;
use crate::streams::UnwrittenEvents;

/// Checkpoints and offset index of one replica. Cloning gives another handle to the same rows.
///
/// These writes need no fsync, because applying the log rebuilds them. They go through the same queue as the log, so
/// the durable state is never ahead of the durable log.
#[derive(Clone)]
pub struct StateStore {
    storage: Storage,
    replica: ReplicaId,
    recent: Arc<Mutex<Recent>>,
    lane_writes: Arc<LaneWrites>,
    unwritten_events: Arc<UnwrittenEvents>,
}

/// A cache of the newest index blocks. They are read most often, and the latest may not be on disk yet.
#[derive(Default)]
struct Recent {
    blocks: VecDeque<IndexBlock>,
    /// Number of blocks added so far, which is also the number of the newest block.
    put: u64,
    /// The index blocks up to this number can be read from the database.
    readable: u64,
    /// Blocks below this offset were removed since the process started.
    removed_to: Offset,
    /// Where the last purge's range deletions ended: the log index in the retained checkpoints, and the offset in the
    /// offset index.
    purged_to: (u64, u64),
    /// The end of the last [`StateStore::trim`] of each index, by the index's first key.
    trimmed_to: BTreeMap<Vec<u8>, Vec<u8>>,
}

/// Number of written index blocks to keep in memory. They cover about 4,000 log entries.
const RECENT_BLOCKS: usize = 64;
/// Index rows fetched at a time while looking for a timestamp.
const SCAN_BLOCKS: usize = 1024;

impl StateStore {
    /// Creates a handle to a replica's state, without reading anything.
    pub fn new(storage: &Storage, replica: ReplicaId) -> StateStore {
        StateStore {
            storage: storage.clone(),
            replica,
            recent: Arc::default(),
            lane_writes: Arc::default(),
            unwritten_events: Arc::default(),
        }
    }

    pub(crate) fn storage(&self) -> &Storage {
        &self.storage
    }

    pub(crate) fn reader(&self) -> &Arc<dyn RowReader> {
        self.storage.reader()
    }

    pub(crate) fn lane_writes(&self) -> &Arc<LaneWrites> {
        &self.lane_writes
    }

    pub(crate) fn unwritten_events(&self) -> &Arc<UnwrittenEvents> {
        &self.unwritten_events
    }

    /// Returns the replica that owns the state.
    pub fn replica(&self) -> ReplicaId {
        self.replica
    }

    /// Replaces the checkpoint, in order with the log.
    pub fn save_checkpoint(&self, checkpoint: &Checkpoint) {
        self.storage.write_buffered_ids();
        self.storage.write_ordered(vec![self.checkpoint_row(checkpoint)], Completion::None);
    }

    /// Retains a checkpoint, in addition to that of [`StateStore::save_checkpoint`], until the log is purged past it. A
    /// follower that needs purged entries resumes from a retained checkpoint.
    ///
    /// # Panics
    /// If the checkpoint has no applied entry.
    pub fn keep_checkpoint(&self, checkpoint: &Checkpoint) {
        self.storage.write_buffered_ids();
        self.storage.write_ordered(vec![self.kept_row(checkpoint)], Completion::None);
    }

    /// Reads the retained checkpoint after entry `index`. Waits for queued writes first.
    pub async fn kept_checkpoint(&self, index: u64) -> Result<Option<Checkpoint>, StorageError> {
        self.written().await?;
        let row = self.storage.reader().get(Table::State, keys::kept(self.replica, index)).await?;
        row.map(|row| Checkpoint::from_row(&row)).transpose()
    }

    /// Reads the oldest retained checkpoint. After a purge, the remaining log continues from it.
    pub async fn oldest_kept_checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        self.written().await?;
        let keys = keys::kept(self.replica, 0)..keys::kept(self.replica, u64::MAX);
        let limit = ScanLimit { rows: 1, bytes: 1 };
        let rows = self.storage.reader().scan(Table::State, keys, limit, Direction::Forward).await?;
        rows.first().map(|(_, row)| Checkpoint::from_row(row)).transpose()
    }

    /// Purges the log up to `upto`. The same write deletes older retained checkpoints and, if `log_start` is given, the
    /// offset index below it.
    pub fn purge(&self, log: &RaftLog, upto: EntryId, log_start: Option<Offset>) -> PurgeOutcome {
        let kept_from = if is_planted(Bug::PurgeTakesCheckpoint) { upto.index + 1 } else { upto.index };
        // Each deletion begins where the last one ended. RocksDB splits overlapping range deletions into fragments
        // again for every read, at a cost that grows with the square of their number.
        let (last_kept, last_offset) = self.lock().purged_to;
        let kept_from = kept_from.max(last_kept);
        let offset = log_start.map_or(0, Offset::get).max(last_offset);
        let mut rows = vec![self.delete_kept(last_kept, kept_from)];
        if let Some(log_start) = log_start {
            let keys = keys::index_blocks(self.replica, last_offset..offset);
            rows.push(RowOp::DeleteRange { table: Table::Index, from: keys.start, to: keys.end });
            self.lock().remove_to(log_start);
        }
        let outcome = log.purge_and(upto, rows);
        if outcome != PurgeOutcome::Unchanged {
            self.lock().purged_to = (kept_from, offset);
        }
        outcome
    }

    /// Returns the operation that deletes the oldest rows of an index in the state table; `None` if they are gone
    /// already. `keys` must begin at the index's first possible key. As in [`StateStore::purge`], each deletion begins
    /// where the last one ended, so a row that is added before that end would never be deleted.
    pub(crate) fn trim(&self, keys: Range<Vec<u8>>) -> Option<RowOp> {
        let mut recent = self.lock();
        let last_end = recent.trimmed_to.entry(keys.start.clone()).or_insert(keys.start);
        if *last_end >= keys.end {
            return None;
        }
        let from = std::mem::replace(last_end, keys.end.clone());
        Some(RowOp::DeleteRange { table: Table::State, from, to: keys.end })
    }

    /// Returns true if the index block for `offset` was removed since the process started.
    pub(crate) fn is_removed(&self, offset: Offset) -> bool {
        offset < self.lock().removed_to
    }

    /// Installs a checkpoint from the leader, purges the log up to it and clears the indexes, in one atomic write.
    /// Returns once that is durable. With two writes, a crash between them would leave the state ahead of the log,
    /// which looks exactly like a log that lost its tail.
    pub async fn install_checkpoint(
        &self,
        log: &RaftLog,
        checkpoint: &Checkpoint,
    ) -> Result<PurgeOutcome, StorageError> {
        assert_eq!(log.replica(), self.replica, "a checkpoint and its log are one replica's");
        self.storage.write_buffered_ids();
        let row = self.checkpoint_row(checkpoint);
        let Some(upto) = checkpoint.last_applied else {
            return self.storage.commit(vec![row]).await.map(|()| PurgeOutcome::Unchanged);
        };
        // Everything applied locally precedes the checkpoint, so all local index rows are obsolete.
        if is_planted(Bug::CheckpointInTwoSteps) {
            self.storage.commit(vec![row.clone()]).await?;
        }
        let index = keys::index_blocks(self.replica, 0..u64::MAX);
        let rows = vec![
            row,
            self.delete_kept(0, u64::MAX),
            self.kept_row(checkpoint),
            RowOp::DeleteRange { table: Table::Index, from: index.start, to: index.end },
            self.delete_lanes(),
        ];
        self.lock().remove_all();
        log.purge_with(upto, rows).await
    }

    /// Reads the newest checkpoint that the writer has committed.
    pub async fn load_checkpoint(&self) -> Result<Option<Checkpoint>, StorageError> {
        let row = self.storage.reader().get(Table::State, keys::checkpoint(self.replica)).await?;
        row.map(|row| Checkpoint::from_row(&row)).transpose()
    }

    /// Adds closed blocks to the offset index. They are readable when this returns. Call it before any reader learns of
    /// the next open block.
    pub fn put_index_blocks(&self, blocks: Vec<IndexBlock>) {
        if blocks.is_empty() {
            return;
        }
        let op = |block: &IndexBlock| RowOp::Put {
            table: Table::Index,
            key: keys::index_block(self.replica, block.base_offset.get(), block.first_index),
            value: Bytes::from(block.encode()),
        };
        let ops = blocks.iter().map(op).collect();
        let put = {
            let mut recent = self.lock();
            recent.put += blocks.len() as u64;
            recent.blocks.extend(blocks);
            recent.put
        };
        let recent = Arc::clone(&self.recent);
        let readable = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                recent.lock().readable_up_to(put);
            }
        };
        self.storage.write_ordered(ops, Completion::call(readable));
    }

    /// Finds the closed index block that contains `offset`.
    pub async fn find_index_block(&self, offset: Offset) -> Result<Option<IndexBlock>, StorageError> {
        // Check memory first: a block is evicted only after the database has it.
        if let Some(block) = self.lock().find(offset) {
            return Ok(Some(block));
        }
        let keys = keys::index_blocks(self.replica, 0..offset.get().saturating_add(1));
        let rows = self.scan(keys, 1, Direction::Backward).await?;
        Ok(rows.into_iter().find(|block| block.offsets().contains(&offset)))
    }

    /// Reads the closed index block that contains `offset` and those that follow it without a gap, up to
    /// `blocks_max`. Returns nothing if no closed block contains `offset`.
    pub async fn index_blocks_at(&self, offset: Offset, blocks_max: usize) -> Result<Vec<IndexBlock>, StorageError> {
        // Check memory first: a block is evicted only after the database has it.
        let in_memory: Vec<IndexBlock> = {
            let recent = self.lock();
            let from = recent.find(offset).map_or(Offset::new(u64::MAX), |block| block.base_offset);
            recent.blocks.iter().filter(|block| block.base_offset >= from).copied().collect()
        };
        let mut blocks = in_memory;
        if blocks.is_empty() {
            let upto = keys::index_blocks(self.replica, 0..offset.get().saturating_add(1));
            let holding = self.scan(upto, 1, Direction::Backward).await?;
            blocks.extend(holding.into_iter().filter(|block| block.offsets().contains(&offset)));
            if !blocks.is_empty() {
                let behind = keys::index_blocks(self.replica, offset.get().saturating_add(1)..u64::MAX);
                blocks.extend(self.scan(behind, blocks_max.saturating_sub(1), Direction::Forward).await?);
            }
        }
        // Stop at a gap between blocks: it may hold any number of entries without records, which needn't be read.
        let has_gap = |pair: &[IndexBlock]| {
            pair[0].end_offset != pair[1].base_offset || pair[0].indices().end != pair[1].first_index
        };
        let without_gap = blocks.windows(2).position(has_gap).map_or(blocks.len(), |last| last + 1);
        blocks.truncate(without_gap.min(blocks_max));
        Ok(blocks)
    }

    /// Reads up to `blocks_max` closed index blocks, starting with the one that contains `offset`, or else the first
    /// one after it.
    pub async fn index_blocks_from(&self, offset: Offset, blocks_max: usize) -> Result<Vec<IndexBlock>, StorageError> {
        let start = self.find_index_block(offset).await?.map_or(offset, |block| block.base_offset);
        // Copy the cached blocks before the scan: a block is evicted only after the database has it.
        let in_memory: Vec<IndexBlock> = self.lock().blocks.iter().copied().collect();
        let keys = keys::index_blocks(self.replica, start.get()..u64::MAX);
        let on_disk = self.scan(keys, blocks_max, Direction::Forward).await?;

        let all = on_disk.into_iter().chain(in_memory).filter(|block| block.base_offset >= start);
        let in_order: BTreeMap<_, _> = all.map(|block| ((block.base_offset, block.first_index), block)).collect();
        Ok(in_order.into_values().take(blocks_max).collect())
    }

    /// Finds the first closed index block at or after `from` that has a record with a timestamp of at least `time_ms`.
    ///
    /// Producers choose timestamps, so they need not rise with the offsets, and the search may scan every block from
    /// `from` on. A block covers 64 entries, so that takes milliseconds for a log of gigabytes.
    pub async fn find_index_block_by_time(
        &self,
        time_ms: u64,
        from: Offset,
    ) -> Result<Option<IndexBlock>, StorageError> {
        let mut next = from;
        loop {
            let blocks = self.index_blocks_from(next, SCAN_BLOCKS).await?;
            if let Some(found) = blocks.iter().find(|block| block.max_timestamp_ms >= time_ms) {
                return Ok(Some(*found));
            }
            match blocks.last() {
                Some(last) if blocks.len() == SCAN_BLOCKS => next = last.end_offset,
                _ => return Ok(None),
            }
        }
    }

    fn checkpoint_row(&self, checkpoint: &Checkpoint) -> RowOp {
        RowOp::Put { table: Table::State, key: keys::checkpoint(self.replica), value: checkpoint.to_row() }
    }

    fn kept_row(&self, checkpoint: &Checkpoint) -> RowOp {
        let index = checkpoint.last_applied.expect("a kept checkpoint contains an entry").index;
        RowOp::Put { table: Table::State, key: keys::kept(self.replica, index), value: checkpoint.to_row() }
    }

    fn delete_kept(&self, first: u64, end: u64) -> RowOp {
        let from = keys::kept(self.replica, first);
        let to = keys::kept(self.replica, end);
        RowOp::DeleteRange { table: Table::State, from, to }
    }

    /// Waits until all writes enqueued so far are durable, including those of other replicas.
    pub async fn synced(&self) -> Result<(), StorageError> {
        self.storage.commit(Vec::new()).await
    }

    /// Waits until all writes enqueued so far are readable.
    pub(crate) async fn written(&self) -> Result<(), StorageError> {
        self.storage.written().await
    }

    async fn scan(
        &self,
        keys: Range<Vec<u8>>,
        rows: usize,
        direction: Direction,
    ) -> Result<Vec<IndexBlock>, StorageError> {
        let limit = ScanLimit { rows, bytes: u64::MAX };
        let rows = self.storage.reader().scan(Table::Index, keys, limit, direction).await?;
        let decode = |row: &Bytes| {
            IndexBlock::decode(row).map_err(|error| StorageError::malformed(Table::Index, error.to_string()))
        };
        rows.iter().map(|(_, row)| decode(row)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, Recent> {
        self.recent.lock()
    }
}

impl Recent {
    fn find(&self, offset: Offset) -> Option<IndexBlock> {
        self.blocks.iter().rev().find(|block| block.offsets().contains(&offset)).copied()
    }

    fn remove_to(&mut self, offset: Offset) {
        self.removed_to = self.removed_to.max(offset);
        self.blocks.retain(|block| block.end_offset > offset);
    }

    fn remove_all(&mut self) {
        if let Some(last) = self.blocks.back() {
            self.removed_to = self.removed_to.max(last.end_offset);
        }
        self.blocks.clear();
    }

    fn readable_up_to(&mut self, number: u64) {
        self.readable = self.readable.max(number);
        let not_readable = usize::try_from(self.put - self.readable).unwrap_or(usize::MAX);
        let excess = self.blocks.len().saturating_sub(not_readable.max(RECENT_BLOCKS));
        self.blocks.drain(..excess);
    }
}

#[cfg(test)]
#[path = "state_store_tests.rs"]
mod tests;
