//! Priority lanes and positions within them, which define the order in which messages become deliverable.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::ids::Offset;
use crate::limits::PRIORITY_MAX;
use crate::record::Record;

/// A priority lane: a delivery queue within a partition. Each priority has one for immediate and one for delayed
/// messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Lane {
    /// 0 to 9. Ready messages of a higher priority are delivered first.
    pub priority: u8,
    /// Whether the lane's messages have a delivery time, by which they are ordered.
    pub delayed: bool,
}

impl Lane {
    /// The default lane: messages without a priority or a delivery time, in log order.
    pub const LOG: Lane = Lane { priority: 0, delayed: false };

    /// Encodes the lane as one byte, preserving the sort order.
    pub fn to_byte(self) -> u8 {
        self.priority << 1 | u8::from(self.delayed)
    }

    /// Decodes [`Lane::to_byte`]; `None` if the byte is invalid.
    pub fn from_byte(byte: u8) -> Option<Lane> {
        let lane = Lane { priority: byte >> 1, delayed: byte & 1 == 1 };
        (lane.priority <= PRIORITY_MAX).then_some(lane)
    }

    /// The priority lane of a record; `None` for [`Lane::LOG`].
    pub fn of(record: &Record) -> Option<Lane> {
        let options = &record.options;
        options.needs_lane().then_some(Lane { priority: options.priority, delayed: options.deliver_at_ms > 0 })
    }
}

/// A message's position within its priority lane. No message is ever inserted before a deliverable position: offsets
/// only grow, and a delayed message is always due after the last release.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LanePosition {
    /// When the message becomes deliverable; 0 if it isn't delayed.
    pub due_ms: u64,
    /// The message's offset.
    pub offset: Offset,
}

impl LanePosition {
    /// The lowest position of a priority lane.
    pub const FIRST: LanePosition = LanePosition { due_ms: 0, offset: Offset::ZERO };

    /// The highest position of a priority lane.
    pub const LAST: LanePosition = LanePosition { due_ms: u64::MAX, offset: Offset::new(u64::MAX) };

    /// The position in its priority lane of a message that isn't delayed.
    pub const fn at(offset: Offset) -> LanePosition {
        LanePosition { due_ms: 0, offset }
    }

    /// The next position, whether or not it holds a message.
    ///
    /// Saturates at the highest offset, which no message has: a committed entry may hold any offset that a client sent.
    #[must_use]
    pub fn next(self) -> LanePosition {
        LanePosition { offset: self.offset.checked_add(1).unwrap_or(self.offset), ..self }
    }
}

/// A priority lane and a position within it. Identifies a message of the partition for delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Position {
    /// The priority lane.
    pub lane: Lane,
    /// The position within the priority lane.
    pub place: LanePosition,
}

impl Position {
    /// The lowest position of all priority lanes.
    pub const FIRST: Position = Position { lane: Lane::LOG, place: LanePosition::FIRST };

    /// The highest position of all priority lanes.
    pub const LAST: Position = Position { lane: Lane { priority: u8::MAX, delayed: true }, place: LanePosition::LAST };

    /// The position of a message without a priority or a delivery time.
    pub const fn at(offset: Offset) -> Position {
        Position { lane: Lane::LOG, place: LanePosition::at(offset) }
    }

    /// The message's offset.
    pub const fn offset(&self) -> Offset {
        self.place.offset
    }

    /// Whether a message can have this position in a log that ends before `end`.
    pub fn is_possible(&self, end: Offset) -> bool {
        self.offset() < end && (self.lane.delayed || self.place.due_ms == 0)
    }
}

impl fmt::Display for LanePosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.due_ms {
            0 => write!(f, "{}", self.offset),
            due_ms => write!(f, "{}@{due_ms}", self.offset),
        }
    }
}
