//! [`SegmentWriter`]: writes a partition's batches to the files of a backup.

use std::ops::Range;

use prost::Message;
use quorate_model::{GroupId, PartitionId, RecordBatch};
use quorate_proto::v1::ExportedBatch;

use crate::cluster::Cursor;
use crate::run::{DATA, Segment};
use crate::{Error, Result, Store, blocks, placeholders};

/// A segment ends once it has this size.
const SEGMENT_BYTES: usize = 16 << 20;

pub(crate) struct SegmentWriter<'a> {
    store: &'a Store,
    group: GroupId,
    id: PartitionId,
    /// The segments that were written or reused so far, with consecutive offsets.
    segments: Vec<Segment>,
    /// The batches that aren't written yet, and the offset of the first.
    content: Vec<u8>,
    content_start: u64,
    /// The gaps in `content`.
    gaps: Vec<Range<u64>>,
    /// The number of offsets without records in the blocks of `content`; `None` if it has no block.
    removed: Option<u64>,
    /// The position after the last batch.
    pub(crate) cursor: Cursor,
}

impl<'a> SegmentWriter<'a> {
    /// Continues after `segments`, or at `start` if there are none.
    pub(crate) fn new(store: &'a Store, group: GroupId, id: PartitionId, segments: Vec<Segment>, start: u64) -> Self {
        let cursor = segments.last().map_or(Cursor { offset: start, released_ms: 0 }, |last| Cursor {
            offset: last.end,
            released_ms: last.released_ms,
        });
        Self {
            store,
            group,
            id,
            segments,
            content: Vec::new(),
            content_start: cursor.offset,
            gaps: Vec::new(),
            removed: None,
            cursor,
        }
    }

    /// Drops all batches, and continues at `offset`.
    pub(crate) fn restart_at(&mut self, offset: u64) {
        (self.segments, self.content, self.gaps, self.removed) = Default::default();
        self.content_start = offset;
        self.cursor.offset = offset;
    }

    /// Adds the next batch or gap. Fails with [`Error::Source`] if its checksum is wrong.
    pub(crate) async fn push(&mut self, batch: &ExportedBatch) -> Result<()> {
        if let Some(gap) = placeholders::offsets_of(batch) {
            self.skip_to(gap.end.get());
            return Ok(());
        }
        let damaged = |why: String| Error::Source(format!("it is damaged at offset {}: {why}", batch.base_offset));
        if blocks::is_block(batch) {
            let (block, _) = blocks::decode(batch, self.id).map_err(damaged)?;
            *self.removed.get_or_insert(0) += batch.block_offsets.saturating_sub(block.summary.count());
        } else {
            RecordBatch::decode(batch.batch.clone(), self.id).map_err(|error| damaged(error.to_string()))?;
        }
        batch.encode_length_delimited(&mut self.content).expect("a vector grows");
        self.cursor = Cursor::after(batch);
        if self.content.len() >= SEGMENT_BYTES { self.flush().await } else { Ok(()) }
    }

    /// Adds a gap up to `end`.
    pub(crate) fn skip_to(&mut self, end: u64) {
        let Cursor { offset: base_offset, released_ms } = self.cursor;
        let Some(gap_offsets) = end.checked_sub(base_offset).filter(|count| *count > 0) else { return };
        let gap = ExportedBatch { base_offset, released_ms, gap_offsets, ..ExportedBatch::default() };
        gap.encode_length_delimited(&mut self.content).expect("a vector grows");
        let adjacent = self.gaps.pop_if(|last| last.end == base_offset);
        self.gaps.push(adjacent.map_or(base_offset, |it| it.start)..end);
        self.cursor.offset = end;
    }

    pub(crate) async fn finish(mut self) -> Result<Vec<Segment>> {
        self.flush().await?;
        Ok(self.segments)
    }

    async fn flush(&mut self) -> Result<()> {
        if self.content.is_empty() {
            return Ok(());
        }
        let start = self.content_start;
        let bytes = self.content.len() as u64;
        let Cursor { offset: end, released_ms } = self.cursor;
        let stem = format!("{DATA}/{}/{start:020}", self.group);
        let file = self.store.put(&stem, std::mem::take(&mut self.content).into()).await?;
        self.segments.push(Segment {
            file,
            start,
            end,
            bytes,
            released_ms,
            gaps: std::mem::take(&mut self.gaps),
            removed: self.removed.take(),
        });
        self.content_start = end;
        Ok(())
    }
}
