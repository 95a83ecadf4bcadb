//! The batches of a Fetch response.

use std::ops::Range;

use bytes::Bytes;

use super::header::{KAFKA_HEADER_BYTES, POSITION_BYTES, position};
use super::stored::Part;
use super::{KafkaBatch, KafkaHeader, KafkaProducer, KafkaRecord, Unpacked, view};
use crate::batch::{BatchError, HEADER_BYTES, RecordBatch};
use crate::ids::Offset;
use crate::record::Record;

/// Appends to `out` the buffers that together form one Kafka batch with all records of `batch`, and returns their total
/// size. The records of a batch of version 2 are not copied. The records of version 1 are converted, and not
/// compressed.
pub fn put_fetched(out: &mut Vec<Bytes>, batch: &RecordBatch, base_offset: Offset) -> Result<usize, BatchError> {
    if !batch.header.is_kafka {
        let records = batch.records()?;
        let bytes = batch.header.uncompressed_len as usize + 4 * records.len();
        return Ok(put(out, converted(&records, base_offset.get(), bytes)));
    }
    let end = batch.parts().0.len();
    let head = position(base_offset.get().cast_signed(), end - HEADER_BYTES);
    out.extend([Bytes::copy_from_slice(&head), batch.bytes.slice(HEADER_BYTES + POSITION_BYTES..end)]);
    Ok(end - HEADER_BYTES)
}

/// Like [`put_fetched`] for the ascending ranges `kept` only. Each range becomes one uncompressed batch.
pub fn put_fetched_parts(
    out: &mut Vec<Bytes>,
    batch: &RecordBatch,
    base_offset: Offset,
    kept: &[Range<Offset>],
) -> Result<usize, BatchError> {
    let ranges = batch.positions(base_offset, kept);
    let first = |range: &Range<u32>| base_offset.get() + u64::from(range.start);
    if !batch.header.is_kafka {
        let records = batch.records()?;
        let part = |range: &Range<u32>| converted(&records[range.start as usize..range.end as usize], first(range), 0);
        return Ok(ranges.iter().map(|range| put(out, part(range))).sum());
    }
    let mut size = 0;
    for (Part { mut bytes, header, .. }, range) in Unpacked::of(batch)?.parts(&ranges, 0)?.into_iter().zip(&ranges) {
        KafkaHeader { base_offset: first(range).cast_signed(), ..header }.seal(&mut bytes);
        size += put(out, bytes);
    }
    Ok(size)
}

/// Builds a control batch that commits a transaction which never existed. Kafka's consumers move past a control batch
/// without returning it, so it lets them pass offsets that have no records.
pub fn commit_marker(offset: Offset, time_ms: u64) -> Bytes {
    // The key is a version and the type COMMIT. The value is a version and the coordinator's epoch.
    let record = KafkaRecord::of(&[0u8; 6][..]).keyed(&[0u8, 0, 0, 1][..]).at(signed_ms(time_ms));
    let marker = KafkaBatch {
        base_offset: offset.get().cast_signed(),
        producer: Some(KafkaProducer { id: 0, epoch: 0, sequence: -1 }),
        is_transactional: true,
        is_control: true,
        ..KafkaBatch::of([record])
    };
    marker.encode()
}

/// An uncompressed Kafka batch of native records, which take about `bytes_estimate` bytes.
fn converted(records: &[Record], base_offset: u64, bytes_estimate: usize) -> Vec<u8> {
    let mut times = records.iter().map(|record| signed_ms(record.timestamp_ms));
    let base_timestamp_ms = times.next().unwrap_or_default();
    let max_timestamp_ms = times.fold(base_timestamp_ms, i64::max);
    let mut bytes = Vec::with_capacity(KAFKA_HEADER_BYTES + bytes_estimate);
    bytes.resize(KAFKA_HEADER_BYTES, 0);
    for (position, record) in records.iter().enumerate() {
        view::put_native(&mut bytes, signed_ms(record.timestamp_ms) - base_timestamp_ms, position, record);
    }
    let base_offset = base_offset.cast_signed();
    let header = KafkaHeader { base_offset, base_timestamp_ms, max_timestamp_ms, ..KafkaHeader::default() };
    header.with_count(records.len()).seal(&mut bytes);
    bytes
}

fn put(out: &mut Vec<Bytes>, batch: Vec<u8>) -> usize {
    let size = batch.len();
    out.push(batch.into());
    size
}

fn signed_ms(time_ms: u64) -> i64 {
    i64::try_from(time_ms).unwrap_or(i64::MAX)
}
