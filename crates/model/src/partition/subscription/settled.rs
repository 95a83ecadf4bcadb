//! The settled positions of a priority lane: those whose messages need no further delivery.

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::LanePosition;

/// A set of positions in a priority lane, stored as merged intervals. The dispatcher also settles the unused positions
/// between messages. So a lane that is settled in order is one interval, and each unsettled message adds at most one
/// more.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Settled {
    /// Maps each interval's start to its exclusive end. No two intervals touch.
    intervals: BTreeMap<LanePosition, LanePosition>,
}

impl Settled {
    /// The set without positions.
    pub const EMPTY: Self = Self { intervals: BTreeMap::new() };

    /// Adds an interval. Idempotent.
    pub fn insert(&mut self, places: Range<LanePosition>) {
        let Range { start, mut end } = places;
        if start >= end {
            return;
        }
        // Goes backwards through the intervals that overlap or touch the new one, and absorbs them.
        while let Some((&its_start, its_end)) = self.intervals.range_mut(..=end).next_back()
            && *its_end >= start
        {
            end = end.max(*its_end);
            if its_start <= start {
                *its_end = end;
                return;
            }
            self.intervals.remove(&its_start);
        }
        let replaced = self.intervals.insert(start, end);
        debug_assert!(replaced.is_none(), "an interval with the same start was not merged");
    }

    /// Removes one position.
    pub fn remove(&mut self, place: LanePosition) {
        let Some((&start, &end)) = self.intervals.range(..=place).next_back().filter(|(_, end)| **end > place) else {
            return;
        };
        self.intervals.remove(&start);
        self.insert(start..place);
        self.insert(place.next()..end);
    }

    /// Whether a position is settled.
    pub fn contains(&self, place: LanePosition) -> bool {
        self.first_unsettled(place) != place
    }

    /// The first unsettled position at or after `place`.
    pub fn first_unsettled(&self, place: LanePosition) -> LanePosition {
        match self.intervals.range(..=place).next_back() {
            Some((_, &end)) if end > place => end,
            _ => place,
        }
    }

    /// Whether the unsettled `place` touches an interval or is the priority lane's first position, so that settling it
    /// opens no new gap.
    pub fn borders(&self, place: LanePosition) -> bool {
        let before = self.intervals.range(..=place).next_back();
        place == LanePosition::FIRST
            || before.is_some_and(|(_, &end)| end == place)
            || self.intervals.contains_key(&place.next())
    }

    /// Whether a settled interval starts at or after `place`.
    pub fn reaches_beyond(&self, place: LanePosition) -> bool {
        self.intervals.range(place..).next().is_some()
    }

    /// The priority lane's lowest unsettled position.
    pub fn floor(&self) -> LanePosition {
        self.first_unsettled(LanePosition::FIRST)
    }

    /// The parts of an interval that aren't in the set, in order.
    pub fn gaps(&self, places: Range<LanePosition>) -> impl Iterator<Item = Range<LanePosition>> {
        let mut from = places.start;
        std::iter::from_fn(move || {
            from = self.first_unsettled(from);
            if from >= places.end {
                return None;
            }
            let end = self.intervals.range(from..).next().map_or(places.end, |(&next, _)| next.min(places.end));
            let gap = from..end;
            from = end;
            Some(gap)
        })
    }

    /// The intervals, in order.
    pub fn intervals(&self) -> impl DoubleEndedIterator<Item = Range<LanePosition>> {
        self.intervals.iter().map(|(&start, &end)| start..end)
    }

    /// Number of intervals, which determines the set's size.
    pub fn len(&self) -> usize {
        self.intervals.len()
    }

    /// Whether nothing is settled.
    pub fn is_empty(&self) -> bool {
        self.intervals.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::{prop_assert, prop_assert_eq, proptest};

    use super::*;
    use crate::ids::Offset;

    fn at(offset: u64) -> LanePosition {
        LanePosition::at(Offset::new(offset))
    }

    #[test]
    fn one_message_that_is_never_settled_costs_one_interval() {
        let mut settled = Settled::default();
        settled.insert(at(0)..at(7));
        for offset in 8..10_000_000 {
            settled.insert(at(offset)..at(offset + 1));
        }
        assert_eq!(settled.intervals().collect::<Vec<_>>(), [at(0)..at(7), at(8)..at(10_000_000)]);
        assert_eq!(settled.floor(), at(7));
        settled.insert(at(7)..at(8));
        assert_eq!(settled.intervals().collect::<Vec<_>>(), [at(0)..at(10_000_000)]);
    }

    #[test]
    fn settling_the_gap_merges_distant_positions_into_one_interval() {
        let due = |due_ms, offset| LanePosition { due_ms, offset: Offset::new(offset) };
        let mut settled = Settled::default();
        settled.insert(LanePosition::FIRST..due(500, 9).next());
        settled.insert(due(700, 2)..due(700, 2).next());
        assert_eq!(settled.len(), 2);
        settled.insert(due(500, 9).next()..due(700, 2));
        assert_eq!((settled.len(), settled.floor()), (1, due(700, 3)));
    }

    proptest! {
        #[test]
        fn settled_intervals_behave_like_a_plain_set(ranges in proptest::collection::vec((0_u64..60, 0_u64..8), 0..40)) {
            let mut settled = Settled::default();
            let mut plain = BTreeSet::new();
            for (start, length) in ranges {
                settled.insert(at(start)..at(start + length));
                plain.extend(start..start + length);
            }
            for offset in 0..70 {
                prop_assert_eq!(settled.contains(at(offset)), plain.contains(&offset));
                let expected = (offset..).find(|candidate| !plain.contains(candidate)).map(at);
                prop_assert_eq!(Some(settled.first_unsettled(at(offset))), expected);
            }
            let gaps: Vec<u64> = settled
                .gaps(at(10)..at(50))
                .flat_map(|gap| gap.start.offset.get()..gap.end.offset.get())
                .collect();
            prop_assert_eq!(gaps, (10..50).filter(|offset| !plain.contains(offset)).collect::<Vec<_>>());
            let runs: Vec<_> = settled.intervals().collect();
            prop_assert!(runs.iter().zip(runs.iter().skip(1)).all(|(left, right)| left.end < right.start));
        }
    }
}
