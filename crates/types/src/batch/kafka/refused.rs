//! Why a Kafka batch is refused.

use crate::limits::{KAFKA_BATCH_HEADERS_MAX, KAFKA_BATCH_RECORDS_MAX};
use crate::reason::Reason;

/// Why a Kafka batch is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Refused {
    /// The length in the header is impossible.
    #[error("the batch needs {need} bytes by its header, and has {have}")]
    Length {
        /// Bytes needed.
        need: usize,
        /// Bytes present.
        have: usize,
    },
    /// A message format from before Kafka 0.11.
    #[error("the batch has message format {magic}; only format 2 (Kafka 0.11 and later) is supported")]
    Format {
        /// The format found.
        magic: u8,
    },
    /// The checksum doesn't match.
    #[error("the batch has the CRC {expected:#010x}, and its bytes give {actual:#010x}")]
    Crc {
        /// The value in the header.
        expected: u32,
        /// The checksum computed from the bytes.
        actual: u32,
    },
    /// The header has a value that a producer may not send.
    #[error("the batch has {field} {value}; expected {expected}")]
    Header {
        /// The field.
        field: &'static str,
        /// The field's value.
        value: i64,
        /// The allowed values.
        expected: &'static str,
    },
    /// More bytes follow the batch.
    #[error("{extra} bytes follow the batch; a request must have exactly one batch for a partition")]
    SeveralBatches {
        /// Number of extra bytes.
        extra: usize,
    },
    /// The records can't be decompressed.
    #[error("the batch's records are not valid {codec}: {detail}")]
    Decompress {
        /// The codec's name.
        codec: &'static str,
        /// The decompressor's error.
        detail: String,
    },
    /// Too many bytes, before or after compression.
    #[error("the batch's records have more than {limit} bytes, compressed or uncompressed")]
    TooLarge {
        /// Size allowed.
        limit: usize,
    },
    /// Too many records.
    #[error("the batch has {count} records, the limit is {KAFKA_BATCH_RECORDS_MAX}")]
    TooManyRecords {
        /// Number given.
        count: u32,
    },
    /// Too many headers in all records together.
    #[error("the batch's records have more than {KAFKA_BATCH_HEADERS_MAX} headers together")]
    TooManyHeaders,
    /// A record can't be read.
    #[error("record {index} of the batch is malformed or cut short")]
    Malformed {
        /// Index of the record in the batch.
        index: u32,
    },
    /// Offset deltas must count 0, 1, 2, …
    #[error("record {index} of the batch has offset delta {actual}")]
    OffsetDelta {
        /// Index of the record in the batch.
        index: u32,
        /// The delta found.
        actual: i64,
    },
    /// Bytes after the last record.
    #[error("the batch has {extra} bytes after its last record")]
    Trailing {
        /// Number of extra bytes.
        extra: usize,
    },
    /// A record is over the topic's limit.
    #[error("record {index} of the batch has {bytes} bytes of key, value and headers, the topic's limit is {limit}")]
    RecordTooLarge {
        /// Index of the record in the batch.
        index: u32,
        /// Size given, uncompressed.
        bytes: u64,
        /// Size allowed.
        limit: u64,
    },
    /// A record for a compacted topic has no key.
    #[error("record {index} of the batch has no key, which a topic with cleanup.policy=compact requires")]
    NoKey {
        /// Index of the record in the batch.
        index: u32,
    },
}

impl Refused {
    /// The [`Reason`] that callers see. Kafka's producers retry a batch that is reported as corrupt. So only damage
    /// that may have happened in transit is reported as [`Reason::CorruptBatch`].
    pub fn reason(&self) -> Reason {
        match self {
            Self::Length { .. } | Self::Crc { .. } => Reason::CorruptBatch,
            Self::TooLarge { .. } | Self::TooManyHeaders => Reason::BatchTooLarge,
            Self::TooManyRecords { .. } => Reason::TooManyMessages,
            Self::RecordTooLarge { .. } => Reason::MessageTooLarge,
            Self::Format { .. }
            | Self::Header { .. }
            | Self::SeveralBatches { .. }
            | Self::Decompress { .. }
            | Self::Malformed { .. }
            | Self::OffsetDelta { .. }
            | Self::Trailing { .. }
            | Self::NoKey { .. } => Reason::InvalidArgument,
        }
    }
}
