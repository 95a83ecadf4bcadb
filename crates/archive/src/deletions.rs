//! [`Deletions`]: leaves the deleted messages out of exported batches, so that a copy never has them.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_model::partition::block::{Block, BlockBuilder, CopiedBatch};
use quorate_model::partition::kafka_transactions::placeholder;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{BatchError, ClusterMap, Offset, PartitionId, RecordBatch};
use quorate_proto::v1::ExportedBatch;

use crate::cluster::Cursor;
use crate::{Error, Result, blocks, placeholders};

/// The deleted offsets of a partition.
#[derive(Clone)]
pub(crate) struct Deletions {
    partition: PartitionId,
    /// The deleted ranges, in ascending order. No two of them overlap or touch.
    ranges: Vec<Range<Offset>>,
    /// Whether the topic has streams with versions. A stream must keep its version when its last event is left out.
    has_versions: bool,
}

/// Builds consecutive blocks of the messages that aren't deleted.
pub(crate) struct Survivors<'a> {
    deletions: &'a Deletions,
    block: BlockBuilder,
    /// The offset after the batches that were added.
    next: Offset,
    full: Vec<Block>,
}

/// Whether a batch is a placeholder for the records of an aborted Kafka transaction.
pub(crate) fn is_aborted(batch: &ExportedBatch) -> bool {
    RecordBatch::trusted(batch.batch.clone()).is_ok_and(|batch| placeholder::is_placeholder(&batch))
}

/// Whether an exported batch or block may have messages, unlike a gap or a placeholder.
pub(crate) fn is_real(batch: &ExportedBatch) -> bool {
    placeholders::offsets_of(batch).is_none() && !is_aborted(batch)
}

fn offsets_of(batch: &ExportedBatch) -> Range<Offset> {
    Offset::new(batch.base_offset)..Offset::new(Cursor::after(batch).offset)
}

/// Sorts ranges, and joins those that overlap or touch.
fn merged(mut ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
    ranges.retain(|range| !range.is_empty());
    ranges.sort_unstable_by_key(|range| range.start);
    ranges.dedup_by(|next, last| {
        let touches = next.start <= last.end;
        last.end = if touches { last.end.max(next.end) } else { last.end };
        touches
    });
    ranges
}

impl Deletions {
    /// Sorts and merges the `deleted` ranges. `map` is the target's cluster map, and must have the partition's topic.
    pub(crate) fn new(partition: PartitionId, map: &ClusterMap, deleted: Vec<Range<Offset>>) -> Self {
        let has_versions = partition.topic.is_keyed() && !map.is_store(partition.topic);
        Self { partition, ranges: merged(deleted), has_versions }
    }

    /// Returns other deletions of the same partition.
    pub(crate) fn with_ranges(&self, deleted: Vec<Range<Offset>>) -> Self {
        Self { partition: self.partition, ranges: merged(deleted), has_versions: self.has_versions }
    }

    pub(crate) fn ranges(&self) -> &[Range<Offset>] {
        &self.ranges
    }

    /// The parts of `offsets` that aren't deleted, in order.
    pub(crate) fn kept(&self, offsets: Range<Offset>) -> Vec<Range<Offset>> {
        let later = &self.ranges[self.ranges.partition_point(|range| range.end <= offsets.start)..];
        let within = later.iter().take_while(|range| range.start < offsets.end);
        let starts = [offsets.start].into_iter().chain(within.clone().map(|range| range.end));
        let ends = within.map(|range| range.start).chain([offsets.end]);
        starts.zip(ends).map(|(start, end)| start..end).filter(|kept| !kept.is_empty()).collect()
    }

