//! The record batch: the format that producers send, the log stores, replicas exchange and readers
//! receive. The layout is in `docs/internals/record-batch.md`.

mod builder;
mod compression;
mod error;
mod header;
pub mod kafka;
mod keys;
mod payload;
mod publishers;
mod slices;

pub use builder::RecordBatchBuilder;
pub use compression::{CodecChoice, compress_block, decompress_block};
pub use error::BatchError;
pub use header::{BatchFlags, BatchHeader, Codec, FORMAT_VERSION, HEADER_BYTES, KAFKA_FORMAT_VERSION, ProducerStamp};
pub use keys::CompactionKey;
pub use payload::{decode_alone, encode_alone};

use bytes::Bytes;

use self::kafka::Unpacked;
use crate::ids::PartitionId;
use crate::limits::{BATCH_BYTES_MAX, MESSAGE_BYTES_CAP, STORED_BATCH_BYTES_MAX};
use crate::record::Record;

/// A record batch whose header has been read, followed by the list of its records' publishers if it has one. Cheap to
/// clone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RecordBatch {
    header: BatchHeader,
    bytes: Bytes,
}

impl RecordBatch {
    /// Decodes untrusted bytes. Checks the header's structure and the checksum, which also proves that the batch was
    /// built for this partition.
    ///
    /// A matching checksum doesn't prove that the records are valid, so the broker also calls
    /// [`RecordBatch::check_records`] on batches from clients.
    pub fn decode(bytes: Bytes, partition: PartitionId) -> Result<RecordBatch, BatchError> {
        let batch = RecordBatch::trusted(bytes)?;
        let actual = header::checksum(batch.parts().0, partition);
        let expected = batch.header.crc;
        if actual != expected {
            return Err(BatchError::Crc { expected, actual });
        }
        Ok(batch)
    }

    /// Reads bytes that were verified before: checks the structure of the header only.
    pub fn trusted(bytes: Bytes) -> Result<RecordBatch, BatchError> {
        // Checked first, so that no later step sees an oversized batch.
        let (batch, list) = bytes.split_at(length_of(&bytes));
        if batch.len() > BATCH_BYTES_MAX || bytes.len() > STORED_BATCH_BYTES_MAX {
            return Err(BatchError::TooLarge { bytes: bytes.len() as u64, limit: BATCH_BYTES_MAX as u64 });
        }
        let header = BatchHeader::read(batch)?;
        if !list.is_empty() && publishers::runs(list, header.count).is_none() {
            return Err(BatchError::Trailing { need: batch.len() as u64, extra: list.len() as u64 });
        }
        Ok(RecordBatch { header, bytes })
    }

    /// Like [`RecordBatch::decode`], for a batch that a client publishes. The batch must have version 1, and must not
    /// have a list of publishers, because only the broker may name them.
    pub fn decode_from_client(bytes: Bytes, partition: PartitionId) -> Result<RecordBatch, BatchError> {
        if Self::holds_kafka(&bytes) {
            return Err(BatchError::Version { actual: KAFKA_FORMAT_VERSION });
        }
        let batch = RecordBatch::decode(bytes, partition)?;
        match batch.parts() {
            (_, []) => Ok(batch),
            (own, list) => Err(BatchError::Trailing { need: own.len() as u64, extra: list.len() as u64 }),
        }
    }

    /// Whether a stored batch is followed by a list of publishers.
    pub fn names_publishers(stored: &[u8]) -> bool {
        length_of(stored) < stored.len()
    }

    /// Whether a stored batch has version 2, whose payload is a Kafka batch.
    pub fn holds_kafka(stored: &[u8]) -> bool {
        stored.get(header::VERSION_AT) == Some(&KAFKA_FORMAT_VERSION)
    }

    /// Whether a replica below feature level 3 would misread a stored batch.
    pub fn needs_level_3(stored: &[u8]) -> bool {
        Self::names_publishers(stored) || Self::holds_kafka(stored)
    }

    /// Splits a stored batch into the batch itself and its list of publishers.
    pub fn split_stored(mut stored: Bytes) -> (Bytes, Bytes) {
        let list = stored.split_off(length_of(&stored));
        (stored, list)
    }

    /// Applies [`RecordBatch::split_stored`] to this batch.
    pub fn split(&self) -> (Bytes, Bytes) {
        Self::split_stored(self.bytes.clone())
    }

    /// Replaces the list of publishers with one from [`RecordBatch::split`], which may be empty.
    pub fn with_publishers(self, list: &[u8]) -> Result<RecordBatch, BatchError> {
        let (batch, present) = self.parts();
        if present == list { Ok(self) } else { Self::trusted([batch, list].concat().into()) }
    }

    /// Sets the publisher of all records.
    pub fn published_by(self, publisher: &str) -> Result<RecordBatch, BatchError> {
        let list = publishers::encode_runs(&[(self.header.count, publisher)]);
        self.with_publishers(&list)
    }

    /// The batch as it is stored, with its list of publishers.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// The decoded header.
    pub fn header(&self) -> &BatchHeader {
        &self.header
    }

