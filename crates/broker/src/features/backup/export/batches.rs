//! Reads a page of a partition's batches for an export.

use std::ops::Range;

use quorate_consensus::Piece;
use quorate_model::limits::{IMPORT_BATCHES_MAX, IMPORT_BYTES};
use quorate_model::partition::block::Block;
use quorate_model::partition::kafka_transactions::placeholder;
use quorate_model::{Offset, PartitionMachine, Reason, RecordBatch};
use quorate_proto::v1::{ExportPartitionRequest, ExportedBatch};
use quorate_storage::StoredBatch;

use super::Exporter;
use crate::platform::error::ApiError;
use crate::platform::yielding::pace_decompression;
use crate::routing::batch_parts::{self, corrupt};

/// The bytes of one read of the log. It is far below [`IMPORT_BYTES`], because a page of small batches reaches its
/// limit on their number first.
const STEP_BYTES: u64 = 64 << 10;

/// The batches of one response.
#[derive(Default)]
struct Page {
    batches: Vec<ExportedBatch>,
    bytes: usize,
}

impl Page {
    fn push(&mut self, batch: ExportedBatch) {
        self.bytes += batch.batch.len() + batch.publishers.len() + batch.block.len();
        self.batches.push(batch);
    }

    /// Adds a gap, unless it is empty or the page is full.
    fn push_gap(&mut self, gap: Range<Offset>, released_ms: u64) {
        if !gap.is_empty() && !self.is_full() {
            let base_offset = gap.start.get();
            let gap_offsets = gap.end.get() - base_offset;
            self.push(ExportedBatch { base_offset, gap_offsets, released_ms, ..ExportedBatch::default() });
        }
    }

    fn is_full(&self) -> bool {
        self.bytes >= IMPORT_BYTES || self.batches.len() >= IMPORT_BATCHES_MAX
    }
}

impl Exporter {
    /// Reads the batches, blocks and gaps from an offset on, until the page is full or the log ends.
    pub(super) async fn batches(
        &self,
        mut from: Offset,
        request: ExportPartitionRequest,
    ) -> Result<Vec<ExportedBatch>, ApiError> {
        let mut page = Page::default();
        let mut released_ms = request.released_ms;
        while !page.is_full() {
            let piece = self.group.read_piece(from, STEP_BYTES).await;
            let (step, end) = match piece.map_err(|error| ApiError::from_read(error, &self.label))? {
                Piece::Block(block) => {
                    let end = block.summary.offsets.end;
                    page.push(ExportedBatch { released_ms, ..self.exported_block(block, from)? });
                    from = end;
                    continue;
                }
                Piece::Gap(gap) => (Vec::new(), gap.end),
                Piece::Batches(mut step) => {
                    // A read goes beyond the stable offset if DeleteRecords has moved the log start into an open
                    // transaction, so the batches are cut off here.
                    let stable = self.group.look(PartitionMachine::stable_offset).unwrap_or_default();
                    step.retain(|stored| request.uncommitted || stored.end_offset() <= stable);
                    let Some(end) = step.last().map(StoredBatch::end_offset) else { break };
                    (step, end)
                }
            };

            for stored in self.without_aborted(step, from).await? {
                page.push_gap(from..stored.base_offset, released_ms);
                released_ms = self.released_before(&stored, released_ms).await?;
                let first = std::mem::replace(&mut from, stored.end_offset());
                if page.is_full() {
                    return Ok(page.batches);
                }

                let StoredBatch { base_offset, batch, appended_ms, .. } = self.rest_of_batch(stored, first).await?;
                let base_offset = base_offset.get();
                let (batch, publishers) = RecordBatch::split_stored(batch);
                let times = ExportedBatch { appended_ms, released_ms, ..ExportedBatch::default() };
                page.push(ExportedBatch { base_offset, batch, publishers, ..times });
            }

            page.push_gap(from..end, released_ms);
            from = end;
        }
        Ok(page.batches)
    }

