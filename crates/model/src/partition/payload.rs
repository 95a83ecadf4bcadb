//! Record batches inside commands and checkpoints, and how several are merged into one.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

use crate::batch::{BatchError, RecordBatch, RecordBatchBuilder};
use crate::ids::PartitionId;
use crate::limits::{BATCH_RECORDS_MAX, MERGED_BYTES_MAX};
use crate::record::Record;

/// A record batch without a producer. Serde encodes it as one byte string, and not as a list of bytes.
#[derive(Clone, PartialEq, Eq)]
pub struct Payload(pub Bytes);

impl Payload {
    /// Builds the batch of these records.
    pub fn of(partition: PartitionId, records: impl IntoIterator<Item = Record>) -> Result<Payload, BatchError> {
        let mut batch = RecordBatchBuilder::reproducible(partition);
        records.into_iter().try_for_each(|record| batch.push(record))?;
        Ok(Payload(batch.build()?.bytes().clone()))
    }

    /// Reads the header.
    pub fn batch(&self) -> Result<RecordBatch, BatchError> {
        RecordBatch::trusted(self.0.clone())
    }

    /// Number of records; 0 if the batch can't be read.
    pub fn count(&self) -> u32 {
        self.batch().map_or(0, |batch| batch.header().count)
    }

    /// One batch with the records of all parts, in order.
    pub(super) fn merged(partition: PartitionId, parts: &[Payload]) -> Result<Payload, BatchError> {
        if let [only] = parts {
            return Ok(only.clone());
        }
        let records: Result<Vec<_>, _> = parts.iter().map(|part| part.batch()?.records()).collect();
        Payload::of(partition, records?.into_iter().flatten())
    }
}

/// Tracks the size of a merged batch against its limits.
#[derive(Debug, Default)]
pub struct MergeBudget {
    bytes: usize,
    records: usize,
}

impl MergeBudget {
    /// Adds the sizes of these batches, and returns whether the merged batch is still within its limits. The first call
    /// always returns `true`, so that a single large batch can be sent.
    pub fn take<'a>(&mut self, batches: impl IntoIterator<Item = &'a Payload>) -> bool {
        let is_first = self.records == 0;
        for batch in batches.into_iter().filter_map(|batch| batch.batch().ok()) {
            self.bytes += batch.header().uncompressed_len as usize + batch.split().1.len();
            self.records += batch.header().count as usize;
        }
        is_first || (self.bytes <= MERGED_BYTES_MAX && self.records <= BATCH_RECORDS_MAX)
    }
}

impl fmt::Debug for Payload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} bytes", self.0.len())
    }
}

impl Serialize for Payload {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(&self.0)
    }
}

impl<'de> Deserialize<'de> for Payload {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;

        impl de::Visitor<'_> for Visitor {
            type Value = Payload;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }

            fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Payload, E> {
                Ok(Payload(Bytes::copy_from_slice(bytes)))
            }

            fn visit_byte_buf<E>(self, bytes: Vec<u8>) -> Result<Payload, E> {
                Ok(Payload(bytes.into()))
            }
        }
        deserializer.deserialize_byte_buf(Visitor)
    }
}
