//! Reads one partition's batches, and encodes them for Kafka's consumers.

use std::ops::Range;

use bytes::Bytes;
use quorate_consensus::{RaftGroup, ReadError};
use quorate_model::batch::HEADER_BYTES;
use quorate_model::batch::kafka::{put_fetched, put_fetched_parts};
use quorate_model::{BatchError, IndexBlock, Offset, PartitionId, RecordBatch};

use super::Isolation;
use crate::platform::error::ApiError;
use crate::routing::batch_parts::corrupt;

/// The log of a partition, as a reader with one isolation level sees it.
#[derive(Clone, Copy)]
pub(super) struct LogView<'a> {
    pub(super) group: &'a RaftGroup,
    pub(super) isolation: Isolation,
    /// Whether the reader can decompress zstd.
    pub(super) takes_zstd: bool,
}

/// A stored batch, and the part of its records that a reader gets.
pub(super) struct ReadBatch {
    pub(super) batch: RecordBatch,
    pub(super) offsets: Range<Offset>,
    /// The offsets to encode again, uncompressed. `None`: the whole batch is sent.
    parts: Option<Vec<Range<Offset>>>,
}

impl LogView<'_> {
    /// The first offset from `offset` on that isn't in a gap.
    pub(super) fn first_kept(self, offset: Offset) -> Offset {
        match self.isolation {
            Isolation::Committed => self.group.first_kept(offset),
            Isolation::Uncommitted => self.group.first_kept_uncommitted(offset),
        }
    }

    /// Reads the batches of the `wanted` offsets: at least one, and about as many as fit into `bytes_max`. `what` names
    /// the partition in errors.
    ///
    /// A read of the log ends after the batch that reaches its limit. If that batch didn't fit into the response, the
    /// next fetch would have to read it again. So each read leaves space for one more batch, and a second read follows
    /// only if another batch fits.
    pub(super) async fn read(
        self,
        wanted: Range<Offset>,
        bytes_max: usize,
        what: impl Fn() -> String,
    ) -> Result<Vec<ReadBatch>, ApiError> {
        let mut batches = Vec::new();
        let first_bytes = first_read_bytes(bytes_max, self.group.progress().borrow().open_index_block);
        self.read_more(&mut batches, &wanted, first_bytes).await.map_err(|error| error.convert(&what))?;
        let Some(last) = batches.last() else { return Ok(batches) };
        let rest = self.first_kept(last.offsets.end)..wanted.end;
        let taken: usize = batches.iter().map(ReadBatch::bytes).sum();
        if let Some(free) = bytes_max.checked_sub(taken + last.bytes()).filter(|_| !rest.is_empty()) {
            self.read_more(&mut batches, &rest, free).await.map_err(|error| error.convert(&what))?;
        }
        Ok(batches)
    }

    /// Like [`LogView::read`], in one read that ends with the batch that reaches `bytes`.
    pub(super) async fn read_once(
        self,
        wanted: Range<Offset>,
        bytes: usize,
        what: impl Fn() -> String,
    ) -> Result<Vec<ReadBatch>, ApiError> {
        let mut batches = Vec::new();
        self.read_more(&mut batches, &wanted, bytes).await.map_err(|error| error.convert(&what))?;
        Ok(batches)
    }

    async fn read_more(
        self,
        into: &mut Vec<ReadBatch>,
        wanted: &Range<Offset>,
        bytes: usize,
    ) -> Result<(), Unreadable> {
        let read = match self.isolation {
            Isolation::Committed => self.group.read(wanted.start, bytes as u64).await,
            Isolation::Uncommitted => self.group.read_uncommitted(wanted.start, bytes as u64).await,
        };
        let read = read.map_err(Unreadable::Log)?;
        into.reserve(read.len());
        for stored in read.into_iter().take_while(|stored| stored.base_offset < wanted.end) {
            let offsets = stored.base_offset..stored.end_offset();
            let batch = RecordBatch::trusted(stored.batch).map_err(|error| Unreadable::Batch(offsets.start, error))?;
            let mut kept = match self.isolation {
                Isolation::Committed => self.group.kept(offsets.clone()),
                Isolation::Uncommitted => self.group.kept_uncommitted(offsets.clone()),
            };
            let is_readable = self.takes_zstd || !batch.kafka_header().is_some_and(|header| header.is_zstd());
            let parts = (!is_readable || kept != [offsets.clone()]).then(|| {
                kept.iter_mut().for_each(|range| range.start = range.start.max(wanted.start));
                kept.retain(|range| !range.is_empty());
                kept
            });
            into.push(ReadBatch { batch, offsets, parts });
        }
        Ok(())
    }
}

