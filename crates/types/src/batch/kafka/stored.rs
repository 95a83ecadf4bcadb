//! Reads and writes record batches of version 2.

use std::ops::{Range, RangeInclusive};

use bytes::Bytes;

use super::accept::summarize;
use super::header::KAFKA_HEADER_BYTES;
use super::records::{RawRecord, walk};
use super::{Compression, KafkaHeader, ProduceRules, Refused, view};
use crate::batch::CompactionKey;
use crate::batch::error::RecordField;
use crate::batch::{BatchError, BatchFlags, BatchHeader, Codec, HEADER_BYTES, RecordBatch};
use crate::ids::PartitionId;
use crate::record::{Record, RecordError};

/// A batch of version 2 with its records decompressed.
pub(in crate::batch) struct Unpacked {
    header: KafkaHeader,
    compression: Compression,
    records: Bytes,
}

/// Some consecutive records of a batch, copied into a new, uncompressed batch.
pub(super) struct Part {
    /// The records, preceded by reserved space for the batch headers.
    pub(super) bytes: Vec<u8>,
    pub(super) header: KafkaHeader,
    min_timestamp_ms: i64,
}

impl Unpacked {
    pub(in crate::batch) fn of(batch: &RecordBatch) -> Result<Self, BatchError> {
        let failed = |refused| damaged(batch.header().uncompressed_len.into(), refused);
        let header = check_header(batch.header(), &batch.parts().0[HEADER_BYTES..])?;
        let stored = batch.bytes.slice(HEADER_BYTES + KAFKA_HEADER_BYTES..batch.parts().0.len());
        let compression = Compression::of(header.codec, &stored).map_err(failed)?;
        if compression == Compression::None {
            return Ok(Self { header, compression, records: stored });
        }
        let mut records = vec![0; batch.header().uncompressed_len as usize];
        let written = compression.decompress_into(&stored, &mut records).map_err(failed)?;
        records.truncate(written);
        Ok(Self { header, compression, records: records.into() })
    }

    /// The native view of every record.
    pub(in crate::batch) fn records(&self) -> Result<Vec<Record>, BatchError> {
        let mut records = Vec::with_capacity(self.header.count.unsigned_abs() as usize);
        self.each(|_, record| records.push(view::native(&record, &self.records)))?;
        Ok(records)
    }

    /// The native view of the records with this ordering key, each with its position.
    pub(in crate::batch) fn records_with_key(&self, ordering_key: &[u8]) -> Result<Vec<(u32, Record)>, BatchError> {
        let mut records = Vec::new();
        self.each(|position, record| {
            if *view::ordering_key(record.key).0 == *ordering_key {
                records.push((position, view::native(&record, &self.records)));
            }
        })?;
        Ok(records)
    }

    pub(in crate::batch) fn compaction_keys(&self) -> Result<Vec<CompactionKey>, BatchError> {
        let mut keys = Vec::with_capacity(self.header.count.unsigned_abs() as usize);
        self.each(|_, record| {
            let key = record.key.map(|key| self.records.slice_ref(key));
            keys.push(CompactionKey { key, is_tombstone: record.value.is_none() });
        })?;
        Ok(keys)
    }

    /// The timestamps of the native view.
    pub(in crate::batch) fn timestamps(&self) -> Result<Vec<u64>, BatchError> {
        let mut timestamps = Vec::with_capacity(self.header.count.unsigned_abs() as usize);
        self.each(|_, record| timestamps.push(view::time_ms(record.timestamp_ms)))?;
        Ok(timestamps)
    }

    /// A batch of version 2 for each of the ascending `ranges` of positions, compressed like this one.
    pub(in crate::batch) fn slices(
        &self,
        partition: PartitionId,
        ranges: &[Range<u32>],
    ) -> Result<Vec<RecordBatch>, BatchError> {
        let seal = |Part { mut bytes, mut header, min_timestamp_ms }| {
            let (headers, records) = bytes.split_at(HEADER_BYTES + KAFKA_HEADER_BYTES);
            let records_bytes = records.len();
            let mut compressed = headers.to_vec();
            if self.compression != Compression::None
                && self.compression.compress(records, &mut compressed).is_ok()
                && compressed.len() < bytes.len()
            {
                bytes = compressed;
                header.codec = self.header.codec;
            }
            header.seal(&mut bytes[HEADER_BYTES..]);
            sealed(bytes, partition, &header, min_timestamp_ms..=header.max_timestamp_ms, records_bytes, &[])
        };
        self.parts(ranges, HEADER_BYTES)?.into_iter().map(seal).collect()
    }

