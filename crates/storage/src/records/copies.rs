//! Reads the blocks of rewrites and imports.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};
use quorate_model::partition::block::{Block, CopiedBatch};
use quorate_model::{Offset, PartitionCommand};

use super::{ReadRecordsError, RecordReader, StoredBatch};
use crate::blocks::{Location, SharedBlocks};

/// The most decompressed blocks that a node keeps. Each takes about half a megabyte.
const CACHED_BLOCKS: usize = 16;
/// The size limit of a cached block. A larger block has only one batch, so it is never read piece by piece.
const CACHED_BLOCK_BYTES_MAX: u64 = 256 << 10;

type Batches = Arc<Vec<CopiedBatch>>;

/// The blocks that were read last on this node, the newest last. Each is stored with the identity of its reader and its
/// log index.
#[derive(Default)]
pub(crate) struct BlockCache(Mutex<VecDeque<(Weak<()>, u64, Batches)>>);

impl BlockCache {
    fn lock(&self) -> MutexGuard<'_, VecDeque<(Weak<()>, u64, Batches)>> {
        self.0.lock()
    }
}

impl From<&CopiedBatch> for StoredBatch {
    fn from(CopiedBatch { base_offset, appended_ms, batch, .. }: &CopiedBatch) -> Self {
        let base_offset = *base_offset;
        let appended_ms = *appended_ms;
        Self { base_offset, count: batch.header().count, batch: batch.bytes().clone(), appended_ms }
    }
}

impl RecordReader {
    /// Gives the reader the replica's index of blocks, so that it finds rewritten, imported and tiered records.
    #[must_use]
    pub fn with_blocks(self, blocks: Arc<SharedBlocks>) -> Self {
        Self { copies: blocks, ..self }
    }

    pub(super) fn locate(&self, offset: Offset) -> Location {
        self.copies.get().map_or(Location::Appended, |index| index.locate(offset))
    }

    /// Reads the block that covers an offset. `None` if none does.
    pub async fn block_at(&self, offset: Offset) -> Result<Option<Block>, ReadRecordsError> {
        loop {
            let before = (self.copies.epoch(), self.locate(offset));
            let block = match before.1 {
                Location::Block(index, _) => self.block(index, offset).await,
                Location::Tier => Box::pin(self.tier_block(offset)).await,
                Location::Appended | Location::Absent(_) => return Ok(None),
            };
            if block.is_ok() || before == (self.copies.epoch(), self.locate(offset)) {
                return block.map(Some);
            }
        }
    }

    /// Reads the running rewrite's first block that ends after `offset`.
    pub async fn running_block(&self, offset: Offset) -> Result<Option<Block>, ReadRecordsError> {
        let located = self.copies.get().and_then(|index| index.locate_running(offset));
        let Some((index, _)) = located else { return Ok(None) };
        self.block(index, offset).await.map(Some)
    }

    /// Reads the batches of the block in the entry `index`.
    pub(super) async fn batches(&self, index: u64, offset: Offset) -> Result<Batches, ReadRecordsError> {
        let cache = self.log.storage().block_cache();
        let me = Arc::downgrade(&self.identity);
        let is_it = |(reader, at, _): &&(Weak<()>, u64, Batches)| *at == index && reader.ptr_eq(&me);
        if let Some((.., batches)) = cache.lock().iter().find(is_it) {
            return Ok(Arc::clone(batches));
        }
        let block = self.block(index, offset).await?;
        let batches = block.batches().map_err(|error| ReadRecordsError::NotAnAppend {
            index,
            offset,
            cause: error.to_string(),
        })?;
        let batches = Arc::new(batches);
        if block.bytes() <= CACHED_BLOCK_BYTES_MAX {
            let mut cached = cache.lock();
            if cached.len() == CACHED_BLOCKS {
                cached.pop_front();
            }
            cached.push_back((me, index, Arc::clone(&batches)));
        }
        Ok(batches)
    }

    async fn block(&self, index: u64, offset: Offset) -> Result<Block, ReadRecordsError> {
        let entry = self.log.read_applied(&[index], u64::MAX).await?.pop().flatten();
        let entry = entry.ok_or(ReadRecordsError::BeforeLogStart { offset })?;
        let block = PartitionCommand::decode(&entry.body).ok().and_then(PartitionCommand::into_block);
        block.ok_or_else(|| ReadRecordsError::NotAnAppend { index, offset, cause: "it has no block".to_owned() })
    }
}

/// The batches of a block that end after `from`, until they reach `bytes_max`.
pub(super) fn take(all: &[CopiedBatch], from: Offset, bytes_max: u64) -> Vec<StoredBatch> {
    let rest = &all[all.partition_point(|copy| copy.offsets().end <= from)..];
    let mut bytes = 0;
    let fits = |copy: &&CopiedBatch| {
        let after = bytes + copy.batch.len_bytes() as u64;
        std::mem::replace(&mut bytes, after) < bytes_max
    };
    rest.iter().take_while(fits).map(StoredBatch::from).collect()
}
