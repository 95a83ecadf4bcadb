//! Finds out which offsets belong to messages with a priority or a delay (docs/design/retention.md).
//!
//! A subscription settles such a message in the message's own *lane*. The lane of ordinary messages holds the same
//! offset as unsettled until it is stored that the subscription has read past it. That can take arbitrarily long, for
//! example if the subscription is paused. Without this search, a finished job would count as needed in the meantime.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use quorate_model::Offset;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{Lane, LanePosition};

use super::LedPartition;
use super::needed::Holder;
use super::queue_plan::END;
use crate::platform::error::ApiError;
use crate::platform::limits::DEPTH_ROWS_AT_ONCE;

/// The most index rows that one call of the search reads. The next call continues.
const ROWS_AT_ONCE: usize = 100_000;

/// The offsets of the messages that have a priority or a delay, and that are due. No message is ever inserted before a
/// due one, so the search continues in each lane where it has stopped.
#[derive(Clone, Default)]
pub(super) struct LaneOffsets {
    /// Earlier offsets are left out, because no holder needs them in the lane of ordinary messages.
    start: Offset,
    offsets: OffsetSet,
    /// For each lane, the position at which the search continues.
    next: BTreeMap<Lane, LanePosition>,
}

impl LaneOffsets {
    /// Forgets the offsets before `start`. If forgotten offsets matter again, as after a seek, the search restarts.
    fn start_at(&mut self, start: Offset) {
        if start < self.start {
            *self = Self::default();
        }
        self.start = start;
        self.offsets.remove_before(start);
    }

    /// The positions of a lane before `end` that remain to be read, if there are any.
    fn unread(&self, lane: Lane, end: LanePosition) -> Option<Range<LanePosition>> {
        let next = self.next.get(&lane).copied().unwrap_or(LanePosition::FIRST).max(LanePosition::at(self.start));
        (next < end).then_some(next..end)
    }

    /// Adds the result of a read of at most [`DEPTH_ROWS_AT_ONCE`] positions before `end`.
    fn add(&mut self, lane: Lane, places: &[LanePosition], end: LanePosition) {
        for place in places {
            if place.offset >= self.start {
                self.offsets.insert(place.offset);
            }
        }
        self.next.insert(lane, places.get(DEPTH_ROWS_AT_ONCE - 1).map_or(end, |last| last.next()));
    }
}

impl LedPartition<'_> {
    /// Continues the search, and gives its result to the holders. Returns the offset up to which the result is
    /// complete. A message that the result lacks may count as needed although it is settled, but never the reverse.
    pub(super) async fn find_lane_offsets(
        &self,
        search: &mut LaneOffsets,
        holders: &mut [Holder],
        log_start: Offset,
    ) -> Result<Offset, ApiError> {
        // An importer may replace the log of a copy, and an offset could then belong to another message.
        if self.look(|machine| machine.lanes().end_offsets().is_empty()) || self.is_copy() {
            *search = LaneOffsets::default();
            return Ok(END);
        }

        let first_needed = holders.iter().map(|holder| self.first_needed_in_log(holder, log_start)).min();
        let Some(start) = first_needed else { return Ok(END) };
        search.start_at(start);
        let is_complete = self.read_lane_offsets(search).await?;
        search.offsets.compress();

        let offsets = Arc::new(search.offsets.clone());
        for holder in holders {
            holder.in_lanes = Arc::clone(&offsets);
        }
        Ok(if is_complete { END } else { start })
    }

    /// Reads the index rows of the messages that are due. Returns whether it has read all of them.
    async fn read_lane_offsets(&self, search: &mut LaneOffsets) -> Result<bool, ApiError> {
        let start = search.start;
        let ends: Vec<(Lane, LanePosition)> = self.look(|machine| {
            let lanes = machine.lanes();
            lanes.ends().filter(|(lane, _)| lanes.end_offsets().get(lane).is_some_and(|end| *end > start)).collect()
        });

        let mut row_count = 0;
        for (lane, end) in ends {
            while let Some(unread) = search.unread(lane, end) {
                if row_count >= ROWS_AT_ONCE {
                    return Ok(false);
                }
                let rows = self.group.places(lane, unread, DEPTH_ROWS_AT_ONCE).await;
                let rows = rows.map_err(|error| ApiError::from_read(error, &self.label()))?;
                let places: Vec<LanePosition> = rows.into_iter().map(|(place, _)| place).collect();
                row_count += places.len();
                search.add(lane, &places, end);
            }
        }
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const URGENT: Lane = Lane { priority: 7, delayed: false };
    const DELAYED: Lane = Lane { priority: 0, delayed: true };

    fn at(offset: u64) -> LanePosition {
        LanePosition::at(Offset::new(offset))
    }

    fn due(due_ms: u64, offset: u64) -> LanePosition {
        LanePosition { due_ms, offset: Offset::new(offset) }
    }

    #[test]
    fn search_continues_after_a_full_read_and_ends_after_a_shorter_one() {
        let full = DEPTH_ROWS_AT_ONCE as u64;
        let end = at(full + 5);
        let mut search = LaneOffsets::default();

        search.add(URGENT, &Vec::from_iter((0..full).map(at)), end);
        assert_eq!(search.unread(URGENT, end), Some(at(full)..end));

        search.add(URGENT, &[at(full + 4)], end);
        assert_eq!(search.unread(URGENT, end), None);
        assert_eq!(search.offsets.len(), full + 1);
    }

    #[test]
    fn search_restarts_only_when_its_start_moves_back() {
        let end = due(30, 0);
        let mut search = LaneOffsets::default();
        search.start_at(Offset::new(4));
        search.add(DELAYED, &[due(10, 9), due(20, 2), due(20, 5)], end);
        assert_eq!(search.offsets.first(), Some(Offset::new(5)));

        search.start_at(Offset::new(6));
        assert_eq!(search.offsets.first(), Some(Offset::new(9)));
        assert_eq!(search.unread(DELAYED, end), None);

        search.start_at(Offset::new(2));
        assert!(search.unread(DELAYED, end).is_some_and(|unread| unread.contains(&due(10, 9))));
    }
}