    /// Copies the records of each of the ascending `ranges`, after `reserved` bytes and space for Kafka's header. A
    /// part has no producer: its sequence numbers would be wrong, and readers don't need them.
    pub(super) fn parts(&self, ranges: &[Range<u32>], reserved: usize) -> Result<Vec<Part>, BatchError> {
        let header = KafkaHeader {
            producer: None,
            is_transactional: false,
            codec: 0,
            max_timestamp_ms: i64::MIN,
            ..self.header
        };
        let empty = |range: &Range<u32>| Part {
            bytes: vec![0; reserved + KAFKA_HEADER_BYTES],
            header: header.with_count(range.len()),
            min_timestamp_ms: i64::MAX,
        };
        let mut parts: Vec<Part> = ranges.iter().map(empty).collect();
        self.each(|position, record| {
            let at = ranges.partition_point(|range| range.end <= position);
            if let Some(range) = ranges.get(at).filter(|range| range.contains(&position)) {
                let part = &mut parts[at];
                record.put_at(&mut part.bytes, (position - range.start) as usize);
                part.min_timestamp_ms = part.min_timestamp_ms.min(record.timestamp_ms);
                part.header.max_timestamp_ms = part.header.max_timestamp_ms.max(record.timestamp_ms);
            }
        })?;
        Ok(parts)
    }

    fn each<'a>(&'a self, mut each: impl FnMut(u32, RawRecord<'a>)) -> Result<(), BatchError> {
        let walked = walk(&self.header, &self.records, |position, record| {
            each(position, record);
            Ok(())
        });
        walked.map_err(|refused| damaged(self.records.len() as u64, refused))
    }
}

impl RecordBatch {
    /// Checks a batch of version 2 that comes from another cluster. It runs the checks for a producer's batch, and
    /// compares the outer header with the records. Returns whether a record names a blob.
    pub(in crate::batch) fn check_kafka_records(&self, message_bytes_max: u64) -> Result<bool, BatchError> {
        let failed = |refused| damaged(self.header.uncompressed_len.into(), refused);
        let mut payload = &self.parts().0[HEADER_BYTES..];
        let (header, records) = KafkaHeader::take(&mut payload).map_err(failed)?;
        if !payload.is_empty() {
            return Err(BatchError::TrailingPayload { extra: payload.len() as u64 });
        }
        let rules = ProduceRules { message_bytes_max, ..ProduceRules::default() };
        let summary = summarize(&header, records, &rules).map_err(failed)?;
        let BatchHeader { base_timestamp_ms: base_ms, max_timestamp_ms: max_ms, uncompressed_len, .. } = self.header;
        if (view::time_ms(summary.min_timestamp_ms), view::time_ms(summary.max_timestamp_ms)) != (base_ms, max_ms) {
            return Err(BatchError::TimestampSpan { base_ms, max_ms });
        }
        if summary.bytes != uncompressed_len as usize {
            let detail = format!("it gives {}", summary.bytes);
            return Err(BatchError::Decompress { expected: uncompressed_len.into(), detail });
        }
        Ok(summary.names_blob)
    }
}

/// Reads Kafka's header at the start of a payload, and checks that it has as many records as the outer header.
pub(in crate::batch) fn check_header(outer: &BatchHeader, payload: &[u8]) -> Result<KafkaHeader, BatchError> {
    let header = KafkaHeader::peek(payload).filter(|header| i64::from(header.count) == i64::from(outer.count));
    header.ok_or_else(|| BatchError::Decompress {
        expected: outer.uncompressed_len.into(),
        detail: format!("it is not a Kafka batch of {} records", outer.count),
    })
}

/// Completes a batch of version 2. `bytes` holds the Kafka batch after space for the header.
pub(super) fn sealed(
    mut bytes: Vec<u8>,
    partition: PartitionId,
    kafka: &KafkaHeader,
    times_ms: RangeInclusive<i64>,
    records_bytes: usize,
    publishers: &[u8],
) -> Result<RecordBatch, BatchError> {
    let header = BatchHeader {
        is_kafka: true,
        codec: Codec::None,
        flags: BatchFlags::default(),
        crc: 0,
        count: kafka.count.unsigned_abs(),
        base_timestamp_ms: view::time_ms(*times_ms.start()),
        max_timestamp_ms: view::time_ms(*times_ms.end()),
        producer: None,
        uncompressed_len: u32::try_from(records_bytes).unwrap_or(u32::MAX),
    };
    let header = header.seal_in_place(&mut bytes, partition)?;
    bytes.extend_from_slice(publishers);
    Ok(RecordBatch { header, bytes: bytes.into() })
}

/// Converts the reason why a Kafka batch is invalid into the error for a damaged stored batch.
fn damaged(uncompressed_len: u64, refused: Refused) -> BatchError {
    match refused {
        Refused::Crc { expected, actual } => BatchError::Crc { expected, actual },
        Refused::Malformed { index } => BatchError::Malformed { index, field: RecordField::Data },
        Refused::OffsetDelta { index, actual } => BatchError::OffsetDelta { index, actual: actual.cast_unsigned() },
        Refused::Trailing { extra } => BatchError::TrailingPayload { extra: extra as u64 },
        Refused::RecordTooLarge { index, bytes, limit } => {
            BatchError::Record { index, error: RecordError::DataTooLarge { bytes, limit } }
        }
        other => BatchError::Decompress { expected: uncompressed_len, detail: other.to_string() },
    }
}
