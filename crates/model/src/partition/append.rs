//! Appends a batch to a partition: assigns its offsets, and maintains the offset index.

use bytes::Bytes;

use super::log_segments::Times;
use super::producers::{SequenceCheck, Source};
use super::{AppendRejected, Appended, IndexBlock, PartitionMachine};
use crate::batch::{BatchHeader, ProducerStamp, RecordBatch};
use crate::ids::Offset;
use crate::machine::{Applied, Change, Effect};
use crate::record::Record;
use crate::reply::Reply;

impl PartitionMachine {
    /// Applies an append. `time_ms` is only for retention, and never affects whether the append is accepted.
    pub(super) fn apply_append(&mut self, index: u64, time_ms: u64, batch: Bytes, source: Source) -> Applied {
        let before = self.next_offset;
        let is_keyed = self.partition.topic.is_keyed();
        let checked = RecordBatch::trusted(batch)
            .map_err(AppendRejected::Malformed)
            .and_then(|batch| Ok((self.check_sequence(batch.header(), source)?, to_index(&batch, is_keyed)?, batch)));
        let (outcome, changes) = match checked {
            Ok((SequenceCheck::Expected, records, batch)) => {
                let header = batch.header();
                if let Some(stamp) = header.producer {
                    self.remember_producer(stamp, source, header.count, header.crc, self.append_offset(), index);
                }
                let (appended, changes) = self.append(index, time_ms, &batch, &records);
                (Ok(appended), changes)
            }
            Ok((SequenceCheck::Duplicate { base_offset }, _, batch)) => {
                let earlier = Appended { base_offset, count: batch.header().count, duplicate: true };
                (Ok(earlier), self.skip(index))
            }
            Err(rejected) => (Err(rejected), self.skip(index)),
        };
        let mut effects = Vec::new();
        if self.next_offset > before {
            effects.push(Effect::RecordsAvailable { end: self.next_offset });
        }
        Applied { reply: Reply::Partition(outcome), changes, effects }
    }

    /// Checks whether a batch is new, a duplicate or invalid. Changes nothing.
    fn check_sequence(&self, header: &BatchHeader, source: Source) -> Result<SequenceCheck, AppendRejected> {
        self.check_offsets_left(header.count)?;
        let Some(stamp) = header.producer else { return Ok(SequenceCheck::Expected) };
        let check = self.producers.check_sequence(stamp, source, header.count, header.crc);
        if let Source::Outbox { first_epoch } = source
            && !matches!(check, Ok(SequenceCheck::Duplicate { .. }))
        {
            self.producers.check_before(stamp, first_epoch)?;
        }
        check
    }

    pub(super) fn check_offsets_left(&self, count: u32) -> Result<(), AppendRejected> {
        let end = self.append_offset().checked_add(u64::from(count));
        end.map(drop).ok_or(AppendRejected::OffsetsExhausted { next_offset: self.next_offset })
    }

    /// Records an append in the table of producers. If the table is full, evicts the producer that appended least
    /// recently and has no open transaction.
    pub(super) fn remember_producer(
        &mut self,
        stamp: ProducerStamp,
        source: Source,
        count: u32,
        crc: u32,
        base_offset: Offset,
        index: u64,
    ) {
        self.producers.remember(stamp, source, count, crc, base_offset, index);
        if self.producers.is_over_limit() {
            let kept = self.producers_in_transaction();
            self.producers.forget_least_recent(&kept);
        }
    }

    /// Appends a client's batch, after the pending gap if there is one.
    pub(super) fn append(
        &mut self,
        index: u64,
        time_ms: u64,
        batch: &RecordBatch,
        records: &[Record],
    ) -> (Appended, Vec<Change>) {
        let mut changes = self.add_pending_gap(index);
        let (appended, more) = self.append_at_end(index, time_ms, batch, records);
        changes.extend(more);
        (appended, changes)
    }

    pub(super) fn append_at_end(
        &mut self,
        index: u64,
        time_ms: u64,
        batch: &RecordBatch,
        records: &[Record],
    ) -> (Appended, Vec<Change>) {
        let header = batch.header();
        let base_offset = self.next_offset;
        let end = base_offset
            .checked_add(u64::from(header.count))
            .expect("`check_sequence` and the limit on imports leave enough offsets");
        let bytes = batch.len_bytes() as u64;
        self.open_times = Some(Times::with(self.open_times, time_ms));
        let mut changes = self.begin_entry(index);
        debug_assert_eq!(self.open_index_block.end_offset, base_offset, "the offset index ends where the log does");
        self.open_index_block.push_accepted(index, end, header.max_timestamp_ms, bytes);
        self.next_offset = end;
        self.appended_bytes += bytes;
        changes.extend(self.close_full_index_block());
        let rows = self.lanes.append(index, base_offset, records);
        changes.extend((!rows.is_empty()).then_some(Change::Lanes(rows)));
        if self.partition.topic.is_keyed() {
            changes.extend(self.streams.append(index, base_offset, records).map(Change::Streams));
        }
        let appended = Appended { base_offset, count: header.count, duplicate: false };
        (appended, changes)
    }

    /// Advances to `index`, and closes the open index block if it can't cover that index.
    pub(super) fn begin_entry(&mut self, index: u64) -> Vec<Change> {
        assert!(
            self.last_index.is_none_or(|last| index > last),
            "partition {}: log index {index} applied after {:?}",
            self.partition,
            self.last_index,
        );
        self.last_index = Some(index);
        if self.open_index_block.can_cover(index) {
            return Vec::new();
        }
        self.close_index_block(index)
    }

    pub(super) fn close_full_index_block(&mut self) -> Vec<Change> {
        if !self.open_index_block.is_full() {
            return Vec::new();
        }
        self.close_index_block(self.open_index_block.indices().end)
    }

    /// Closes the open index block and starts the next at `first_index`. Returns the closed block for storage, unless
    /// it is empty.
    pub(super) fn close_index_block(&mut self, first_index: u64) -> Vec<Change> {
        let next = IndexBlock::empty(first_index, self.next_offset);
        let closed = std::mem::replace(&mut self.open_index_block, next);
        if closed.is_empty() {
            return Vec::new();
        }
        vec![Change::IndexBlock(closed)]
    }
}

/// Decodes a batch's records if the stream index or the priority lane index needs them. Otherwise it returns no
/// records, because the state machine needs only the header.
pub(super) fn to_index(batch: &RecordBatch, is_keyed: bool) -> Result<Vec<Record>, AppendRejected> {
    if !is_keyed && !batch.header().flags.lanes {
        return Ok(Vec::new());
    }
    batch.records().map_err(AppendRejected::Malformed)
}
