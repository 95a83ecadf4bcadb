//! The offset index, which maps offsets to Raft log entries.
//!
//! Offsets count records, while log indices count entries. Some entries hold no records: blank ones, membership
//! changes, and rejected or duplicate appends. An index block marks which of up to 64 consecutive entries are accepted
//! appends. Within a block, a reader finds an offset by adding up the batches' record counts.
//!
//! ```text
//! log index    100   101   102    103   104        first_index 100, entries 5
//! entry        10r   blank dup    5r    3r         accepted    0b11001
//! offsets      0–9                10–14 15–17      offsets     0..18
//! ```

use std::ops::Range;

use serde::{Deserialize, Serialize};

use crate::codec::CodecError;
use crate::ids::Offset;
use crate::limits::{INDEX_BLOCK_BYTES, INDEX_BLOCK_ENTRIES_MAX};

const ROW_VERSION: u8 = 1;
const ROW_BYTES: usize = 1 + 6 * 8 + 4;

/// An index block: one row of the offset index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IndexBlock {
    /// The first log index that the block covers.
    pub first_index: u64,
    /// Offset of the block's first record.
    pub base_offset: Offset,
    /// Bit `i`: the entry at `first_index + i` is an accepted append.
    pub accepted: u64,
    /// Number of log indices that the block covers.
    pub entries: u32,
    /// The offset after the block's last record.
    pub end_offset: Offset,
    /// The greatest timestamp of any record in the block.
    pub max_timestamp_ms: u64,
    /// Bytes of the accepted batches.
    pub bytes: u64,
}

impl IndexBlock {
    /// An empty index block.
    pub fn empty(first_index: u64, base_offset: Offset) -> Self {
        Self {
            first_index,
            base_offset,
            accepted: 0,
            entries: 0,
            end_offset: base_offset,
            max_timestamp_ms: 0,
            bytes: 0,
        }
    }

    /// Whether the block has no records.
    pub fn is_empty(&self) -> bool {
        self.accepted == 0
    }

    /// Whether the block stands for offsets that have no records. It then covers no log entry.
    pub fn is_gap(&self) -> bool {
        self.entries == 0 && self.base_offset < self.end_offset
    }

    /// The log indices that the block covers.
    pub fn indices(&self) -> Range<u64> {
        self.first_index..self.first_index + u64::from(self.entries)
    }

    /// The offsets of the block's records.
    pub fn offsets(&self) -> Range<Offset> {
        self.base_offset..self.end_offset
    }

    /// Whether the entry at this log index is an accepted append.
    pub fn is_accepted(&self, index: u64) -> bool {
        self.indices().contains(&index) && self.accepted >> (index - self.first_index) & 1 == 1
    }

    /// Log indices of the accepted appends, in order.
    pub fn accepted_indices(&self) -> impl Iterator<Item = u64> + use<> {
        let block = *self;
        block.indices().filter(move |index| block.is_accepted(*index))
    }

    /// The row as it is stored: a version byte, then the fields in their order, little-endian.
    pub fn encode(&self) -> Vec<u8> {
        let mut row = Vec::with_capacity(ROW_BYTES);
        row.push(ROW_VERSION);
        row.extend(self.first_index.to_le_bytes());
        row.extend(self.base_offset.get().to_le_bytes());
        row.extend(self.accepted.to_le_bytes());
        row.extend(self.entries.to_le_bytes());
        row.extend(self.end_offset.get().to_le_bytes());
        row.extend(self.max_timestamp_ms.to_le_bytes());
        row.extend(self.bytes.to_le_bytes());
        row
    }

    /// Reads a row.
    pub fn decode(row: &[u8]) -> Result<Self, CodecError> {
        const WHAT: &str = "index block";
        let Some((&actual, fields)) = row.split_first() else {
            return Err(CodecError::Empty { what: WHAT });
        };
        if actual != ROW_VERSION {
            return Err(CodecError::Version { what: WHAT, actual, known: ROW_VERSION });
        }
        if row.len() < ROW_BYTES {
            return Err(CodecError::Truncated { what: WHAT, need: ROW_BYTES, have: row.len() });
        }
        if row.len() > ROW_BYTES {
            return Err(CodecError::Trailing { what: WHAT, extra: row.len() - ROW_BYTES });
        }
        let u64_at = |at: usize| u64::from_le_bytes(fields[at..at + 8].try_into().expect("8 bytes"));
        Ok(Self {
            first_index: u64_at(0),
            base_offset: Offset::new(u64_at(8)),
            accepted: u64_at(16),
            entries: u32::from_le_bytes(fields[24..28].try_into().expect("4 bytes")),
            end_offset: Offset::new(u64_at(28)),
            max_timestamp_ms: u64_at(36),
            bytes: u64_at(44),
        })
    }

    /// Whether the block's bitmap can cover `index`.
    pub(super) fn can_cover(&self, index: u64) -> bool {
        index.checked_sub(self.first_index).is_some_and(|distance| distance < u64::from(INDEX_BLOCK_ENTRIES_MAX))
    }

    pub(super) fn is_full(&self) -> bool {
        self.entries >= INDEX_BLOCK_ENTRIES_MAX || self.bytes >= INDEX_BLOCK_BYTES
    }

    pub(super) fn push_skipped(&mut self, index: u64) {
        assert!(index >= self.indices().end && self.can_cover(index));
        let distance = index - self.first_index;
        self.entries = u32::try_from(distance + 1).expect("a block covers few entries");
    }

    pub(super) fn push_accepted(&mut self, index: u64, end: Offset, max_timestamp_ms: u64, bytes: u64) {
        assert!(end > self.end_offset, "an accepted batch has records");
        self.push_skipped(index);
        self.accepted |= 1 << (index - self.first_index);
        self.end_offset = end;
        self.max_timestamp_ms = self.max_timestamp_ms.max(max_timestamp_ms);
        self.bytes += bytes;
    }
}
