//! [`Block`]: batches at their original offsets, with any gaps between them, in one log entry
//! (docs/design/rewrites.md).

use std::ops::Range;

use bytes::{Buf, BufMut, Bytes};
use serde::{Deserialize, Serialize};

use super::Payload;
use super::streams::StreamKey;
use crate::batch::{BatchError, RecordBatch, compress_block, decompress_block};
use crate::codec::{self, CodecError};
use crate::ids::{Offset, PartitionId};
use crate::limits::{MESSAGE_BYTES_CAP, STORED_BATCH_BYTES_MAX};

const WHAT: &str = "block";
const VERSION: u8 = 1;

/// A block is full at this size before compression. A larger batch has a block of its own.
const FULL_BYTES: usize = 256 << 10;
/// A block is also full once its batches decompress to this size, because replicas may have to decode them all.
const FULL_DECODED_BYTES: u64 = 2 << 20;
/// The most stream versions in a block.
const VERSIONS_MAX: usize = 4_096;
/// The bytes in front of each batch in a block's content: its append time, its release time and its length.
const PREFIX_BYTES: usize = 20;

/// The largest encoded block.
pub const BLOCK_BYTES_MAX: usize = STORED_BATCH_BYTES_MAX + (256 << 10);

/// A batch with its offset and times in the original log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CopiedBatch {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// When the batch was first appended.
    pub appended_ms: u64,
    /// The batch's delayed messages are due after this time, as in [`ImportedBatch`](super::import::ImportedBatch).
    pub released_ms: u64,
    /// The batch.
    pub batch: RecordBatch,
}

/// The offsets that a block covers, and those of them that have records. Each replica stores it as a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSummary {
    /// The covered offsets.
    pub offsets: Range<Offset>,
    /// For each batch, the number of offsets without records before it, and its number of records.
    runs: Vec<(u64, u32)>,
    /// The greatest timestamp of any record.
    pub max_timestamp_ms: u64,
}

/// The batches of a range of offsets, compressed together. One log entry of a rewrite holds one block, and so does one
/// entry that imports a rewritten log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Block {
    /// The offsets that the block covers, and those that have records.
    pub summary: BlockSummary,
    /// The streams whose last event was erased, each with the offset of that event. That offset remains the stream's
    /// version.
    pub versions: Vec<(StreamKey, Offset)>,
    /// Whether a record has a priority or a delay.
    pub(super) has_lanes: bool,
    content_bytes: u32,
    content: Payload,
}

/// Collects batches into a [`Block`].
#[derive(Debug)]
pub struct BlockBuilder {
    /// The summary so far. Its offsets end after the last batch or version that was added.
    summary: BlockSummary,
    versions: Vec<(StreamKey, Offset)>,
    /// The offset after the last batch.
    batches_end: Offset,
    has_lanes: bool,
    content: Vec<u8>,
    decoded_bytes: u64,
}

impl CopiedBatch {
    /// The offsets of the batch's records.
    pub fn offsets(&self) -> Range<Offset> {
        self.base_offset..Offset::new(self.base_offset.get().saturating_add(self.batch.header().count.into()))
    }

    /// Cuts the batch into one batch for each range in `offsets`. The ranges must be ascending, and lie within this
    /// batch. If the only range is the whole batch, its bytes stay as they are.
    pub fn parts(&self, partition: PartitionId, offsets: &[Range<Offset>]) -> Result<Vec<Self>, BatchError> {
        if offsets.is_empty() || offsets == [self.offsets()] {
            return Ok(offsets.iter().map(|_| self.clone()).collect());
        }
        // The parts get new checksums, which would hide any damage. So the batch's checksum is verified first.
        let batch = RecordBatch::decode(self.batch.bytes().clone(), partition)?;
        let slices = batch.slices(partition, &batch.positions(self.base_offset, offsets))?;
        Ok(slices.into_iter().zip(offsets).map(|(batch, it)| Self { base_offset: it.start, batch, ..*self }).collect())
    }
}

