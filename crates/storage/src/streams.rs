//! The stream index, which finds a keyed topic's messages by ordering key. A *stream* is the messages with one key, and
//! those are its *events*. Each replica writes the index while it applies the log. A row has one of two values:
//!
//! ```text
//! 01 · log index u64 · position in its batch u32
//! 02 · log index u64 · position in its batch u32 · the record
//! ```

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use parking_lot::{Mutex, MutexGuard};
use quorate_model::Offset;
use quorate_model::partition::streams::{IndexScope, StreamKey, StreamRow, StreamRows};

use crate::engine::{Direction, RowOp, ScanLimit, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;

const POINTER: u8 = 1;
const WITH_COPY: u8 = 2;

/// A part of the index with its own range of row keys. The index is divided into periods, so that retention can delete
/// the rows of a whole period at once.
#[derive(Clone, Copy)]
enum Part {
    /// The rows for the messages that the rewrite with this generation has copied.
    Copies(Offset),
    Period(Offset),
}

/// The parts that a lookup searches, the oldest first, each with its offsets.
fn parts(
    IndexScope { periods, offsets, copies }: &IndexScope,
) -> impl DoubleEndedIterator<Item = (Part, Range<Offset>)> {
    let copied = (Part::Copies(Offset::new(copies.index)), offsets.start..offsets.end.min(copies.end));
    let appended = periods.iter().map(|period| (Part::Period(*period), offsets.start.max(copies.end)..offsets.end));
    std::iter::once(copied).chain(appended).filter(|(_, offsets)| !offsets.is_empty())
}

/// The part that has the row of the message at `offset`.
fn part_with(IndexScope { periods, copies, .. }: &IndexScope, offset: Offset) -> Part {
    if offset < copies.end {
        return Part::Copies(Offset::new(copies.index));
    }
    Part::Period(periods.iter().copied().rfind(|start| *start <= offset).unwrap_or(Offset::ZERO))
}

/// The last messages of some streams, in the order of the index. That order differs between encrypted directories.
#[derive(Debug, Default)]
pub struct LastEvents {
    /// Each stream's last message, with the stream's *place* in that order, which is the keyed hash of its ordering
    /// key. The highest place comes first.
    pub rows: Vec<(u128, StreamRow)>,
    /// If further streams may follow, the place below which the next call continues.
    pub more_below: Option<u128>,
}

/// Rows in the writer's queue. Lookups find them here instead of waiting for the fsync that is ahead of them.
#[derive(Default)]
pub(crate) struct UnwrittenEvents(Mutex<BTreeMap<(StreamKey, Offset), StreamRow>>);

impl UnwrittenEvents {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<(StreamKey, Offset), StreamRow>> {
        self.0.lock()
    }

    fn rows(&self, key: StreamKey, IndexScope { offsets, .. }: &IndexScope) -> Vec<StreamRow> {
        self.lock()
            .range((key, offsets.start.min(offsets.end))..(key, offsets.end))
            .map(|(_, row)| row.clone())
            .collect()
    }
}

impl StateStore {
    /// Adds messages to their streams, in order with the log. They can be found when this returns.
    pub fn put_events(&self, StreamRows { period, rows }: &StreamRows) {
        let put = |(key, row): &(StreamKey, StreamRow)| RowOp::Put {
            table: Table::State,
            key: self.event_key(Part::Period(*period), *key, row.offset),
            value: value_of(row),
        };
        let places: Vec<_> = rows.iter().map(|(key, row)| (*key, row.offset)).collect();
        let unwritten = Arc::clone(self.unwritten_events());
        unwritten.lock().extend(rows.iter().map(|(key, row)| ((*key, row.offset), row.clone())));
        let written = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                let mut unwritten = unwritten.lock();
                places.iter().for_each(|place| _ = unwritten.remove(place));
            }
        };
        self.storage().write_deferred(rows.iter().map(put).collect(), Completion::call(written));
    }

    /// Builds the rows that add the messages which a rewrite has copied to their streams.
    pub(crate) fn copied_event_rows(&self, StreamRows { period, rows }: &StreamRows) -> Vec<RowOp> {
        let put = |(key, row): &(StreamKey, StreamRow)| RowOp::Put {
            table: Table::State,
            key: self.event_key(Part::Copies(*period), *key, row.offset),
            value: value_of(row),
        };
        rows.iter().map(put).collect()
    }

    /// Deletes the stream index rows of all periods before `kept`.
    pub fn trim_streams(&self, kept: Offset) {
        let [from, to] =
            [Offset::ZERO, kept].map(|period| keys::event(self.replica(), period, StreamKey(0), Offset::ZERO));
        self.storage().write_ordered(self.trim(from..to).into_iter().collect(), Completion::None);
    }

    /// Finds the last message of a stream.
    pub async fn last_event(&self, key: StreamKey, scope: &IndexScope) -> Result<Option<StreamRow>, StorageError> {
        // Check memory first: a row is evicted only after the database has it.
        let mut last = self.unwritten_events().rows(key, scope).pop();
        for (part, offsets) in parts(scope).rev() {
            if last.is_none() {
                last = self.scan_events(key, part, offsets, 1, Direction::Backward).await?.pop();
            }
        }
        Ok(last)
    }

    /// Reads the rows of messages whose offsets are known, in the same order; `None` if `scope` has no such row.
    pub async fn events_at(
        &self,
        scope: &IndexScope,
        messages: &[(StreamKey, Offset)],
    ) -> Result<Vec<Option<StreamRow>>, StorageError> {
        // Check memory first: a row is evicted only after the database has it.
        let mut rows: Vec<_> = {
            let unwritten = self.unwritten_events().lock();
            messages.iter().map(|message| unwritten.get(message).cloned()).collect()
        };
        let keys = messages.iter().map(|(key, offset)| self.event_key(part_with(scope, *offset), *key, *offset));
        let values = self.reader().get_many(Table::State, keys.collect(), u64::MAX).await?;
        for (at, value) in values.into_iter().enumerate() {
            if let Some(value) = value {
                rows[at] = Some(row_of(messages[at].1, &value).ok_or_else(malformed_row)?);
            }
        }
        Ok(rows)
    }

    /// Returns a number that identifies this directory's order of streams in [`LastEvents`].
    pub fn stream_order(&self) -> u32 {
        u32::try_from(self.storage().keyed_hash(0) >> 96).expect("32 bits are left")
    }

    /// Finds the last message of about `streams_max` streams whose places are below `below`. The cost doesn't depend on
    /// the number of earlier messages in those streams. The messages found may be newer than `scope`.
    pub async fn last_events(
        &self,
        scope: &IndexScope,
        below: Option<u128>,
        streams_max: usize,
    ) -> Result<LastEvents, StorageError> {
        // Check memory first: a row is evicted only after the database has it.
        let unwritten = self.unwritten_events().lock().clone().into_iter();
        let mut found = Vec::from_iter(unwritten.map(|((key, _), row)| (self.storage().keyed_hash(key.0), row)));
        found.retain(|(place, row)| row.offset >= scope.offsets.start && below.is_none_or(|below| *place < below));
        let mut more_below = None;
        for (part, offsets) in parts(scope) {
            let end = match below {
                Some(place) => self.stored_key(part, place, Offset::ZERO),
                None => self.stored_key(part, u128::MAX, Offset::new(u64::MAX)),
            };
            let range = self.stored_key(part, 0, Offset::ZERO)..end;
            let limit = ScanLimit { rows: streams_max, bytes: u64::MAX };
            let direction = Direction::LastOfEachPrefix(keys::EVENT_STREAM_BYTES);
            let rows = self.reader().scan(Table::State, range, limit, direction).await?;
            let decoded = |(key, value): &(Bytes, Bytes)| {
                Some((keys::event_stream(key)?, row_of(keys::event_offset(key)?, value)?))
            };
            let rows: Vec<_> = rows.iter().map(decoded).collect::<Option<_>>().ok_or_else(malformed_row)?;
            more_below = more_below.max(rows.last().filter(|_| rows.len() >= streams_max).map(|(place, _)| *place));
            found.extend(rows.into_iter().filter(|(_, row)| row.offset >= offsets.start));
        }
        // Streams below `more_below` are left to the next call. One part's scan hasn't reached them, and that part may
        // have a later message of them.
        found.retain(|(place, _)| Some(*place) >= more_below);
        found.sort_unstable_by_key(|(place, row)| Reverse((*place, row.offset)));
        found.dedup_by_key(|(place, _)| *place);
        Ok(LastEvents { rows: found, more_below })
    }

    /// Finds the first `rows_max` messages of a stream.
    pub async fn events(
        &self,
        key: StreamKey,
        scope: &IndexScope,
        rows_max: usize,
    ) -> Result<Vec<StreamRow>, StorageError> {
        let mut rows = self.unwritten_events().rows(key, scope);
        for (part, offsets) in parts(scope) {
            rows.extend(self.scan_events(key, part, offsets, rows_max, Direction::Forward).await?);
        }
        rows.sort_by_key(|row| row.offset);
        rows.dedup();
        rows.truncate(rows_max);
        Ok(rows)
    }

    fn event_key(&self, part: Part, StreamKey(hash): StreamKey, offset: Offset) -> Vec<u8> {
        self.stored_key(part, self.storage().keyed_hash(hash), offset)
    }

    fn stored_key(&self, part: Part, keyed_hash: u128, offset: Offset) -> Vec<u8> {
        let stream = StreamKey(keyed_hash);
        match part {
            Part::Copies(generation) => keys::copied_event(self.replica(), generation, stream, offset),
            Part::Period(period) => keys::event(self.replica(), period, stream, offset),
        }
    }

    async fn scan_events(
        &self,
        key: StreamKey,
        part: Part,
        offsets: Range<Offset>,
        rows: usize,
        direction: Direction,
    ) -> Result<Vec<StreamRow>, StorageError> {
        let [from, to] = [offsets.start, offsets.end].map(|at| self.event_key(part, key, at));
        let found = self.reader().scan(Table::State, from..to, ScanLimit { rows, bytes: u64::MAX }, direction).await?;
        let rows: Option<_> = found.iter().map(|(key, value)| row_of(keys::event_offset(key)?, value)).collect();
        rows.ok_or_else(malformed_row)
    }
}

