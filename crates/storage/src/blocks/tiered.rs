//! The part of a [`BlockIndex`](super::BlockIndex) for the offsets in the tier.
//!
//! An offset counts as present until the replica learns that it has no record. Every read of the tier first loads the
//! manifest, which lists the absent offsets. An absent offset never gets a record again, so the set of absent offsets
//! only grows.

use std::ops::Range;
use std::sync::Arc;

use quorate_model::Offset;
use quorate_model::partition::tier::Tier;
use quorate_model::partition::tier::manifest::{Manifest, ObjectName};

#[derive(Clone, Default)]
pub(crate) struct Tiered {
    pub(crate) state: Tier,
    /// The manifest that was loaded last.
    pub(crate) manifest: Option<(ObjectName, Arc<Manifest>)>,
    /// The ranges of offsets without records, in ascending order and not touching. Each has the total number of absent
    /// offsets up to its end.
    absent: Vec<(Range<Offset>, u64)>,
    log_start: Offset,
}

impl Tiered {
    pub(super) fn set_state(&mut self, state: &Tier, log_start: Offset) {
        self.state = state.clone();
        self.log_start = log_start;
        self.manifest.take_if(|_| state.manifest.is_none());
    }

    /// Adds ranges of absent offsets, and drops the ranges that end before the log start.
    pub(super) fn add_absent(&mut self, ranges: impl IntoIterator<Item = Range<Offset>>) {
        let mut all: Vec<_> =
            std::mem::take(&mut self.absent).into_iter().map(|(range, _)| range).chain(ranges).collect();
        all.retain(|range| range.end > range.start.max(self.log_start));
        all.sort_by_key(|range| range.start);
        for mut range in all {
            if let Some((last, _)) = self.absent.pop_if(|(last, _)| last.end >= range.start) {
                range = last.start..last.end.max(range.end);
            }
            let total = self.absent_total() + (range.end.get() - range.start.get());
            self.absent.push((range, total));
        }
    }

    pub(super) fn absent_total(&self) -> u64 {
        self.absent.last().map_or(0, |(_, total)| *total)
    }

    fn absent_from(&self, offset: Offset) -> &[(Range<Offset>, u64)] {
        &self.absent[self.absent.partition_point(|(range, _)| range.end <= offset)..]
    }

    /// The absent parts of `range` that are in the tier.
    pub(super) fn absent_in(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        let end = range.end.min(self.state.local_start);
        let parts = self.absent_from(range.start).iter().map(move |(it, _)| it.start.max(range.start)..it.end.min(end));
        parts.take_while(|part| !part.is_empty())
    }

    /// Counts the offsets of [`Tiered::absent_in`].
    pub(super) fn count_absent(&self, range: &Range<Offset>) -> u64 {
        let before = |offset: Offset| match self.absent_from(offset).first() {
            Some((range, total)) => total - (range.end.get() - offset.max(range.start).get()),
            None => self.absent_total(),
        };
        before(range.end.min(self.state.local_start)).saturating_sub(before(range.start))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn absent_ranges_in_the_tier_are_listed_and_counted_like_a_plain_set_of_offsets() {
        let mut rng = fastrand::Rng::with_seed(75);
        for _ in 0..200 {
            let mut tiered = Tiered::default();
            let mut set = BTreeSet::new();
            tiered.state.local_start = Offset::new(80);
            for _ in 0..20 {
                let [added, asked] =
                    [8, 60].map(|most| (rng.u64(..100), rng.u64(..most))).map(|(at, count)| at..at + count);
                let offsets = |range: &Range<u64>| Offset::new(range.start)..Offset::new(range.end);
                tiered.add_absent([offsets(&added)]);
                set.extend(added.filter(|offset| *offset < 80));
                let found = tiered.absent_in(offsets(&asked)).flat_map(|it| it.start.get()..it.end.get());
                assert!(found.eq(set.range(asked.clone()).copied()));
                assert_eq!(tiered.count_absent(&offsets(&asked)), set.range(asked).count() as u64);
            }
        }
    }
}
