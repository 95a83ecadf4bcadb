//! Builds a record batch.

use crate::batch::compression::Lz4Encoder;
use crate::batch::header::{BatchHeader, HEADER_BYTES};
use crate::batch::{BatchError, Codec, CodecChoice, ProducerStamp, RecordBatch, compression, payload, publishers};
use crate::ids::PartitionId;
use crate::limits::{BATCH_BYTES_MAX, BATCH_RECORDS_MAX, MESSAGE_BYTES_CAP};
use crate::record::Record;

/// Collects records for one partition.
#[derive(Debug)]
pub struct RecordBatchBuilder {
    partition: PartitionId,
    codec: CodecChoice,
    lz4: Lz4Encoder,
    producer: Option<ProducerStamp>,
    records: Vec<Record>,
    bytes_estimate: usize,
}

impl RecordBatchBuilder {
    /// Starts an empty batch. With any `codec`, a payload that doesn't shrink is stored uncompressed.
    pub fn new(partition: PartitionId, codec: impl Into<CodecChoice>, producer: Option<ProducerStamp>) -> Self {
        let codec = codec.into();
        let lz4 = Lz4Encoder::Fastest;
        Self { partition, codec, lz4, producer, records: Vec::new(), bytes_estimate: HEADER_BYTES }
    }

    /// Starts a batch whose bytes are the same on every replica and in every version. State machines use it for the
    /// batches that they build themselves.
    pub fn reproducible(partition: PartitionId) -> Self {
        Self { lz4: Lz4Encoder::Reproducible, ..Self::new(partition, CodecChoice::WhenItPays, None) }
    }

    /// Adds a record. An error leaves the batch unchanged but drops the record; call [`RecordBatchBuilder::has_room`]
    /// first to avoid that.
    pub fn push(&mut self, record: Record) -> Result<(), BatchError> {
        self.bytes_estimate = admit(self.records.len(), self.bytes_estimate, self.records.last(), &record)?;
        self.records.push(record);
        Ok(())
    }

    /// Whether the record fits within the batch's size and count limits.
    pub fn has_room(&self, record: &Record) -> bool {
        self.records.len() < BATCH_RECORDS_MAX
            && self.bytes_estimate + bytes_max(self.records.last(), record) <= BATCH_BYTES_MAX
    }

    /// Number of records so far.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Whether there are no records yet.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Upper estimate of the uncompressed batch size, too high by a few bytes per record.
    pub fn bytes_estimate(&self) -> usize {
        self.bytes_estimate
    }

    /// Encodes, compresses and checksums the batch.
    pub fn build(self) -> Result<RecordBatch, BatchError> {
        self.build_with(&[])
    }

    /// Like [`build`](Self::build), with `more` records after those that were pushed. They are checked in the same way,
    /// and not cloned.
    pub fn build_with(mut self, more: &[Record]) -> Result<RecordBatch, BatchError> {
        let mut previous = self.records.last();
        for (index, record) in (self.records.len()..).zip(more) {
            self.bytes_estimate = admit(index, self.bytes_estimate, previous.replace(record), record)?;
        }

        let records = || self.records.iter().chain(more);
        let timestamps = || records().map(|record| record.timestamp_ms);
        let (Some(base_timestamp_ms), Some(max_timestamp_ms)) = (timestamps().min(), timestamps().max()) else {
            return Err(BatchError::Empty);
        };

        let mut batch = Vec::with_capacity(self.bytes_estimate);
        batch.resize(HEADER_BYTES, 0);
        let flags = payload::flags(records().map(|record| &record.options));
        let mut count = 0;
        for record in records() {
            payload::put_record(&mut batch, record, count, base_timestamp_ms, flags);
            count += 1;
        }

        let uncompressed_len = u32::try_from(batch.len() - HEADER_BYTES).expect("the estimate bounds the payload");
        let compressed = compression::compress(self.codec, self.lz4, &batch[HEADER_BYTES..])?;
        let codec = match compressed {
            Some((codec, compressed)) => {
                // Allocates an exact-size buffer, because the batch stays in memory until it is acknowledged.
                batch = [&batch[..HEADER_BYTES], &compressed].concat();
                codec
            }
            None => Codec::None,
        };

        let header = BatchHeader {
            is_kafka: false,
            codec,
            flags,
            crc: 0,
            count,
            base_timestamp_ms,
            max_timestamp_ms,
            producer: self.producer,
            uncompressed_len,
        };
        let (header, bytes) = header.seal(batch, self.partition)?;
        let batch = RecordBatch { header, bytes };

        if records().all(|record| record.publisher.is_none()) {
            return Ok(batch);
        }
        batch.with_publishers(&publishers::encode(records()))
    }
}

/// Validates a record for a batch that already has `count` records and `bytes` bytes. Returns the new size estimate.
fn admit(count: usize, bytes: usize, previous: Option<&Record>, record: &Record) -> Result<usize, BatchError> {
    let index = u32::try_from(count).expect("a batch's record count is bounded");
    record.validate(MESSAGE_BYTES_CAP).map_err(|error| BatchError::Record { index, error })?;
    if count == BATCH_RECORDS_MAX {
        return Err(BatchError::TooManyRecords { count: BATCH_RECORDS_MAX as u64 + 1 });
    }
    let bytes = bytes + bytes_max(previous, record);
    if bytes > BATCH_BYTES_MAX {
        return Err(BatchError::TooLarge { bytes: bytes as u64, limit: BATCH_BYTES_MAX as u64 });
    }
    Ok(bytes)
}

fn bytes_max(previous: Option<&Record>, record: &Record) -> usize {
    payload::record_bytes_max(record) + publishers::run_bytes_max(previous, record)
}