impl BlockSummary {
    /// The offsets of each batch, in order.
    pub fn runs(&self) -> impl Iterator<Item = Range<Offset>> {
        self.runs.iter().scan(self.offsets.start.get(), |next, (skipped, count)| {
            let start = next.saturating_add(*skipped);
            *next = start.saturating_add((*count).into());
            Some(Offset::new(start)..Offset::new(*next))
        })
    }

    /// Number of records.
    pub fn count(&self) -> u64 {
        self.runs.iter().map(|(_, count)| u64::from(*count)).sum()
    }

    /// Encodes the storage row of this block, which is in the log entry `index`.
    pub fn encode_row(&self, index: u64) -> Bytes {
        codec::encode(VERSION, &(index, self))
    }

    /// Decodes [`BlockSummary::encode_row`].
    pub fn decode_row(row: &[u8]) -> Result<(u64, Self), CodecError> {
        codec::decode("row of a block", VERSION, BLOCK_BYTES_MAX, row)
    }
}

impl Block {
    /// Encodes the block for a backup or a mirror.
    pub fn encode(&self) -> Bytes {
        codec::encode(VERSION, self)
    }

    /// Decodes [`Block::encode`].
    pub fn decode(bytes: &[u8]) -> Result<Self, CodecError> {
        codec::decode(WHAT, VERSION, BLOCK_BYTES_MAX, bytes)
    }

    /// The size of the block's batches before the block's own compression.
    pub fn bytes(&self) -> u64 {
        u64::from(self.content_bytes).saturating_sub((self.summary.runs.len() * PREFIX_BYTES) as u64)
    }

    /// Whether the block covers at least one offset, and has batches and versions only within the covered offsets.
    pub fn is_well_formed(&self) -> bool {
        let offsets = &self.summary.offsets;
        !offsets.is_empty()
            && self.summary.runs().all(|run| !run.is_empty() && run.end <= offsets.end)
            && self.versions.iter().all(|(_, offset)| offsets.contains(offset))
    }

    /// Decompresses the batches. Their checksums aren't verified.
    pub fn batches(&self) -> Result<Vec<CopiedBatch>, CodecError> {
        let malformed = |detail: String| CodecError::Malformed { what: WHAT, detail };
        if self.content_bytes as usize > BLOCK_BYTES_MAX {
            return Err(CodecError::TooLarge {
                what: WHAT,
                bytes: self.content_bytes as usize,
                limit: BLOCK_BYTES_MAX,
            });
        }
        let content = decompress_block(self.content.0.clone(), self.content_bytes);
        let mut content = content.map_err(|error| malformed(error.to_string()))?;
        let mut next = |offsets: Range<Offset>| {
            let appended_ms = content.try_get_u64_le().ok()?;
            let released_ms = content.try_get_u64_le().ok()?;
            let length = content.try_get_u32_le().ok().filter(|length| *length as usize <= content.len())?;
            let batch = RecordBatch::trusted(content.split_to(length as usize)).ok()?;
            Some(CopiedBatch { base_offset: offsets.start, appended_ms, released_ms, batch })
                .filter(|copy| copy.offsets() == offsets)
        };
        let batch = |run: Range<Offset>| next(run.clone()).ok_or_else(|| malformed(format!("no batch fits {run:?}")));
        self.summary.runs().map(batch).collect()
    }

    /// Builds the block that covers `offsets` from ascending `batches` and `versions`. Leaves out the records and
    /// versions outside those offsets.
    pub fn of(
        partition: PartitionId,
        offsets: Range<Offset>,
        batches: &[CopiedBatch],
        versions: &[(StreamKey, Offset)],
    ) -> Result<Self, BatchError> {
        let mut builder = BlockBuilder::new(offsets.start);
        for copy in batches {
            let part = copy.base_offset.max(offsets.start)..copy.offsets().end.min(offsets.end);
            if !part.is_empty() {
                copy.parts(partition, &[part])?.iter().for_each(|part| builder.push(part));
            }
        }
        builder.versions.extend(versions.iter().filter(|(_, offset)| offsets.contains(offset)));
        Ok(builder.finish(offsets.end))
    }