fn malformed_row() -> StorageError {
    StorageError::malformed(Table::State, "a row of the stream index can't be read".to_owned())
}

fn value_of(row: &StreamRow) -> Bytes {
    let (version, copy) = row.copy.as_ref().map_or((POINTER, &[][..]), |copy| (WITH_COPY, copy));
    [&[version][..], &row.index.to_be_bytes(), &row.position.to_be_bytes(), copy].concat().into()
}

fn row_of(offset: Offset, value: &Bytes) -> Option<StreamRow> {
    let mut value = value.clone();
    let version = value.try_get_u8().ok().filter(|version| [POINTER, WITH_COPY].contains(version))?;
    let index = value.try_get_u64().ok()?;
    let position = value.try_get_u32().ok()?;
    Some(StreamRow { offset, index, position, copy: (version == WITH_COPY).then_some(value) })
}

#[cfg(test)]
mod tests {
    use quorate_model::Record;

    use super::*;

    #[test]
    fn stream_row_matches_golden_bytes() {
        let row = StreamRow { offset: Offset::new(9), index: 258, position: 3, copy: None };
        let golden = Bytes::from_static(&[1, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3]);
        assert_eq!(value_of(&row), golden);
        assert_eq!(row_of(row.offset, &golden.slice(..12)), None);
        assert_eq!(row_of(row.offset, &golden), Some(row));

        let golden = Bytes::from_static(&[2, 0, 0, 0, 0, 0, 0, 1, 2, 0, 0, 0, 3, 0, 7, 1, b'k', 0, 0, 0, 0, 1, b'd']);
        let row = row_of(Offset::new(9), &golden).expect("a row with a copy");
        assert_eq!(row.record(), Ok(Some(Record::new(7, "k", [], "d"))));
        assert_eq!(value_of(&row), golden);
    }
}
