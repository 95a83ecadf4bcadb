//! [`Cursor`]: a reader's position in one partition. No IO, no clock.
//!
//! ```text
//!   Surveying ──end──▶ Reading ──▶ Done        Surveying only where the log end of the moment matters:
//!                                              to stop there, to start there, or to count back from there
//! ```
//!
//! `Surveying` asks the broker for the end offset. The cursor does so only once and keeps the answer, so that
//! "everything up to now" means the same before and after the loss of a leader.
//!
//! With [`Start::Last`], the phase `Locating` comes between `Surveying` and `Reading`. It asks where the last records
//! begin, because only the broker knows which offsets are deleted.

use std::ops::Range;
use std::time::SystemTime;

use quorate_proto::v1 as pb;
use quorate_types::Record;

use crate::error::{Cause, ClientError};
use crate::wire::{since_epoch_ms, timestamp};

/// Where reading starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Start {
    /// The oldest record kept.
    #[default]
    Earliest,
    /// Only what is published from now on.
    Latest,
    /// This offset; it must lie between the log start and the log end, both included. A reader that starts here counts
    /// as resumed, and fails with `COMPACTED_PAST` if compaction has removed a later tombstone.
    Offset(u64),
    /// The first record whose publish time is this time or later, in ms since 1970.
    Time(u64),
    /// This many of the last records of each partition, or all records if there are fewer.
    Last(u64),
}

impl Start {
    /// Returns the [`Start::Time`] for the first record whose publish time is `time` or later.
    #[must_use]
    pub fn at(time: SystemTime) -> Self {
        Self::Time(since_epoch_ms(time))
    }

    /// The start for a partition that is added after reading has begun. All of its records are new.
    pub(super) fn in_later_partitions(self) -> Self {
        if let Self::Time(_) = self { self } else { Self::Earliest }
    }

    /// Converts the start to its wire form, for the broker to resolve.
    pub(crate) fn to_wire(self) -> pb::Position {
        use pb::position::{Earliest, Latest, Position};
        let position = match self {
            Self::Earliest => Position::Earliest(Earliest {}),
            Self::Latest => Position::Latest(Latest {}),
            Self::Offset(offset) => Position::Offset(offset),
            Self::Time(ms) => Position::Time(timestamp(ms)),
            Self::Last(records) => Position::Last(records),
        };
        pb::Position { position: Some(position) }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    Surveying,
    /// Asks the broker where the last records begin.
    Locating,
    Reading,
    Done,
}

#[derive(Debug)]
pub(crate) struct Cursor {
    start: Start,
    stop_at_end: bool,
    phase: Phase,
    /// Offset of the next record to deliver; `None` until `start` has led to one.
    next: Option<u64>,
    /// Whether the next request starts at the log start, because [`Start::Last`] has counted back to an offset that is
    /// no longer retained.
    from_log_start: bool,
    /// With `stop_at_end`, the offset at which reading stops, once the broker has reported it.
    end: Option<u64>,
    /// Whether the start offset lay beyond the surveyed end, and nothing was read since.
    is_beyond_end: bool,
    /// Whether the application may have records from before `next`, and so needs the tombstones that delete them.
    is_resumed: bool,
    /// How far the log was compacted when reading began. The application doesn't need the tombstones before that.
    compacted: u64,
}

/// A batch that doesn't continue where the last one ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Gap {
    pub(crate) expected: u64,
    pub(crate) got: u64,
}

impl Gap {
    pub(crate) fn in_partition(self, partition: u32) -> ClientError {
        let message = format!("partition {partition} continues at offset {} instead of {}", self.got, self.expected);
        ClientError::new(Cause::Protocol, message)
    }
}

impl Cursor {
    pub(crate) fn new(start: Start, stop_at_end: bool) -> Self {
        let survey = stop_at_end || matches!(start, Start::Latest | Start::Last(_));
        let phase = if survey { Phase::Surveying } else { Phase::Reading };
        let next = match start {
            Start::Offset(offset) => Some(offset),
            _ => None,
        };
        Self {
            start,
            stop_at_end,
            phase,
            next,
            from_log_start: false,
            end: None,
            is_beyond_end: false,
            is_resumed: next.is_some(),
            compacted: 0,
        }
    }

    /// Makes a new cursor count as a first read, even if it starts at an offset.
    pub(crate) fn start_afresh(&mut self) {
        self.is_resumed = false;
    }

    /// The partition's entry in the request's `compacted_offsets`; `None` for a first read.
    pub(crate) fn compacted_offset(&self) -> Option<u64> {
        (self.is_resumed && self.phase == Phase::Reading).then_some(self.compacted)
    }

    /// Records the compacted offset that the broker has reported at the start of a call.
    pub(crate) fn began_at_compacted(&mut self, offset: u64) {
        self.compacted = offset;
    }

    /// Makes a new cursor ask for the end offset, even if its start doesn't depend on it.
    pub(crate) fn survey(&mut self) {
        self.phase = Phase::Surveying;
    }

    /// Whether only the leader can serve the next request. A lagging replica would resolve a time too early, and any
    /// replica waits at an offset that the leader refuses.
    pub(crate) fn needs_leader(&self) -> bool {
        let seeks_time = self.next.is_none() && matches!(self.start, Start::Time(_));
        self.phase != Phase::Reading || seeks_time || self.is_beyond_end
    }

    pub(crate) fn phase(&self) -> Phase {
        self.phase
    }

