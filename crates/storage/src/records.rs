mod copies;
mod history;
mod tier;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{BatchError, CodecError, IndexBlock, Offset, PartitionCommand, RecordBatch};
use tokio::time::Instant;

pub(crate) use self::copies::BlockCache;
pub use self::tier::{TierBlock, TierSource};
use crate::blocks::{Location, SharedBlocks};
use crate::entry::{EntryKind, LogEntry};
use crate::error::StorageError;
use crate::raft_log::RaftLog;
use crate::state_store::StateStore;

/// Once a read has spent this time on the tier, it returns the batches that it has so far.
const TIER_READ_TIME: Duration = Duration::from_secs(2);

/// Reads a replica's message batches directly from its log, as the bytes that the producer sent.
///
/// The caller passes the open block of the offset index, which the state machine holds. That block limits the read to
/// applied entries, so uncommitted data is never returned. Cloning is cheap.
#[derive(Clone)]
pub struct RecordReader {
    log: RaftLog,
    state: StateStore,
    /// The positions at which recent reads ended. An index block shows which entries hold records, but not how many.
    /// Without this cache, a sequential reader would count from the start of the block on every read.
    ends: Arc<Mutex<VecDeque<Position>>>,
    copies: Arc<SharedBlocks>,
    /// Identifies the reader and its clones in the node's cache of blocks.
    identity: Arc<()>,
}

/// A record batch with its offset in the partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredBatch {
    /// The offset of its first record.
    pub base_offset: Offset,
    /// The number of records in the batch.
    pub count: u32,
    /// The record batch: a slice of the log entry, not a copy.
    pub batch: Bytes,
    /// The leader's time when the batch was first appended. 0 in a batch that was fetched from another node.
    pub appended_ms: u64,
}

/// Why records could not be read.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ReadRecordsError {
    /// Retention has removed the records, perhaps while they were being read.
    #[error("offset {offset} is before the start of the log")]
    BeforeLogStart {
        /// The offset asked for.
        offset: Offset,
    },
    /// The log or the index could not be read.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The records are in the tier, which can't be read now.
    #[error("older messages are in the tier, and {0}")]
    Tier(String),
    /// The offset index lists a log entry as an append, but the entry holds no batch.
    #[error("log entry {index} at offset {offset} is not an append: {cause}")]
    NotAnAppend {
        /// The entry's index in the log.
        index: u64,
        /// The base offset that the index gives for the entry.
        offset: Offset,
        /// The reason why the entry isn't an append.
        cause: String,
    },
    /// A batch is damaged.
    #[error("the batch at offset {offset} is damaged: {cause}")]
    Batch {
        /// The offset of the batch.
        offset: Offset,
        /// The decoding error.
        cause: BatchError,
    },
}

/// A read position: the batch with base offset `offset` is in the log at `index` or later.
#[derive(Debug, Clone, Copy)]
struct Position {
    offset: Offset,
    index: u64,
}

/// Maximum number of index blocks read at a time.
const BLOCKS_PER_READ: usize = 32;

/// Minimum size of one log read, in bytes.
const READ_BYTES_MIN: u64 = 16 << 10;

/// Maximum cached read positions: this many consumers can resume without rescanning an index block.
const ENDS_MAX: usize = 64;

impl StoredBatch {
    /// The offset after its last record.
    pub fn end_offset(&self) -> Offset {
        after(self.base_offset, self.count)
    }
}

impl RecordReader {
    /// Creates a reader for the replica that owns `log` and `state`.
    pub fn new(log: RaftLog, state: StateStore) -> RecordReader {
        assert_eq!(log.replica(), state.replica(), "records and their index are one replica's");
        RecordReader { log, state, ends: Arc::default(), copies: Arc::default(), identity: Arc::default() }
    }