    /// Size as it is stored.
    pub fn len_bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Copies the batch for `partition`, with this producer stamp.
    pub fn stamped(&self, partition: PartitionId, producer: ProducerStamp) -> Result<RecordBatch, BatchError> {
        self.resealed(BatchHeader { producer: Some(producer), ..self.header }, partition)
    }

    /// Copies the batch for another partition, whose id is part of the checksum.
    pub fn moved_to(&self, partition: PartitionId) -> Result<RecordBatch, BatchError> {
        self.resealed(self.header, partition)
    }

    fn resealed(&self, header: BatchHeader, partition: PartitionId) -> Result<RecordBatch, BatchError> {
        let (batch, list) = self.parts();
        let (header, bytes) = header.seal(batch.to_vec(), partition)?;
        RecordBatch { header, bytes }.with_publishers(list)
    }

    /// The records, decompressed if need be. The `n`-th record's offset is the batch's base offset plus `n`.
    ///
    /// Keys and data are slices of one buffer: of the batch itself where it isn't compressed. A Kafka record is
    /// returned as its native view.
    pub fn records(&self) -> Result<Vec<Record>, BatchError> {
        let mut records = match self.header.is_kafka {
            true => Unpacked::of(self)?.records()?,
            false => payload::read_records(&self.header, &self.payload()?, MESSAGE_BYTES_CAP)?,
        };
        for (record, publisher) in records.iter_mut().zip(publishers::each(self.parts().1, self.header.count)) {
            record.publisher = publisher;
        }
        Ok(records)
    }

    /// The records that have this ordering key, each with its position in the batch.
    pub fn records_with_key(&self, ordering_key: &[u8]) -> Result<Vec<(u32, Record)>, BatchError> {
        let mut records = match self.header.is_kafka {
            true => Unpacked::of(self)?.records_with_key(ordering_key)?,
            false => payload::read_key(&self.header, &self.payload()?, ordering_key)?,
        };
        let mut publishers = (0..).zip(publishers::each(self.parts().1, self.header.count));
        for (position, record) in &mut records {
            record.publisher = publishers.find(|(at, _)| at == position).and_then(|(_, publisher)| publisher);
        }
        Ok(records)
    }

    /// The timestamps of the records.
    pub fn timestamps(&self) -> Result<Vec<u64>, BatchError> {
        match self.header.is_kafka {
            true => Unpacked::of(self)?.timestamps(),
            false => payload::read_timestamps(&self.header, &self.payload()?),
        }
    }

    /// The position and timestamp of the first record from position `from` on whose timestamp is at least `time_ms`.
    pub fn first_at_or_after(&self, time_ms: u64, from: u32) -> Result<Option<(u32, u64)>, BatchError> {
        if self.header.max_timestamp_ms < time_ms {
            return Ok(None);
        }
        Ok((0..).zip(self.timestamps()?).find(|&(position, timestamp_ms)| position >= from && timestamp_ms >= time_ms))
    }

    /// Checks that every record decodes and is within all limits, including the topic's message size limit.
    pub fn check_records(&self, message_bytes_max: u64) -> Result<(), BatchError> {
        self.check_records_for_source(message_bytes_max).map(drop)
    }

    /// Like [`RecordBatch::check_records`]. Returns whether any record has a [`Record::source_topic`] or a blob.
    pub fn check_records_for_source(&self, message_bytes_max: u64) -> Result<bool, BatchError> {
        if self.header.is_kafka {
            // The native view of a Kafka record never has a source topic, but it may name a blob.
            return self.check_kafka_records(message_bytes_max);
        }
        let check = |payload: &[u8]| payload::check_records(&self.header, payload, message_bytes_max);
        compression::inspect(self.header.codec, &self.parts().0[HEADER_BYTES..], self.header.uncompressed_len, check)
    }

    fn payload(&self) -> Result<Bytes, BatchError> {
        let stored = self.bytes.slice(HEADER_BYTES..length_of(&self.bytes));
        compression::decompress(self.header.codec, stored, self.header.uncompressed_len)
    }

    /// Splits the stored bytes into the batch itself and its list of publishers.
    fn parts(&self) -> (&[u8], &[u8]) {
        self.bytes.split_at(length_of(&self.bytes))
    }
}

/// The length of a stored batch without its list of publishers. If the header's length is impossible, returns the whole
/// length, so that reading the header reports it.
fn length_of(stored: &[u8]) -> usize {
    let length = stored.first_chunk().map(|length| u32::from_le_bytes(*length) as usize);
    length.filter(|length| (HEADER_BYTES..stored.len()).contains(length)).unwrap_or(stored.len())
}

/// Parses the error detail `positions`, which lists the refused messages of a batch, such as `0-2,7`. The result is
/// empty if the text is malformed.
pub fn listed_positions(text: &str) -> Vec<std::ops::RangeInclusive<usize>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse().ok()?..=last.parse().ok()?)
    };
    text.split(',').map(range).collect::<Option<_>>().unwrap_or_default()
}