    /// Returns the position to request from the broker.
    pub(crate) fn position(&self) -> pb::Position {
        use pb::position::{Earliest, Latest, Position};
        let position = match (self.phase, self.next, self.start) {
            (Phase::Surveying, ..) => Position::Latest(Latest {}),
            (Phase::Locating, ..) => return self.start.to_wire(),
            (_, Some(_), _) if self.from_log_start => Position::Earliest(Earliest {}),
            (_, Some(next), _) => Position::Offset(next),
            (_, None, Start::Time(ms)) => Position::Time(timestamp(ms)),
            (_, None, _) => Position::Earliest(Earliest {}),
        };
        pb::Position { position: Some(position) }
    }

    /// Records the partition's end offset as reported by the broker. Returns false if it contradicts an earlier report,
    /// as that of a lagging node may.
    pub(crate) fn ended(&mut self, end_offset: u64) -> bool {
        match self.phase {
            Phase::Surveying => self.surveyed(end_offset),
            Phase::Reading if end_offset < self.end.unwrap_or(0) => return false,
            Phase::Reading => self.phase = Phase::Done,
            Phase::Locating | Phase::Done => {}
        }
        true
    }

    /// Records the offset at which the last records begin, according to the broker. If `start` is later than the offset
    /// that the cursor has counted back to, it is ignored: the broker has then also counted records that were published
    /// after the cursor fetched the end offset.
    pub(crate) fn located(&mut self, start: u64) {
        if self.phase == Phase::Locating {
            self.next = self.next.map(|counted| start.min(counted));
            self.phase = Phase::Reading;
        }
    }

    /// Handles `OFFSET_OUT_OF_RANGE`. Returns true if the cursor can continue from the log start.
    pub(crate) fn out_of_range(&mut self) -> bool {
        let counted_back = matches!(self.start, Start::Last(_)) && !self.from_log_start;
        self.from_log_start |= counted_back;
        counted_back
    }

    /// Returns the batch's new records with their offsets. Batches are stored whole, so the first may begin before the
    /// start position, and some repeat after a leader change.
    pub(crate) fn accept(&mut self, base_offset: u64, records: Vec<Record>) -> Result<Vec<(u64, Record)>, Gap> {
        let batch_end = base_offset + records.len() as u64;
        self.advance(base_offset..batch_end, records)
    }

    /// Moves the end at which reading stops up to `compacted_offset`, and returns the new end. Compaction may have
    /// removed the earlier records of a key, whose only record then lies beyond the end that was fetched at first.
    pub(crate) fn extend_to(&mut self, compacted_offset: u64) -> Option<u64> {
        self.end = self.end.map(|end| end.max(compacted_offset));
        self.end
    }

    /// Skips a range of deleted records.
    pub(crate) fn skip_deleted(&mut self, deleted: Range<u64>) -> Result<(), Gap> {
        self.advance(deleted, Vec::new()).map(drop)
    }

    /// Advances to `end`, up to which the broker has sent all records that match the filter. Returns the range of
    /// offsets that the cursor hadn't passed before.
    pub(crate) fn looked_through(&mut self, end: u64) -> Range<u64> {
        let next = self.next.unwrap_or(0);
        if self.phase != Phase::Reading || end <= next {
            return 0..0;
        }
        self.go_on_from(end);
        self.stop_at(end);
        next..end.min(self.end.unwrap_or(u64::MAX))
    }

    fn advance(&mut self, offsets: Range<u64>, records: Vec<Record>) -> Result<Vec<(u64, Record)>, Gap> {
        let Range { start: base_offset, end: batch_end } = offsets;
        if self.phase != Phase::Reading {
            return Ok(Vec::new());
        }
        if let Some(next) = self.next {
            if batch_end <= next {
                return Ok(Vec::new());
            }
            if base_offset > next && !self.from_log_start {
                return Err(Gap { expected: next, got: base_offset });
            }
        }
        let not_before_ms = match (self.start, self.next) {
            (Start::Time(ms), None) => ms,
            _ => 0,
        };
        let due = self.next.unwrap_or(0)..self.end.unwrap_or(u64::MAX);
        let due: Vec<_> = (base_offset..)
            .zip(records)
            .filter(|(offset, _)| due.contains(offset))
            .skip_while(|(_, record)| record.timestamp_ms < not_before_ms)
            .collect();
        // If the whole batch is before the start time, the start offset is still unresolved.
        if not_before_ms == 0 || !due.is_empty() {
            self.go_on_from(batch_end);
        }
        self.stop_at(batch_end);
        Ok(due)
    }

    fn go_on_from(&mut self, offset: u64) {
        self.next = Some(offset.min(self.end.unwrap_or(u64::MAX)));
        self.from_log_start = false;
        self.is_beyond_end = false;
        self.is_resumed = true;
    }

    fn stop_at(&mut self, offset: u64) {
        if self.end.is_some_and(|end| offset >= end) {
            self.phase = Phase::Done;
        }
    }

    fn surveyed(&mut self, end_offset: u64) {
        self.phase = Phase::Reading;
        match self.start {
            Start::Latest => self.next = Some(end_offset),
            Start::Last(records) => {
                self.next = Some(end_offset.saturating_sub(records));
                if (1..end_offset).contains(&records) {
                    self.phase = Phase::Locating;
                }
            }
            Start::Offset(offset) => self.is_beyond_end = offset > end_offset,
            Start::Earliest | Start::Time(_) => {}
        }
        if self.stop_at_end {
            self.end = Some(end_offset);
            // There is nothing to read if the log is empty, or reading starts at its end. A start beyond the end is
            // still requested, so that the broker reports the error.
            if end_offset == 0 && self.next.unwrap_or(0) == 0 || self.next == Some(end_offset) {
                self.phase = Phase::Done;
            }
        }
    }
}

#[cfg(test)]
#[path = "cursor_tests.rs"]
mod tests;