    /// Reads batches, starting with the one that contains offset `from`, up to the end of `open`. Stops after the batch
    /// that reaches `bytes_max`, and may stop before a gap. If `from` is in a gap, starts with the batch after it. The
    /// result is empty only if no record follows `from`.
    pub async fn read(
        &self,
        from: Offset,
        open: &IndexBlock,
        bytes_max: u64,
    ) -> Result<Vec<StoredBatch>, ReadRecordsError> {
        loop {
            let epoch = self.copies.epoch();
            let read = self.read_once(from, open, bytes_max).await;
            // A failed read is repeated if a rewrite or a change of the tier has happened meanwhile, because that may
            // have removed the entries or objects that it had located.
            if read.is_ok() || epoch == self.copies.epoch() {
                return read;
            }
        }
    }

    async fn read_once(
        &self,
        from: Offset,
        open: &IndexBlock,
        bytes_max: u64,
    ) -> Result<Vec<StoredBatch>, ReadRecordsError> {
        let mut batches: Vec<StoredBatch> = Vec::new();
        let mut bytes_left = bytes_max.max(1);
        let mut next = from;
        let mut tier_since = None;

        while next < open.end_offset && bytes_left > 0 {
            let copied = match self.locate(next) {
                Location::Appended => None,
                Location::Absent(end) => {
                    next = end;
                    continue;
                }
                Location::Block(index, offsets) => Some((offsets, self.batches(index, next).await?)),
                // Over a slow link, a reader that waited for all its bytes would time out.
                Location::Tier
                    if tier_since.get_or_insert_with(Instant::now).elapsed() >= TIER_READ_TIME
                        && !batches.is_empty() =>
                {
                    break;
                }
                Location::Tier => match Box::pin(self.tier_batches(next)).await {
                    // The batches so far are returned. The next read starts here, and reports the failure.
                    Err(_) if !batches.is_empty() => break,
                    Err(_) if is_planted(Bug::TierFailureReadAsGap) => Some((next..self.local_start(), Arc::default())),
                    read => Some(read?),
                },
            };

            if let Some((offsets, all)) = copied {
                let found = copies::take(&all, next, bytes_left);
                bytes_left = bytes_left.saturating_sub(total_bytes(&found));
                next = offsets.end;
                batches.extend(found);
                continue;
            }

            // The records are in the entries that appended them, which the offset index locates.
            let mut blocks = self.blocks(next, open).await?;
            match blocks.iter().position(IndexBlock::is_gap) {
                Some(0) if batches.is_empty() => {
                    next = blocks[0].end_offset;
                    continue;
                }
                Some(0) => break,
                Some(gap) => blocks.truncate(gap),
                None => {}
            }
            let found = self.read_blocks(next, &blocks, bytes_left).await?;
            bytes_left = bytes_left.saturating_sub(total_bytes(&found));
            next = Self::resume_offset(next, &found, &blocks);
            batches.extend(found);
        }
        Ok(batches)
    }

    /// Returns the offset at which a read continues, after it has read the batches `found` in `blocks` from `from` on.
    fn resume_offset(from: Offset, found: &[StoredBatch], blocks: &[IndexBlock]) -> Offset {
        let next = found.last().map_or(from, StoredBatch::end_offset);
        if is_planted(Bug::RecordSkippedAtBorder) && blocks.last().is_some_and(|last| next == last.end_offset) {
            return after(next, 1);
        }
        next
    }

    /// Reads the batches with these log indices and base offsets, in the same order; `None` if the entry is purged.
    /// Stops as [`RaftLog::read_applied`] does.
    pub async fn batches_at(
        &self,
        places: &[(u64, Offset)],
        bytes_max: u64,
    ) -> Result<Vec<Option<StoredBatch>>, ReadRecordsError> {
        let indices: Vec<u64> = places.iter().map(|(index, _)| *index).collect();
        let entries = self.log.read_applied(&indices, bytes_max).await?;
        places
            .iter()
            .zip(entries)
            .map(|((_, base), entry)| entry.map(|entry| stored_batch(&entry, *base)).transpose())
            .collect()
    }

