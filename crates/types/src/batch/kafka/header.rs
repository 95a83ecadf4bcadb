//! The header of a Kafka batch (message format 2). All numbers are big-endian.
//!
//! ```text
//!  0             8        12             16      17    21           23
//!  | base offset | length | leader epoch | magic | crc | attributes |
//!
//!  23                  27          35         43         51      53         57      61
//!  | last offset delta | base time | max time | producer | epoch | sequence | count | records…
//! ```
//!
//! The length counts the bytes that follow the length field. The CRC-32C covers the bytes that follow the CRC.

use bytes::{Buf, BufMut};

use super::Refused;

/// Size of the header.
pub(super) const KAFKA_HEADER_BYTES: usize = 61;
/// Size of the base offset, the length and the leader epoch.
pub(super) const POSITION_BYTES: usize = 16;

const LENGTH_END: usize = 12;
const MAGIC: u8 = 2;
const CRC_AT: std::ops::Range<usize> = 17..21;

const CODEC_BITS: u16 = 0x07;
const APPEND_TIME: u16 = 0x08;
const TRANSACTIONAL: u16 = 0x10;
const CONTROL: u16 = 0x20;

/// The leader epoch of every fetched batch. Consumers use the epoch to detect truncation, and committed records are
/// never truncated.
const NO_LEADER_EPOCH: i32 = -1;

/// The identity of an idempotent Kafka producer, and the sequence number of a batch's first record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KafkaProducer {
    /// The producer id; not negative.
    pub id: i64,
    /// The producer epoch.
    pub epoch: i16,
    /// Counts records per partition and epoch, and wraps from `i32::MAX` to 0.
    pub sequence: i32,
}

/// The decoded header of a Kafka batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KafkaHeader {
    /// The offset of the first record. It has no meaning in a produced or stored batch.
    pub base_offset: i64,
    /// Number of records.
    pub count: i32,
    /// `None` unless the producer is idempotent.
    pub producer: Option<KafkaProducer>,
    /// Whether the batch is part of a transaction.
    pub is_transactional: bool,
    /// Whether the batch marks the end of a transaction.
    pub is_control: bool,
    /// Whether all records have the time `max_timestamp_ms`, which the broker has set.
    pub has_append_time: bool,
    /// The greatest timestamp of any record.
    pub max_timestamp_ms: i64,
    pub(super) base_timestamp_ms: i64,
    pub(super) last_offset_delta: i32,
    pub(super) codec: u16,
}

impl KafkaHeader {
    /// Reads the header at the start of `batch`, without any check of the rest. `None` if there is none.
    pub fn peek(batch: &[u8]) -> Option<Self> {
        let head = batch.get(..KAFKA_HEADER_BYTES).filter(|head| head[POSITION_BYTES] == MAGIC)?;
        let (mut front, mut rest) = head.split_at(CRC_AT.end);
        let attributes = rest.get_u16();
        let last_offset_delta = rest.get_i32();
        let base_timestamp_ms = rest.get_i64();
        let max_timestamp_ms = rest.get_i64();
        let producer = KafkaProducer { id: rest.get_i64(), epoch: rest.get_i16(), sequence: rest.get_i32() };
        Some(Self {
            base_offset: front.get_i64(),
            count: rest.get_i32(),
            producer: (producer.id >= 0).then_some(producer),
            is_transactional: attributes & TRANSACTIONAL != 0,
            is_control: attributes & CONTROL != 0,
            has_append_time: attributes & APPEND_TIME != 0,
            max_timestamp_ms,
            base_timestamp_ms,
            last_offset_delta,
            codec: attributes & CODEC_BITS,
        })
    }

    /// Whether the records are compressed with zstd, which older clients can't read.
    pub fn is_zstd(&self) -> bool {
        self.codec == super::Compression::Zstd.codec().0
    }

    /// Takes one batch from the front of `input`, and checks its CRC. Returns its header and its stored records.
    pub(super) fn take<'a>(input: &mut &'a [u8]) -> Result<(Self, &'a [u8]), Refused> {
        // The older message formats have the magic byte at the same place.
        if let Some(&magic) = input.get(POSITION_BYTES).filter(|magic| **magic != MAGIC) {
            return Err(Refused::Format { magic });
        }
        let have = input.len();
        let header = Self::peek(input).ok_or(Refused::Length { need: KAFKA_HEADER_BYTES, have })?;
        let need = LENGTH_END.saturating_add((&input[8..]).get_u32() as usize);
        let split = input.split_at_checked(need).filter(|_| need >= KAFKA_HEADER_BYTES);
        let (batch, rest) = split.ok_or(Refused::Length { need, have })?;
        let expected = (&batch[CRC_AT]).get_u32();
        let actual = crc_fast::crc32_iscsi(&batch[CRC_AT.end..]);
        if expected != actual {
            return Err(Refused::Crc { expected, actual });
        }
        *input = rest;
        Ok((header, &batch[KAFKA_HEADER_BYTES..]))
    }

    /// Writes the header, with length and CRC, into the first [`KAFKA_HEADER_BYTES`] of `batch`.
    pub(super) fn seal(&self, batch: &mut [u8]) {
        let flag = |is_set: bool, bit: u16| if is_set { bit } else { 0 };
        let producer = self.producer.unwrap_or(KafkaProducer { id: -1, epoch: -1, sequence: -1 });
        let position = position(self.base_offset, batch.len());
        let mut head = &mut batch[..KAFKA_HEADER_BYTES];
        head.put_slice(&position);
        head.put_u8(MAGIC);
        head.put_u32(0);
        head.put_u16(
            self.codec
                | flag(self.has_append_time, APPEND_TIME)
                | flag(self.is_transactional, TRANSACTIONAL)
                | flag(self.is_control, CONTROL),
        );
        head.put_i32(self.last_offset_delta);
        head.put_i64(self.base_timestamp_ms);
        head.put_i64(self.max_timestamp_ms);
        head.put_i64(producer.id);
        head.put_i16(producer.epoch);
        head.put_i32(producer.sequence);
        head.put_i32(self.count);
        let crc = crc_fast::crc32_iscsi(&batch[CRC_AT.end..]);
        batch[CRC_AT].copy_from_slice(&crc.to_be_bytes());
    }

    /// This header for a batch of `count` records with consecutive offsets.
    pub(super) fn with_count(self, count: usize) -> Self {
        let count = i32::try_from(count).unwrap_or(i32::MAX);
        Self { count, last_offset_delta: count - 1, ..self }
    }
}

/// The first three fields of a batch of `batch_bytes` bytes: its base offset, its length and the leader epoch. The CRC
/// doesn't cover them, so they can be replaced without reading the records.
pub(super) fn position(base_offset: i64, batch_bytes: usize) -> [u8; POSITION_BYTES] {
    let mut bytes = [0; POSITION_BYTES];
    let mut out = &mut bytes[..];
    out.put_i64(base_offset);
    out.put_i32(i32::try_from(batch_bytes - LENGTH_END).unwrap_or(i32::MAX));
    out.put_i32(NO_LEADER_EPOCH);
    bytes
}
