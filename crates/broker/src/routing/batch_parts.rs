//! Decodes the records of a stored batch, and derives new batches from it: parts of it, and batches in Quorate's own
//! format (version 1) for programs that can't read Kafka's.

use std::ops::Range;

use quorate_model::{BatchError, Offset, PartitionId, Reason, Record, RecordBatch};
use quorate_storage::StoredBatch;

use crate::platform::error::ApiError;

/// A batch for each of the ascending ranges of `offsets`, which lie within `stored`.
pub(crate) fn slices(
    stored: &StoredBatch,
    partition: PartitionId,
    offsets: &[Range<Offset>],
) -> Result<Vec<StoredBatch>, ApiError> {
    let slices =
        derive(stored, partition, |batch| batch.slices(partition, &batch.positions(stored.base_offset, offsets)))?;
    Ok(slices.iter().zip(offsets).map(|(slice, range)| part_of(stored, range.start, slice)).collect())
}

/// Converts `stored` to consecutive batches in Quorate's own format (version 1).
pub(crate) fn native(stored: &StoredBatch, partition: PartitionId) -> Result<Vec<StoredBatch>, ApiError> {
    let mut next = stored.base_offset;
    let numbered = |batch: &RecordBatch| {
        let part = part_of(stored, next, batch);
        next = part.end_offset();
        part
    };
    Ok(derive(stored, partition, |batch| batch.to_native(partition))?.iter().map(numbered).collect())
}

/// The time from which a message counts as waiting in a backlog: its publish time. For a Kafka record it is the time of
/// the append, because Kafka's producers often set the time of an event, and keep it when they replay the event.
pub(crate) fn waiting_since_ms(stored: &StoredBatch, offset: Offset) -> Option<u64> {
    if RecordBatch::holds_kafka(&stored.batch) {
        return Some(stored.appended_ms);
    }
    let position = usize::try_from(offset.checked_since(stored.base_offset)?).ok()?;
    RecordBatch::trusted(stored.batch.clone()).ok()?.timestamps().ok()?.get(position).copied()
}

/// Builds new batches from `stored`. It verifies the checksum first, because the new batches get checksums of their
/// own, which would hide any damage.
fn derive(
    stored: &StoredBatch,
    partition: PartitionId,
    build: impl FnOnce(RecordBatch) -> Result<Vec<RecordBatch>, BatchError>,
) -> Result<Vec<RecordBatch>, ApiError> {
    let built = RecordBatch::decode(stored.batch.clone(), partition).and_then(build);
    built.map_err(|error| corrupt(stored.base_offset, &error.to_string()))
}

fn part_of(whole: &StoredBatch, base_offset: Offset, part: &RecordBatch) -> StoredBatch {
    StoredBatch { base_offset, count: part.header().count, batch: part.bytes().clone(), appended_ms: whole.appended_ms }
}

/// Decodes a batch into records with their offsets. It verifies the batch's checksum, because a client that gets single
/// messages has no checksum to verify.
pub(crate) fn records(
    stored: &StoredBatch,
    partition: PartitionId,
) -> Result<impl Iterator<Item = (Offset, Record)> + use<>, ApiError> {
    let damaged = |error: BatchError| corrupt(stored.base_offset, &error.to_string());
    let batch = RecordBatch::decode(stored.batch.clone(), partition).map_err(damaged)?;
    let records = batch.records().map_err(damaged)?;
    if stored.base_offset.checked_add(records.len() as u64).is_none() {
        return Err(corrupt(stored.base_offset, "its offsets leave the number line"));
    }
    Ok((stored.base_offset.get()..).map(Offset::new).zip(records))
}

/// The error for a stored batch that is corrupt.
pub(crate) fn corrupt(base_offset: Offset, why: &str) -> ApiError {
    ApiError::new(Reason::CorruptLog, format!("the stored batch at offset {base_offset} is damaged: {why}"))
        .with("offset", &base_offset)
}