    /// Validates a block from another cluster like the batches of a publisher. Returns the block rebuilt from its
    /// batches, because its summary can't be trusted.
    pub fn checked(&self, partition: PartitionId) -> Result<Self, String> {
        let batches = self.batches().map_err(|error| error.to_string())?;
        let decoded: u64 = batches.iter().map(|it| u64::from(it.batch.header().uncompressed_len)).sum();
        if !self.is_well_formed() || self.versions.len() > VERSIONS_MAX {
            return Err(format!("its offsets {:?} don't fit its content", self.summary.offsets));
        }
        if batches.len() > 1 && decoded > 2 * FULL_DECODED_BYTES {
            return Err(format!("its batches decompress to {decoded} bytes; the limit is {}", 2 * FULL_DECODED_BYTES));
        }
        let check = |copy: &CopiedBatch| {
            RecordBatch::decode(copy.batch.bytes().clone(), partition)?.check_records(MESSAGE_BYTES_CAP)
        };
        let rebuilt = || Self::of(partition, self.summary.offsets.clone(), &batches, &self.versions);
        batches.iter().try_for_each(check).and_then(|()| rebuilt()).map_err(|error| error.to_string())
    }
}

impl BlockBuilder {
    /// An empty block that covers the offsets from `start` on.
    pub fn new(start: Offset) -> Self {
        Self {
            summary: BlockSummary { offsets: start..start, ..BlockSummary::default() },
            versions: Vec::new(),
            batches_end: start,
            has_lanes: false,
            content: Vec::new(),
            decoded_bytes: 0,
        }
    }

    /// The first covered offset.
    pub fn start(&self) -> Offset {
        self.summary.offsets.start
    }

    /// The offset after the last batch or version.
    pub fn end(&self) -> Offset {
        self.summary.offsets.end
    }

    /// Whether the batch fits into the block. The first batch always fits.
    pub fn has_room(&self, batch: &RecordBatch) -> bool {
        self.content.is_empty()
            || (self.content.len() + batch.len_bytes() <= FULL_BYTES
                && self.decoded_bytes + u64::from(batch.header().uncompressed_len) <= FULL_DECODED_BYTES)
    }

    /// Whether a version may be added.
    pub fn has_room_for_version(&self) -> bool {
        self.versions.len() < VERSIONS_MAX
    }

    /// Adds a batch, which must follow the earlier ones.
    pub fn push(&mut self, copy: &CopiedBatch) {
        let header = copy.batch.header();
        // If the batch overlaps the previous one, the maximum makes [`Block::is_well_formed`] reject the block.
        let skipped = copy.base_offset.checked_since(self.batches_end).unwrap_or(u64::MAX);
        self.summary.runs.push((skipped, header.count));
        self.summary.max_timestamp_ms = self.summary.max_timestamp_ms.max(header.max_timestamp_ms);
        self.batches_end = copy.offsets().end;
        self.summary.offsets.end = copy.offsets().end;
        self.has_lanes |= header.flags.lanes;
        self.decoded_bytes += u64::from(header.uncompressed_len);
        self.content.put_u64_le(copy.appended_ms);
        self.content.put_u64_le(copy.released_ms);
        self.content.put_u32_le(u32::try_from(copy.batch.len_bytes()).expect("a batch has a few megabytes"));
        self.content.put_slice(copy.batch.bytes());
    }

    /// Adds the version of a stream whose last event, at `offset`, is erased.
    pub fn push_version(&mut self, stream: StreamKey, offset: Offset) {
        self.versions.push((stream, offset));
        self.summary.offsets.end = offset.next();
    }

    /// Builds the block, which covers the offsets up to `end`.
    pub fn finish(mut self, end: Offset) -> Block {
        self.summary.offsets.end = end;
        Block {
            summary: self.summary,
            versions: self.versions,
            has_lanes: self.has_lanes,
            content_bytes: u32::try_from(self.content.len()).expect("a block has a few megabytes"),
            content: Payload(compress_block(&self.content)),
        }
    }
}
