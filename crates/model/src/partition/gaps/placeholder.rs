//! Placeholders: empty, deleted messages that fill a gap where offsets must be consecutive. Clusters below feature
//! level 4 store them instead of a gap. An export also sends them to the backup and mirror commands of releases that
//! don't know gaps.

use crate::batch::{BatchError, Codec, RecordBatch, RecordBatchBuilder};
use crate::ids::PartitionId;
use crate::limits::BATCH_RECORDS_MAX;
use crate::record::Record;

/// The attribute of a batch's first placeholder. Its value names the gap.
const ATTRIBUTE: &str = "quorate.placeholder";

/// Builds one batch with `count` placeholders, or with as many as a batch holds. The batch must be imported with an
/// append time of 0, by which [`gap_name`] recognises it.
pub fn batch(partition: PartitionId, name: String, count: u64) -> Result<RecordBatch, BatchError> {
    let mut builder = RecordBatchBuilder::new(partition, Codec::Zstd, None);
    builder.push(Record { attributes: vec![(ATTRIBUTE.to_owned(), name)], ..Record::default() })?;
    (1..count).take(BATCH_RECORDS_MAX - 1).try_for_each(|_| builder.push(Record::default()))?;
    builder.build()
}

/// The name of the gap, if the batch consists of placeholders.
pub fn gap_name(batch: &RecordBatch, appended_ms: u64) -> Option<String> {
    // Publishers can set the attribute, but not the time of the append.
    if appended_ms != 0 {
        return None;
    }
    let first = batch.records().ok()?.into_iter().next()?;
    first.attributes.into_iter().find(|(key, _)| key == ATTRIBUTE).map(|(_, value)| value)
}