/// The limit of a fetch's first read: `bytes_max` minus the average size of the newest batches, but at least half of
/// `bytes_max`.
fn first_read_bytes(bytes_max: usize, newest: Option<IndexBlock>) -> usize {
    let average = newest.and_then(|block| block.bytes.checked_div(block.accepted.count_ones().into()));
    let batch_bytes = average.and_then(|bytes| usize::try_from(bytes).ok()).unwrap_or(usize::MAX);
    bytes_max.saturating_sub(batch_bytes).max(bytes_max / 2)
}

enum Unreadable {
    Log(ReadError),
    Batch(Offset, BatchError),
}

impl Unreadable {
    fn convert(self, what: &impl Fn() -> String) -> ApiError {
        match self {
            Self::Log(error) => ApiError::from_read(error, &what()),
            Self::Batch(offset, error) => corrupt(offset, &error.to_string()),
        }
    }
}

impl ReadBatch {
    /// Limits the batch to the records at these ascending offsets. Returns the offsets at which it has a readable
    /// record.
    pub(super) fn select(&mut self, offsets: impl Iterator<Item = Offset>) -> Vec<Offset> {
        let kept = self.parts.as_deref().unwrap_or(std::slice::from_ref(&self.offsets));
        let is_kept = |offset: &Offset| {
            kept.get(kept.partition_point(|it| it.end <= *offset)).is_some_and(|it| it.contains(offset))
        };
        let selected: Vec<Offset> = offsets.filter(is_kept).collect();
        let runs = selected.chunk_by(|one, next| one.next() == *next).map(|run| run[0]..run[run.len() - 1].next());
        self.parts = Some(runs.collect()).filter(|runs: &Vec<_>| runs[..] != *std::slice::from_ref(&self.offsets));
        selected
    }

    /// Whether the batch must be encoded again for the reader. Otherwise its stored bytes are sent as they are.
    pub(super) fn is_converted(&self) -> bool {
        self.parts.is_some() || !self.batch.header().is_kafka
    }

    /// How many records the reader gets.
    pub(super) fn count(&self) -> u64 {
        let parts = self.parts.as_deref().unwrap_or(std::slice::from_ref(&self.offsets));
        parts.iter().filter_map(|range| range.end.checked_since(range.start)).sum()
    }

    /// An estimate of the batch's size in the response.
    pub(super) fn bytes(&self) -> usize {
        match self.count() {
            0 => 0,
            _ if self.is_converted() => self.batch.len_bytes().max(self.batch.header().uncompressed_len as usize),
            _ => self.batch.len_bytes() - HEADER_BYTES,
        }
    }

    /// Appends the batch in Kafka's format, and returns its size. A converted batch gets a new checksum, which would
    /// hide damage, so its stored checksum is verified first. Consumers verify the other batches themselves.
    pub(super) fn put(&self, chunks: &mut Vec<Bytes>, partition: PartitionId) -> Result<usize, ApiError> {
        let base_offset = self.offsets.start;
        let damaged = |error: BatchError| corrupt(base_offset, &error.to_string());
        if self.is_converted() {
            RecordBatch::decode(self.batch.bytes().clone(), partition).map_err(damaged)?;
        }
        let put = match &self.parts {
            None => put_fetched(chunks, &self.batch, base_offset),
            Some(parts) => put_fetched_parts(chunks, &self.batch, base_offset, parts),
        };
        put.map_err(damaged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_read_of_a_fetch_leaves_space_for_one_batch_but_takes_at_least_half_of_the_limit() {
        let newest = |accepted, bytes| Some(IndexBlock { accepted, bytes, ..IndexBlock::empty(1, Offset::ZERO) });
        let blocks = [newest(0b1011, 300), newest(0b1, 900), newest(0b1, 5_000), newest(0, 0), None];
        assert_eq!(blocks.map(|block| first_read_bytes(1_000, block)), [900, 500, 500, 500, 500]);
    }
}
