//! The lane index: messages with a priority or a delay. A lane is the queue of a partition's messages that have the
//! same priority and are either all delayed or all not. Each replica writes the index while it applies the log.
//!
//! A row's key is the message's position in its lane. Its value locates the message in the log, and holds what a
//! dispatcher needs before it delivers the message:
//!
//! ```text
//! 01 · log index u64 · number in its batch u32 · bytes u32 · expiry in ms u64 · ordering key hash u64, if any
//! ```
//!
//! Rows in the old format have an empty value. Their messages are found through the offset index.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_model::partition::LaneRow;
use quorate_model::partition::subscription::deliver::{Candidate, MessageMeta};
use quorate_model::partition::subscription::{KeyHash, Lane, LanePosition, Position};

use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;

/// The format version of a row's value.
const VALUE_VERSION: u8 = 1;

/// Counts the writes to the lane index: how many were enqueued, and how many are readable.
#[derive(Default)]
pub(crate) struct LaneWrites {
    begun: AtomicU64,
    readable: AtomicU64,
}

impl StateStore {
    /// Adds messages to lanes, in order with the log.
    pub fn put_lane_rows(&self, rows: &[LaneRow]) {
        let put = |row: &LaneRow| {
            let position = Position { lane: row.lane, place: row.candidate.place };
            RowOp::Put { table: Table::State, key: keys::place(self.replica(), position), value: value_of(row) }
        };
        self.write_lanes(rows.iter().map(put).collect());
    }

    /// Deletes the rows of each lane before the given position.
    pub fn trim_lanes(&self, trimmed: &[(Lane, LanePosition)]) {
        let delete = |(lane, end): &(Lane, LanePosition)| {
            self.trim(keys::places(self.replica(), *lane, LanePosition::FIRST..*end))
        };
        self.write_lanes(trimmed.iter().filter_map(delete).collect());
    }

    /// Deletes the rows of single messages.
    pub fn delete_lane_rows(&self, positions: impl IntoIterator<Item = Position>) {
        let delete = |position| RowOp::Delete { table: Table::State, key: keys::place(self.replica(), position) };
        self.write_lanes(positions.into_iter().map(delete).collect());
    }

    /// Finds the first `rows_max` messages of a lane within a range, including all added before the call. The row is
    /// `None` if it has the old format without a value.
    pub async fn places(
        &self,
        lane: Lane,
        places: Range<LanePosition>,
        rows_max: usize,
    ) -> Result<Vec<(LanePosition, Option<LaneRow>)>, StorageError> {
        let writes = self.lane_writes();
        if writes.readable.load(Ordering::Acquire) < writes.begun.load(Ordering::Acquire) {
            self.written().await?;
        }
        let keys = keys::places(self.replica(), lane, places);
        let limit = ScanLimit { rows: rows_max, bytes: u64::MAX };
        let rows = self.reader().scan(Table::State, keys, limit, Direction::Forward).await?;
        let malformed = || StorageError::malformed(Table::State, "a place in a lane is cut short".to_owned());
        let found = |(key, value): &(Bytes, Bytes)| {
            let place = keys::place_of(key).ok_or_else(malformed)?;
            Ok((place, row_of(lane, place, value)))
        };
        rows.iter().map(found).collect()
    }

    /// Reads the rows of these messages, in the same order. A row is `None` if it has the old format without a value,
    /// or if retention removed it.
    pub async fn lane_rows(&self, positions: &[Position]) -> Result<Vec<Option<LaneRow>>, StorageError> {
        let keys = positions.iter().map(|position| keys::place(self.replica(), *position)).collect();
        let values = self.reader().get_many(Table::State, keys, u64::MAX).await?;
        let row = |(position, value): (&Position, Option<Bytes>)| row_of(position.lane, position.place, &value?);
        Ok(positions.iter().zip(values).map(row).collect())
    }

    /// Returns the operation that clears the lane index, for when a snapshot replaces the log.
    pub(crate) fn delete_lanes(&self) -> RowOp {
        let keys = keys::lanes(self.replica());
        RowOp::DeleteRange { table: Table::State, from: keys.start, to: keys.end }
    }

    fn write_lanes(&self, rows: Vec<RowOp>) {
        let writes = Arc::clone(self.lane_writes());
        let number = writes.begun.fetch_add(1, Ordering::AcqRel) + 1;
        let readable = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                writes.readable.fetch_max(number, Ordering::AcqRel);
            }
        };
        self.storage().write_ordered(rows, Completion::call(readable));
    }
}

fn value_of(row: &LaneRow) -> Bytes {
    let Candidate { meta, key, .. } = row.candidate;
    let mut value = BytesMut::with_capacity(33);
    value.put_u8(VALUE_VERSION);
    value.put_u64(row.index);
    value.put_u32(row.number);
    value.put_u32(meta.bytes);
    value.put_u64(meta.expires_ms);
    if let Some(KeyHash(hash)) = key {
        value.put_u64(hash);
    }
    value.freeze()
}

/// Decodes a value; `None` if it is empty or of another version.
fn row_of(lane: Lane, place: LanePosition, mut value: &[u8]) -> Option<LaneRow> {
    let value = &mut value;
    if value.try_get_u8().ok()? != VALUE_VERSION {
        return None;
    }
    let index = value.try_get_u64().ok()?;
    let number = value.try_get_u32().ok()?;
    let meta = MessageMeta { bytes: value.try_get_u32().ok()?, expires_ms: value.try_get_u64().ok()? };
    let key = value.try_get_u64().ok().map(KeyHash);
    Some(LaneRow { lane, candidate: Candidate { place, meta, key }, index, number })
}

#[cfg(test)]
mod tests {
    use quorate_model::Offset;

    use super::*;

    fn row(key: Option<KeyHash>) -> LaneRow {
        let place = LanePosition { due_ms: 9, offset: Offset::new(12) };
        let meta = MessageMeta { bytes: 300, expires_ms: 1_000 };
        let lane = Lane { priority: 3, delayed: true };
        LaneRow { lane, candidate: Candidate { place, meta, key }, index: 258, number: 2 }
    }

    #[test]
    fn lane_row_matches_golden_bytes() {
        let golden: [(_, &[u8]); 2] = [
            (None, b"\x01\0\0\0\0\0\0\x01\x02\0\0\0\x02\0\0\x01\x2c\0\0\0\0\0\0\x03\xe8"),
            (Some(KeyHash(7)), b"\x01\0\0\0\0\0\0\x01\x02\0\0\0\x02\0\0\x01\x2c\0\0\0\0\0\0\x03\xe8\0\0\0\0\0\0\0\x07"),
        ];
        for (key, bytes) in golden {
            let row = row(key);
            assert_eq!(value_of(&row), bytes);
            assert_eq!(row_of(row.lane, row.candidate.place, bytes), Some(row));
        }
    }

    #[test]
    fn empty_truncated_or_unknown_lane_rows_decode_to_none() {
        let Candidate { place, .. } = row(None).candidate;
        for value in [b"".as_slice(), b"\x02\0\0\0", b"\x01\0\0"] {
            assert_eq!(row_of(Lane::LOG, place, value), None);
        }
    }
}
