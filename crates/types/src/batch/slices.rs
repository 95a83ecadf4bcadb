//! Builds batches from the records of another batch.

use std::ops::Range;

use super::kafka::Unpacked;
use super::{BatchError, CodecChoice, RecordBatch, RecordBatchBuilder, publishers};
use crate::ids::{Offset, PartitionId};
use crate::limits::MERGED_BYTES_MAX;

impl RecordBatch {
    /// Converts ranges of offsets to ranges of positions in this batch, which begins at `base_offset`. Offsets outside
    /// the batch are left out.
    pub fn positions(&self, base_offset: Offset, offsets: &[Range<Offset>]) -> Vec<Range<u32>> {
        let count = self.header.count;
        let position = |offset: Offset| {
            u32::try_from(offset.get().saturating_sub(base_offset.get())).map_or(count, |it| it.min(count))
        };
        let ranges = offsets.iter().map(|range| position(range.start)..position(range.end));
        ranges.filter(|range| !range.is_empty()).collect()
    }

    /// A batch of the same version, without a producer, for each of the ascending `ranges` of
    /// [positions](RecordBatch::positions).
    pub fn slices(&self, partition: PartitionId, ranges: &[Range<u32>]) -> Result<Vec<RecordBatch>, BatchError> {
        if ranges.iter().any(|range| range.is_empty() || range.end > self.header.count) {
            return Err(BatchError::Empty);
        }
        if self.header.is_kafka {
            let slices = Unpacked::of(self)?.slices(partition, ranges)?.into_iter().zip(ranges);
            let list = |range| publishers::slice(self.parts().1, self.header.count, range);
            return slices.map(|(slice, range)| slice.with_publishers(&list(range))).collect();
        }
        let records = self.records()?;
        let slice = |range: &Range<u32>| {
            let records = &records[range.start as usize..range.end as usize];
            RecordBatchBuilder::new(partition, self.header.codec, None).build_with(records)
        };
        ranges.iter().map(slice).collect()
    }

    /// Converts the batch to consecutive batches of version 1, for programs that read no other version. A Kafka
    /// record becomes its native view.
    pub fn to_native(&self, partition: PartitionId) -> Result<Vec<RecordBatch>, BatchError> {
        if !self.header.is_kafka {
            return Ok(vec![self.clone()]);
        }
        let empty = || RecordBatchBuilder::new(partition, CodecChoice::WhenItPays, None);
        let mut batches = Vec::new();
        let mut open = empty();
        for record in self.records()? {
            if !open.is_empty() && (!open.has_room(&record) || open.bytes_estimate() >= MERGED_BYTES_MAX) {
                batches.push(std::mem::replace(&mut open, empty()).build()?);
            }
            open.push(record)?;
        }
        batches.push(open.build()?);
        Ok(batches)
    }
}
