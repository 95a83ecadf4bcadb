//! The ready queue. Higher priorities come first, then delayed before immediate messages, then lane order.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{KeyHash, Lane, LanePosition, MessageMeta, Position};
use crate::invariant::{Violation, require};

/// Sorts positions in the order of their delivery.
pub(super) type Rank = (Reverse<Lane>, LanePosition);

/// A message that is ready for delivery.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ready {
    pub(super) meta: MessageMeta,
    pub(super) key: Option<KeyHash>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct ReadyQueue {
    messages: BTreeMap<Rank, Ready>,
    by_lane: BTreeMap<Lane, usize>,
    bytes: u64,
}

impl ReadyQueue {
    pub(super) fn len(&self) -> usize {
        self.messages.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.messages.is_empty()
    }

    /// Number of ready messages in this priority lane.
    pub(super) fn len_of(&self, lane: Lane) -> usize {
        self.by_lane.get(&lane).copied().unwrap_or(0)
    }

    /// The size of all ready messages' data.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn contains(&self, position: Position) -> bool {
        self.messages.contains_key(&rank(position))
    }

    pub(super) fn positions(&self) -> impl Iterator<Item = Position> {
        self.messages.keys().copied().map(position)
    }

    /// The ready messages in order, each with its key.
    pub(super) fn keys(&self) -> impl Iterator<Item = (Position, Option<KeyHash>)> {
        self.messages.iter().map(|(rank, ready)| (position(*rank), ready.key))
    }

    /// The position of the first ready message.
    pub(super) fn first(&self) -> Option<Position> {
        self.messages.keys().next().copied().map(position)
    }

    /// The priority lane of the last ready message.
    pub(super) fn lowest_lane(&self) -> Option<Lane> {
        self.messages.keys().next_back().map(|rank| position(*rank).lane)
    }

    pub(super) fn insert(&mut self, position: Position, ready: Ready) {
        self.bytes += u64::from(ready.meta.bytes);
        match self.messages.insert(rank(position), ready) {
            Some(replaced) => self.bytes -= u64::from(replaced.meta.bytes),
            None => *self.by_lane.entry(position.lane).or_default() += 1,
        }
    }

    pub(super) fn remove(&mut self, position: Position) -> Option<Ready> {
        let removed = self.messages.remove(&rank(position))?;
        self.bytes -= u64::from(removed.meta.bytes);
        if let Some(left) = self.by_lane.get_mut(&position.lane) {
            *left -= 1;
        }
        debug_assert_eq!(self.by_lane.values().sum::<usize>(), self.messages.len(), "every message counts in its lane");
        Some(removed)
    }

    /// Removes and returns the first message that `wanted` accepts.
    pub(super) fn take_first(&mut self, mut wanted: impl FnMut(Position, &Ready) -> bool) -> Option<(Position, Ready)> {
        let mut messages = self.messages.iter().map(|(rank, ready)| (position(*rank), ready));
        let first = messages.find(|(position, ready)| wanted(*position, ready)).map(|(position, _)| position)?;
        self.remove(first).map(|ready| (first, ready))
    }

    /// Removes and returns the last message that `wanted` accepts. `wanted` is called for every message, in the queue's
    /// order, so it may keep state.
    pub(super) fn take_last(&mut self, mut wanted: impl FnMut(Position, &Ready) -> bool) -> Option<(Position, Ready)> {
        let messages = self.messages.iter().map(|(rank, ready)| (position(*rank), ready));
        let last =
            messages.fold(None, |last, (position, ready)| wanted(position, ready).then_some(position).or(last))?;
        self.remove(last).map(|ready| (last, ready))
    }

    pub(super) fn check_invariants(&self) -> Result<(), Violation> {
        let is_counted =
            |(lane, count): (&Lane, &usize)| self.positions().filter(|it| it.lane == *lane).count() == *count;
        require("each priority lane counts its ready messages", self.by_lane.iter().all(is_counted))
    }
}

pub(super) fn rank(position: Position) -> Rank {
    (Reverse(position.lane), position.place)
}

pub(super) fn position(rank: Rank) -> Position {
    let (Reverse(lane), place) = rank;
    Position { lane, place }
}