    /// The part of a block from an offset on.
    fn exported_block(&self, mut block: Block, from: Offset) -> Result<ExportedBatch, ApiError> {
        let Range { start, end } = block.summary.offsets;
        if start < from {
            let partition = self.group.look(PartitionMachine::partition).ok_or_else(ApiError::unexpected_reply)?;
            let batches = block.batches().map_err(|error| corrupt(from, &error.to_string()))?;
            block = Block::of(partition, from..end, &batches, &block.versions)?;
        }
        let base_offset = from.get();
        let block_offsets = end.get() - from.get();
        Ok(ExportedBatch { base_offset, block_offsets, block: block.encode(), ..ExportedBatch::default() })
    }

    /// Cuts the records before `from` off a Kafka batch. A copy that holds such a batch in several parts may end
    /// between them, and its next page must begin exactly there.
    async fn rest_of_batch(&self, stored: StoredBatch, from: Offset) -> Result<StoredBatch, ApiError> {
        if from <= stored.base_offset || !RecordBatch::holds_kafka(&stored.batch) {
            return Ok(stored);
        }

        pace_decompression(RecordBatch::trusted(stored.batch.clone())?.header()).await;
        let partition = self.group.look(PartitionMachine::partition).ok_or_else(ApiError::unexpected_reply)?;
        let slices = batch_parts::slices(&stored, partition, std::slice::from_ref(&(from..stored.end_offset())))?;
        slices.into_iter().next().ok_or_else(ApiError::unexpected_reply)
    }

    /// Replaces the batches of aborted Kafka transactions by placeholders. Drops the placeholders that end before
    /// `from`.
    async fn without_aborted(&self, step: Vec<StoredBatch>, from: Offset) -> Result<Vec<StoredBatch>, ApiError> {
        let mut batches = Vec::with_capacity(step.len());
        for stored in step {
            let end = stored.end_offset();
            let appended_ms = stored.appended_ms;
            // A rewrite that has finished since the read has forgotten the aborted ranges.
            let is_aborted = self.group.is_aborted(Offset::new(end.get() - 1));
            if !is_aborted && self.group.count_present(&(stored.base_offset..end)) > 0 {
                batches.push(stored);
                continue;
            }
            let looked = self.group.look(|machine| (machine.partition(), machine.log_start()));
            let (partition, start) = looked.ok_or_else(ApiError::unexpected_reply)?;
            // Before the log start, committed records can no longer be distinguished from aborted ones.
            if end <= start {
                return Err(ApiError::out_of_range(&self.label, stored.base_offset, start, start));
            }
            for (base_offset, batch) in placeholder::batches(partition, stored.base_offset..end)? {
                let count = batch.header().count;
                let batch = batch.bytes().clone();
                let stored = StoredBatch { base_offset, count, batch, appended_ms };
                batches.extend((stored.end_offset() > from).then_some(stored));
            }
            tokio::task::yield_now().await;
        }
        Ok(batches)
    }

    /// Looks up a batch's `released_ms`, which an importer needs to give its delayed messages the same positions.
    /// `at_least_ms` is that of the previous batch.
    async fn released_before(&self, stored: &StoredBatch, at_least_ms: u64) -> Result<u64, ApiError> {
        let base = stored.base_offset;
        let batch = RecordBatch::trusted(stored.batch.clone())?;
        let found = self.group.released_before(base, &batch, at_least_ms).await;
        let start = self.group.look(PartitionMachine::log_start).unwrap_or_default();
        match found.map_err(|error| ApiError::from_read(error, &self.label))? {
            Some(released_ms) => Ok(released_ms),
            // Retention or a rewrite has just removed the index row of a delayed message. The caller asks again.
            None if base < start || self.group.count_present(&(base..stored.end_offset())) < stored.count.into() => {
                Err(ApiError::out_of_range(&self.label, base, start, start))
            }
            None => {
                let expected = "that of the batch before, or less";
                Err(ApiError::invalid(Reason::InvalidArgument, "released_ms", &at_least_ms, expected))
            }
        }
    }
}
