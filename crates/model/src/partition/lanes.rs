//! The priority lane index, for messages that are delivered out of log order: those with a priority or a delivery time.
//!
//! Each such message has a storage row, keyed by its [`Lane`] and [`LanePosition`]. Replaying the log rebuilds the
//! rows. The state machine keeps only the end of each lane, and the time up to which delayed messages are released.
//!
//! ```text
//!   place (due, offset)   10@7   12@5 │ 15@6   20@8
//!                          released 12 ┘   a message appended now is due at 13 at the earliest
//! ```
//!
//! No message is ever inserted before a released position, regardless of clocks. So subscriptions can settle whole
//! intervals of a lane.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::subscription::deliver::Candidate;
use super::subscription::{Lane, LanePosition, Position};
use crate::ids::Offset;
use crate::record::Record;
use crate::sabotage::{Bug, is_planted};

/// A row of the priority lane index: a message's location in the log, and the metadata needed to dispatch it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaneRow {
    /// The message's priority lane.
    pub lane: Lane,
    /// The message's position in its priority lane, and its size, expiry and ordering key.
    pub candidate: Candidate,
    /// Index of the log entry that holds the message.
    pub index: u64,
    /// The message's zero-based index in its record batch.
    pub number: u32,
}

impl LaneRow {
    /// The rows of a batch in the log entry `index`. Its delayed messages are due after `released_ms`. Messages that
    /// are delivered in log order get none.
    pub fn of(index: u64, base: Offset, records: &[Record], released_ms: u64) -> Vec<Self> {
        let row = |((offset, number), record): (_, &Record)| {
            let lane = Lane::of(record)?;
            let due_ms = if lane.delayed { record.options.deliver_at_ms.max(released_ms.saturating_add(1)) } else { 0 };
            Some(Self { lane, candidate: Candidate::of(LanePosition { due_ms, offset }, record), index, number })
        };
        (base.get()..).map(Offset::new).zip(0..).zip(records).filter_map(row).collect()
    }

    /// Offset of the first message in the same batch.
    pub fn base_offset(&self) -> Offset {
        Offset::new(self.candidate.place.offset.get().saturating_sub(u64::from(self.number)))
    }
}

/// The state of a partition's priority lanes. Covers only the lanes that ever had a message.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lanes {
    /// Delayed messages that are due at this time or before may be delivered.
    released_ms: u64,
    /// The offset after the last message of each priority lane.
    ends: BTreeMap<Lane, Offset>,
}

impl Lanes {
    /// The time up to which delayed messages are released, by the leaders' clocks.
    pub fn released_ms(&self) -> u64 {
        self.released_ms
    }

    /// The exclusive end up to which each priority lane is readable. Omits [`Lane::LOG`].
    pub fn ends(&self) -> impl Iterator<Item = (Lane, LanePosition)> {
        let early_ms = if is_planted(Bug::EarlyDelivery) { 1_000 } else { 0 };
        let released = LanePosition { due_ms: self.released_ms.saturating_add(1 + early_ms), offset: Offset::ZERO };
        self.ends.iter().map(move |(lane, end)| (*lane, if lane.delayed { released } else { LanePosition::at(*end) }))
    }

    /// The offset after the last message of each priority lane.
    pub fn end_offsets(&self) -> &BTreeMap<Lane, Offset> {
        &self.ends
    }

    /// Whether a message at this position can have been delivered: its priority lane has messages up to that offset,
    /// and a delayed message has been released. Always true for [`Lane::LOG`], which has no index.
    pub(super) fn has_released(&self, Position { lane, place }: Position) -> bool {
        lane == Lane::LOG
            || (lane.delayed == (place.due_ms > 0)
                && self.ends.get(&lane).is_some_and(|end| place.offset < *end)
                && self.ends().any(|(other, end)| other == lane && place < end))
    }

    /// The priority lanes that hold delayed messages.
    pub fn delayed(&self) -> impl Iterator<Item = Lane> {
        self.ends.keys().copied().filter(|lane| lane.delayed)
    }

    /// Indexes the batch of log entry `index`, and returns its rows. Messages that are delivered in log order get none.
    pub(super) fn append(&mut self, index: u64, base: Offset, records: &[Record]) -> Vec<LaneRow> {
        let rows = LaneRow::of(index, base, records, self.released_ms);
        self.ends.extend(rows.iter().map(|row| (row.lane, row.candidate.place.offset.next())));
        rows
    }

    /// Releases the delayed messages that are due at `time_ms`.
    pub(super) fn release(&mut self, time_ms: u64) {
        self.released_ms = self.released_ms.max(time_ms);
    }

    /// For each priority lane, the position before which all messages have offsets below `log_start`. `released_ms` is
    /// the release time at that segment boundary: any message due by then was appended before the boundary.
    pub(super) fn trimmed(&self, log_start: Offset, released_ms: u64) -> Vec<(Lane, LanePosition)> {
        let due = LanePosition { due_ms: released_ms.saturating_add(1), offset: Offset::ZERO };
        self.ends.keys().map(|lane| (*lane, if lane.delayed { due } else { LanePosition::at(log_start) })).collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::record::DeliveryOptions;

    fn record(priority: u8, deliver_at_ms: u64) -> Record {
        let options = DeliveryOptions { priority, deliver_at_ms, expire_at_ms: 0 };
        Record { options, ..Record::default() }
    }

    fn places(rows: &[LaneRow]) -> Vec<String> {
        rows.iter()
            .map(|row| {
                format!("{}{} {}", row.lane.priority, if row.lane.delayed { "d" } else { "" }, row.candidate.place)
            })
            .collect()
    }

    #[test]
    fn a_delayed_message_appended_past_its_due_time_sorts_after_released_ones() {
        let mut lanes = Lanes::default();
        let rows = lanes.append(17, Offset::new(5), &[record(0, 0), record(9, 0), record(0, 10), record(3, 7)]);
        assert_eq!(places(&rows), ["9 6", "0d 7@10", "3d 8@7"]);
        assert!(rows.iter().all(|row| row.index == 17 && row.base_offset() == Offset::new(5)), "{rows:?}");
        lanes.release(10);
        lanes.release(4);
        assert_eq!(lanes.released_ms(), 10);
        let rows = lanes.append(18, Offset::new(9), &[record(0, 3), record(0, 11), record(0, 12)]);
        assert_eq!(places(&rows), ["0d 9@11", "0d 10@11", "0d 11@12"]);
        let ends: Vec<_> = lanes.ends().map(|(lane, end)| (lane.priority, lane.delayed, end.to_string())).collect();
        assert_eq!(ends, [(0, true, "0@11".into()), (3, true, "0@11".into()), (9, false, "7".into())]);
    }
}
