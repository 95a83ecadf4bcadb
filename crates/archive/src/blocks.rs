//! Handles the *blocks* among exported batches. A block holds the batches that a rewrite, such as a compaction, has
//! kept of a range of offsets (docs/design/rewrites.md). Backups and mirrors copy a block unchanged wherever they can.

use std::ops::Range;

use quorate_model::partition::block::{Block, CopiedBatch};
use quorate_model::{Offset, PartitionId, RecordBatch};
use quorate_proto::v1::ExportedBatch;

pub(crate) fn is_block(batch: &ExportedBatch) -> bool {
    batch.block_offsets > 0
}

/// Wraps a block as an exported batch. The delayed messages that follow the block become due after `released_ms`.
pub(crate) fn exported(block: &Block, released_ms: u64) -> ExportedBatch {
    let start = block.summary.offsets.start.get();
    let end = block.summary.offsets.end.get();
    ExportedBatch {
        base_offset: start,
        block_offsets: end - start,
        block: block.encode(),
        released_ms,
        ..Default::default()
    }
}

/// Decodes a block, and verifies its offsets and the checksums of its batches.
pub(crate) fn decode(exported: &ExportedBatch, partition: PartitionId) -> Result<(Block, Vec<CopiedBatch>), String> {
    let block = Block::decode(&exported.block).map_err(|error| error.to_string())?;
    let Range { start, end } = block.summary.offsets;
    if (start.get(), end.checked_since(start)) != (exported.base_offset, Some(exported.block_offsets)) {
        return Err(format!("the block at offset {} has the offsets {start} to {end}", exported.base_offset));
    }
    let batches = block.batches().map_err(|error| error.to_string())?;
    for copy in &batches {
        RecordBatch::decode(copy.batch.bytes().clone(), partition).map_err(|error| error.to_string())?;
    }
    Ok((block, batches))
}

/// Unpacks a block into exported batches. Yields nothing if the block is damaged.
pub(crate) fn batches(exported: &ExportedBatch) -> impl Iterator<Item = ExportedBatch> + use<> {
    let batches = Block::decode(&exported.block).and_then(|block| block.batches()).unwrap_or_default();
    batches.into_iter().map(|CopiedBatch { base_offset, appended_ms, released_ms, batch }| {
        let (batch, publishers) = batch.split();
        ExportedBatch {
            base_offset: base_offset.get(),
            appended_ms,
            released_ms,
            batch,
            publishers,
            ..Default::default()
        }
    })
}

/// The number of records in a block.
pub(crate) fn count(exported: &ExportedBatch) -> u64 {
    Block::decode(&exported.block).map_or(0, |block| block.summary.count())
}

/// Prepares a block of the partition `from` for a restore into the partition `to`. Drops the offsets before `next`, and
/// splits the block at the first batch for whose offset and append time `is_wanted` is false. Each part gets the append
/// time of its first batch.
pub(crate) fn for_restore(
    exported: &ExportedBatch,
    from: PartitionId,
    to: PartitionId,
    next: u64,
    is_wanted: impl Fn(u64, u64) -> bool,
) -> Result<Vec<ExportedBatch>, String> {
    let (block, mut batches) = decode(exported, from)?;
    let start = block.summary.offsets.start.max(Offset::new(next));
    let end = block.summary.offsets.end;
    batches.retain(|copy| copy.offsets().end > start);
    let unwanted = batches.iter().find(|copy| !is_wanted(copy.base_offset.get(), copy.appended_ms));
    let split = unwanted.map_or(end, |copy| copy.base_offset.max(start));
    for copy in batches.iter_mut().filter(|_| from != to) {
        copy.batch = copy.batch.moved_to(to).map_err(|error| error.to_string())?;
    }
    let part = |offsets: Range<Offset>| {
        let first = batches.iter().find(|copy| copy.offsets().end > offsets.start && copy.base_offset < offsets.end);
        let appended_ms = first.map_or(0, |copy| copy.appended_ms);
        if from == to && offsets == block.summary.offsets {
            return Ok(ExportedBatch { appended_ms, ..exported.clone() });
        }
        let part = Block::of(to, offsets, &batches, &block.versions).map_err(|error| error.to_string())?;
        Ok(ExportedBatch { appended_ms, ..self::exported(&part, exported.released_ms) })
    };
    [start..split, split..end].into_iter().filter(|offsets| !offsets.is_empty()).map(part).collect()
}
