//! Placeholders for aborted records. An export replaces an aborted batch by batches of empty records with a reserved
//! producer id. The partition that imports them hides them, so the copy has the same offsets and no aborted data.

use std::ops::Range;

use crate::batch::{BatchError, Codec, ProducerStamp, RecordBatch, RecordBatchBuilder};
use crate::ids::{Offset, PartitionId, ProducerId};
use crate::limits::BATCH_RECORDS_MAX;
use crate::record::Record;

/// Marks a batch of placeholders. Backups contain it, so it never changes.
const STAMP: ProducerStamp =
    ProducerStamp { id: ProducerId::new(u64::from_be_bytes(*b"aborted!")), epoch: 0, base_sequence: 0 };

/// Builds the batches that replace the records at `offsets`, each with its base offset.
pub fn batches(partition: PartitionId, offsets: Range<Offset>) -> Result<Vec<(Offset, RecordBatch)>, BatchError> {
    let end = offsets.end.get();
    let batch = |base: u64| -> Result<(Offset, RecordBatch), BatchError> {
        let mut builder = RecordBatchBuilder::new(partition, Codec::Zstd, Some(STAMP));
        (base..end).take(BATCH_RECORDS_MAX).try_for_each(|_| builder.push(Record::default()))?;
        Ok((Offset::new(base), builder.build()?))
    };
    (offsets.start.get()..end).step_by(BATCH_RECORDS_MAX).map(batch).collect()
}

/// Whether a batch consists of placeholders. A publisher can choose the producer id, so the records must be empty too.
pub fn is_placeholder(batch: &RecordBatch) -> bool {
    batch.header().producer == Some(STAMP)
        && batch.records().is_ok_and(|records| records.iter().all(|record| *record == Record::default()))
}