    /// Leaves out the deleted messages, and those before the offset `next`. Each batch that loses messages is replaced
    /// by blocks with its remaining ones.
    pub(crate) fn leave_out(&self, batches: Vec<ExportedBatch>, next: u64) -> Result<Vec<ExportedBatch>> {
        let mut result = Vec::new();
        let mut survivors = None::<Survivors<'_>>;
        let exported = |survivors: Survivors<'_>| {
            let end = survivors.next;
            survivors.finish(end).into_iter().map(|block| blocks::exported(&block, 0))
        };
        for batch in batches {
            let offsets = offsets_of(&batch);
            let wanted = offsets.start.max(Offset::new(next))..offsets.end;
            if is_real(&batch) && self.kept(wanted.clone()) != [offsets] {
                survivors.get_or_insert_with(|| Survivors::new(self, wanted.start)).add(&batch, wanted.end)?;
            } else {
                result.extend(survivors.take().into_iter().flat_map(exported).chain([batch]));
            }
        }
        result.extend(survivors.into_iter().flat_map(exported));
        Ok(result)
    }

    /// The streams whose last event in a batch is deleted, each with the offset of that event.
    fn versions(&self, copy: &CopiedBatch) -> Result<Vec<(StreamKey, Offset)>, BatchError> {
        if !self.has_versions || self.kept(copy.offsets()) == [copy.offsets()] {
            return Ok(Vec::new());
        }
        let events = (copy.base_offset.get()..).map(Offset::new).zip(copy.batch.records()?);
        let keyed = events.filter(|(_, it)| !it.ordering_key.is_empty());
        let lasts: BTreeMap<_, _> = keyed.map(|(offset, it)| (StreamKey::of(&it.ordering_key), offset)).collect();
        Ok(lasts.into_iter().filter(|(_, offset)| self.kept(*offset..offset.next()).is_empty()).collect())
    }
}

impl<'a> Survivors<'a> {
    pub(crate) fn new(deletions: &'a Deletions, start: Offset) -> Self {
        Self { deletions, block: BlockBuilder::new(start), next: start, full: Vec::new() }
    }

    /// Adds the messages of a batch or block that aren't deleted, lie before `end`, and weren't added before.
    pub(crate) fn add(&mut self, exported: &ExportedBatch, end: Offset) -> Result<()> {
        let wanted = self.next..offsets_of(exported).end.min(end);
        if !wanted.is_empty() && is_real(exported) {
            let damaged = |why| Error::Source(format!("it is damaged at offset {}: {why}", exported.base_offset));
            self.add_within(exported, &wanted).map_err(damaged)?;
        }
        self.next = self.next.max(wanted.end);
        Ok(())
    }

    fn add_within(&mut self, exported: &ExportedBatch, wanted: &Range<Offset>) -> Result<(), String> {
        let partition = self.deletions.partition;
        let text = |error: BatchError| error.to_string();
        let (mut versions, copies) = if blocks::is_block(exported) {
            blocks::decode(exported, partition).map(|(block, copies)| (block.versions, copies))?
        } else {
            let ExportedBatch { base_offset, appended_ms, released_ms, .. } = *exported;
            let batch = RecordBatch::decode(exported.batch.clone(), partition).map_err(text)?;
            let batch = batch.with_publishers(&exported.publishers).map_err(text)?;
            (Vec::new(), vec![CopiedBatch { base_offset: Offset::new(base_offset), appended_ms, released_ms, batch }])
        };
        let mut parts = Vec::new();
        for copy in &copies {
            let kept = self.deletions.kept(copy.base_offset.max(wanted.start)..copy.offsets().end.min(wanted.end));
            parts.extend(copy.parts(partition, &kept).map_err(text)?);
            versions.extend(self.deletions.versions(copy).map_err(text)?);
        }
        versions.retain(|(_, offset)| wanted.contains(offset));
        versions.sort_unstable_by_key(|(_, offset)| *offset);
        let mut versions = versions.into_iter().peekable();
        for part in parts {
            while let Some((stream, offset)) = versions.next_if(|(_, offset)| *offset < part.base_offset) {
                self.push_version(stream, offset);
            }
            if !self.block.has_room(&part.batch) {
                self.begin_block();
            }
            self.block.push(&part);
        }
        versions.for_each(|(stream, offset)| self.push_version(stream, offset));
        Ok(())
    }

    fn push_version(&mut self, stream: StreamKey, offset: Offset) {
        if !self.block.has_room_for_version() {
            self.begin_block();
        }
        self.block.push_version(stream, offset);
    }

    fn begin_block(&mut self) {
        let end = self.block.end();
        self.full.push(std::mem::replace(&mut self.block, BlockBuilder::new(end)).finish(end));
    }

    /// Takes the blocks that are full.
    pub(crate) fn take_full(&mut self) -> Vec<Block> {
        std::mem::take(&mut self.full)
    }

    /// The remaining blocks, which cover the offsets up to `end`.
    pub(crate) fn finish(mut self, end: Offset) -> Vec<Block> {
        if self.block.start() < end {
            self.full.push(self.block.finish(end));
        }
        self.full
    }
}