    /// Finds the offset of the first record at or after `from` whose timestamp is at least `time_ms`; `None` if there
    /// is none up to the end of `open`.
    pub async fn offset_for_time(
        &self,
        time_ms: u64,
        from: Offset,
        open: &IndexBlock,
    ) -> Result<Option<Offset>, ReadRecordsError> {
        let mut next = from;
        loop {
            let epoch = self.copies.epoch();
            let closed = self.closed_block_since(time_ms, next).await;
            if epoch != self.copies.epoch() {
                // A rewrite or the tier has moved records meanwhile, so the search may have missed rows of the offset
                // index.
                continue;
            }
            let closed = closed?;
            let block = closed.unwrap_or(*open);
            next = next.max(block.base_offset);
            // The block's matching record may lie before `from`. The search then continues with the next block.
            while next < block.end_offset {
                let Some(stored) = self.read(next, open, 1).await?.into_iter().next() else { return Ok(None) };
                if let Some(offset) = first_at_or_after(&stored, time_ms, from)? {
                    return Ok(Some(offset));
                }
                next = stored.end_offset();
            }
            if closed.is_none() {
                return Ok(None);
            }
        }
    }

    /// The first closed block that ends after `from`, and has a timestamp of at least `time_ms`.
    async fn closed_block_since(&self, time_ms: u64, from: Offset) -> Result<Option<IndexBlock>, ReadRecordsError> {
        if from < self.local_start()
            && let Some(block) = Box::pin(self.tier_block_since(time_ms, from)).await?
        {
            return Ok(Some(block));
        }
        let _permit = self.log.storage().read_permit().await;
        let from = from.max(self.local_start());
        let copied = self.copies.get().map(|index| {
            (index.index_blocks(from).find(|block| block.max_timestamp_ms >= time_ms), index.copies_end())
        });
        match copied.unwrap_or_default() {
            (Some(block), _) => Ok(Some(block)),
            (None, end) => Ok(self.state.find_index_block_by_time(time_ms, from.max(end)).await?),
        }
    }

    /// Returns the index block that contains `offset`, and some of the closed blocks after it.
    async fn blocks(&self, offset: Offset, open: &IndexBlock) -> Result<Vec<IndexBlock>, ReadRecordsError> {
        if offset >= open.base_offset {
            return Ok(vec![*open]);
        }
        let _permit = self.log.storage().read_permit().await;
        let mut blocks = self.state.index_blocks_at(offset, BLOCKS_PER_READ).await?;
        // Index blocks that were closed after the caller took `open` are left out, so that the read ends with `open`.
        blocks.retain(|block| block.base_offset < open.base_offset);
        match blocks.first() {
            Some(_) => Ok(blocks),
            // Retention or a leader's snapshot removed the records after the caller checked the log start.
            _ if self.state.is_removed(offset) || self.is_purged(open.first_index) => {
                Err(ReadRecordsError::BeforeLogStart { offset })
            }
            _ => {
                let replica = self.state.replica();
                Err(self.damaged(StorageError::MissingIndexBlock { replica, offset: offset.get() }))
            }
        }
    }

    /// Reads batches from consecutive index blocks, starting with the batch that contains offset `from`. Returns at
    /// least that batch, which must be in the first block.
    async fn read_blocks(
        &self,
        from: Offset,
        blocks: &[IndexBlock],
        bytes_max: u64,
    ) -> Result<Vec<StoredBatch>, ReadRecordsError> {
        let (Some(first), Some(last)) = (blocks.first(), blocks.last()) else { return Ok(Vec::new()) };
        let mut position = self.start(from, first);
        let mut rest = blocks;
        let mut bytes = 0;
        let mut batches = Vec::new();

        while position.offset < last.end_offset && bytes < bytes_max {
            // Batches before `from` are read only to count their records. With a minimum read size, and because a block
            // is small, one message takes a read or two instead of one for each entry before it.
            let entries =
                self.read_entries(position, last.indices().end, from, (bytes_max - bytes).max(READ_BYTES_MIN)).await?;
            for entry in entries {
                let index = entry.id.index;
                while let [block, behind @ ..] = rest
                    && !behind.is_empty()
                    && index >= block.indices().end
                {
                    rest = behind;
                }
                if rest[0].is_accepted(index) {
                    let stored = stored_batch(&entry, position.offset)?;
                    position.offset = stored.end_offset();
                    if position.offset > from {
                        bytes += stored.batch.len() as u64;
                        batches.push(stored);
                    }
                }
                position.index = index + 1;
                if bytes >= bytes_max {
                    break;
                }
            }
        }

        self.remember(position);
        Ok(batches)
    }

