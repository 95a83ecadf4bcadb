//! Finds records by their timestamps. Deleted records are skipped, and those of aborted transactions are not.

use std::cmp::Reverse;
use std::ops::Range;

use quorate_model::{IndexBlock, Offset, RecordBatch};
use quorate_storage::ReadRecordsError;

use super::{Progress, RaftGroup, ReadError};

/// Maximum index blocks per read.
const BLOCKS_PER_READ: usize = 1_024;

impl RaftGroup {
    /// The offset and timestamp of the first record whose timestamp isn't before `time_ms`.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn first_record_since(&self, time_ms: u64) -> Result<Option<(Offset, u64)>, ReadError> {
        let Progress { log_start: mut from, open_index_block, .. } = *self.inner.published.progress.borrow();
        let Some(open) = open_index_block else { return Ok(None) };
        while let Some(offset) = self.records().offset_for_time(time_ms, from, &open).await? {
            from = self.first_kept_uncommitted(offset);
            if from == offset {
                return Ok(self.newest_in(offset..offset.next(), &open).await?);
            }
        }
        Ok(None)
    }

    /// The offset and timestamp of the first record with the greatest timestamp, among those before `end`.
    ///
    /// # Errors
    /// If the storage can't be read.
    pub async fn newest_record(&self, end: Offset) -> Result<Option<(Offset, u64)>, ReadError> {
        let Progress { log_start, open_index_block, .. } = *self.inner.published.progress.borrow();
        let Some(open) = open_index_block else { return Ok(None) };
        let mut newest = None;
        let blocks = loop {
            // The search misses records that a rewrite or the tier moves meanwhile, so it is repeated in that case.
            let epoch = self.published().blocks.epoch();
            let blocks = self.newest_blocks(log_start..end, &open).await;
            if epoch == self.published().blocks.epoch() {
                break blocks?;
            }
        };
        for (block, offsets) in blocks {
            if newest
                .is_some_and(|(offset, time_ms)| rank(offset, time_ms) > rank(offsets.start, block.max_timestamp_ms))
            {
                break;
            }
            let in_block = self.newest_in(offsets, &open).await?;
            newest = newest.into_iter().chain(in_block).max_by_key(|&(offset, time_ms)| rank(offset, time_ms));
        }
        Ok(newest)
    }

    /// The index blocks that may hold the newest record of `log`, each with its offsets in `log`, the likeliest first.
    /// A block's greatest timestamp may belong to a deleted record.
    async fn newest_blocks(
        &self,
        log: Range<Offset>,
        open: &IndexBlock,
    ) -> Result<Vec<(IndexBlock, Range<Offset>)>, ReadRecordsError> {
        let mut candidates = Vec::new();
        // The greatest timestamp of a block without deleted records. Blocks with lower ones can't hold the newest
        // record.
        let mut certain_ms = None;
        let mut next = log.start;
        while next < log.end.min(open.end_offset) {
            let copied = self.published().blocks.get().map(|it| it.index_blocks(next).take(BLOCKS_PER_READ).collect());
            let mut blocks: Vec<IndexBlock> = copied.unwrap_or_default();
            if next < self.records().local_start() {
                blocks = Box::pin(self.records().tier_index_blocks(next)).await?;
            }
            if blocks.is_empty() {
                blocks = self.running().store.index_blocks_from(next, BLOCKS_PER_READ).await?;
            }
            blocks.retain(|block| block.base_offset < open.base_offset && block.end_offset > next);
            if blocks.is_empty() {
                blocks.push(*open);
            }

            for block in blocks {
                next = block.end_offset;
                let offsets = block.base_offset.max(log.start)..block.end_offset.min(log.end);
                if offsets.is_empty() || certain_ms >= Some(block.max_timestamp_ms) {
                    continue;
                }
                let kept = self.kept_uncommitted(offsets.clone());
                if kept == [block.offsets()] {
                    certain_ms = Some(block.max_timestamp_ms);
                    candidates.retain(|(earlier, _): &(IndexBlock, _)| Some(earlier.max_timestamp_ms) >= certain_ms);
                }
                if !kept.is_empty() {
                    candidates.push((block, offsets));
                }
            }
        }

        candidates.sort_by_key(|(block, _)| Reverse(block.max_timestamp_ms));
        Ok(candidates)
    }

    /// Reads the records at `offsets`, and returns the first with the greatest timestamp.
    async fn newest_in(
        &self,
        offsets: Range<Offset>,
        open: &IndexBlock,
    ) -> Result<Option<(Offset, u64)>, ReadRecordsError> {
        let mut newest = None;
        let mut next = offsets.start;
        while next < offsets.end
            && let Some(stored) = self.records().read(next, open, 1).await?.pop()
            && stored.base_offset < offsets.end
        {
            let base = stored.base_offset;
            let kept = self.kept_uncommitted(next..stored.end_offset().min(offsets.end));
            next = stored.end_offset();
            let times = RecordBatch::trusted(stored.batch).and_then(|batch| batch.timestamps());
            let times = times.map_err(|cause| ReadRecordsError::Batch { offset: base, cause })?;
            let is_kept = |(offset, _): &(Offset, u64)| {
                kept.get(kept.partition_point(|range| range.end <= *offset)).is_some_and(|it| it.contains(offset))
            };
            let records = (base.get()..).map(Offset::new).zip(times).filter(is_kept);
            newest = records.chain(newest).max_by_key(|&(offset, time_ms)| rank(offset, time_ms));
        }
        Ok(newest)
    }
}

/// Orders records by timestamp. Of two with the same, the earlier one ranks higher.
fn rank(offset: Offset, time_ms: u64) -> (u64, Reverse<Offset>) {
    (time_ms, Reverse(offset))
}