    /// Reads log entries from `position` up to the index `end`. Returns at least one.
    async fn read_entries(
        &self,
        position: Position,
        end: u64,
        from: Offset,
        bytes_max: u64,
    ) -> Result<Vec<LogEntry>, ReadRecordsError> {
        let range = position.index..end;
        let entries = match self.log.cached(range.clone(), bytes_max) {
            Some(entries) => entries,
            None => {
                let _permit = self.log.storage().read_permit().await;
                self.log.read(range, bytes_max).await?
            }
        };
        match entries.first() {
            Some(first) if first.id.index == position.index => Ok(entries),
            // The log silently omits purged entries, so retention removed this one.
            _ if self.is_purged(position.index) => Err(ReadRecordsError::BeforeLogStart { offset: from }),
            _ => Err(self.damaged(StorageError::Hole { replica: self.log.replica(), expected: position.index })),
        }
    }

    fn is_purged(&self, index: u64) -> bool {
        self.log.bounds().purged.is_some_and(|purged| purged.index >= index)
    }

    fn damaged(&self, found: StorageError) -> ReadRecordsError {
        self.log.storage().record_damage(self.log.replica(), found).into()
    }

    /// Returns the closest known read position at or before `from` in the block.
    fn start(&self, from: Offset, block: &IndexBlock) -> Position {
        let ends = self.ends.lock();
        // The offset must match too. A read that ended before a gap has the first index of the block after the gap, but
        // a lower offset than that block.
        let offsets = block.base_offset..=from;
        let known = ends.iter().filter(|end| block.indices().contains(&end.index) && offsets.contains(&end.offset));
        let nearest = known.max_by_key(|end| end.index).copied();
        nearest.unwrap_or(Position { offset: block.base_offset, index: block.first_index })
    }

    fn remember(&self, end: Position) {
        let mut ends = self.ends.lock();
        ends.retain(|known| known.index != end.index);
        if ends.len() == ENDS_MAX {
            ends.pop_front();
        }
        ends.push_back(end);
    }
}

fn total_bytes(batches: &[StoredBatch]) -> u64 {
    batches.iter().map(|batch| batch.batch.len() as u64).sum()
}

fn stored_batch(entry: &LogEntry, base_offset: Offset) -> Result<StoredBatch, ReadRecordsError> {
    let index = entry.id.index;
    let not_an_append = |cause: String| ReadRecordsError::NotAnAppend { index, offset: base_offset, cause };
    if entry.kind != EntryKind::Command {
        return Err(not_an_append(format!("it is a {:?} entry", entry.kind)));
    }
    let command =
        PartitionCommand::decode(&entry.body).map_err(|error: CodecError| not_an_append(error.to_string()))?;
    let appended_ms = command.appended_ms().unwrap_or_default();
    let batch = command.into_batch().ok_or_else(|| not_an_append("it is a command without messages".to_owned()))?;
    let damaged = |cause| ReadRecordsError::Batch { offset: base_offset, cause };
    let header = RecordBatch::trusted(batch.clone()).map_err(damaged)?;
    Ok(StoredBatch { base_offset, count: header.header().count, batch, appended_ms })
}

/// Finds the offset of the batch's first record at or after `from` whose timestamp is at least `time_ms`.
fn first_at_or_after(stored: &StoredBatch, time_ms: u64, from: Offset) -> Result<Option<Offset>, ReadRecordsError> {
    let damaged = |cause| ReadRecordsError::Batch { offset: stored.base_offset, cause };
    let batch = RecordBatch::trusted(stored.batch.clone()).map_err(damaged)?;
    if batch.header().max_timestamp_ms < time_ms {
        return Ok(None);
    }
    let records = batch.records().map_err(damaged)?;
    let offsets = stored.base_offset.get()..;
    let matching =
        offsets.zip(records).find(|(offset, record)| *offset >= from.get() && record.timestamp_ms >= time_ms);
    Ok(matching.map(|(offset, _)| Offset::new(offset)))
}

fn after(offset: Offset, records: u32) -> Offset {
    Offset::new(offset.get() + u64::from(records))
}
