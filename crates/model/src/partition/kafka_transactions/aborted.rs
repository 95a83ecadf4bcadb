//! The offsets of aborted transactions. Each replica builds this index while it applies the log, and stores it as rows.
//! It is no part of the checkpoint, so it needs no limit, and no command depends on it.

use std::ops::Range;

use crate::ids::Offset;
use crate::partition::subscription::{LanePosition, Settled};

/// Consecutive offsets of an aborted transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AbortedRange {
    /// The offsets.
    pub offsets: Range<Offset>,
    /// Whether the log was imported, and has only [placeholders](super::placeholder) at these offsets.
    pub is_placeholder: bool,
}

/// The aborted offsets of a partition.
///
/// When retention removes aborted offsets, all offsets before the log start count as aborted from then on. A reader may
/// still hold such batches, and must not take them for committed.
#[derive(Clone, Debug, Default)]
pub struct Aborted {
    all: Settled,
    placeholders: Settled,
    log_start: Offset,
    count: u64,
}

impl Aborted {
    /// Whether no offset was ever aborted.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Number of aborted offsets from the log start on.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Adds a range. Idempotent. Returns `false` if it lies before the log start.
    pub fn insert(&mut self, range: &AbortedRange) -> bool {
        let offsets = range.offsets.start.max(self.log_start)..range.offsets.end;
        self.count += self.kept(offsets.clone(), false).map(|new| length(&new)).sum::<u64>();
        self.all.insert(places(&offsets));
        if range.is_placeholder {
            self.placeholders.insert(places(&offsets));
        }
        !offsets.is_empty()
    }

    /// Moves the log start forward. Returns whether that removes any aborted offsets.
    pub fn trim_to(&mut self, log_start: Offset) -> bool {
        let removed = self.log_start..log_start.max(self.log_start);
        let aborted = length(&removed) - self.kept(removed.clone(), false).map(|kept| length(&kept)).sum::<u64>();
        self.log_start = removed.end;
        self.count -= aborted;
        if aborted > 0 {
            for set in [&mut self.all, &mut self.placeholders].into_iter().filter(|set| !set.is_empty()) {
                set.insert(LanePosition::FIRST..LanePosition::at(removed.end));
            }
        }
        aborted > 0
    }

    /// Forgets the offsets before `end`, because a rewrite has removed their records. Returns whether there were any.
    pub fn forget_before(&mut self, end: Offset) -> bool {
        let before = self.count;
        for set in [&mut self.all, &mut self.placeholders] {
            for mut places in std::mem::take(set).intervals() {
                let hidden = places.start..places.end.min(LanePosition::at(self.log_start));
                places.start = places.start.max(LanePosition::at(end));
                set.insert(hidden);
                set.insert(places);
            }
        }
        let ranges = self.all.intervals().map(|places| places.start.offset.max(self.log_start)..places.end.offset);
        self.count = ranges.map(|range| length(&range)).sum();
        self.count < before
    }

    /// The first readable offset at or after `offset`. With `uncommitted`, only placeholders are unreadable.
    pub fn first_kept(&self, offset: Offset, uncommitted: bool) -> Offset {
        self.hidden(uncommitted).first_unsettled(LanePosition::at(offset)).offset
    }

    /// The readable parts of `range`, in order.
    pub fn kept(&self, range: Range<Offset>, uncommitted: bool) -> impl Iterator<Item = Range<Offset>> {
        self.hidden(uncommitted).gaps(places(&range)).map(|gap| gap.start.offset..gap.end.offset)
    }

    fn hidden(&self, uncommitted: bool) -> &Settled {
        if uncommitted { &self.placeholders } else { &self.all }
    }
}

fn places(offsets: &Range<Offset>) -> Range<LanePosition> {
    LanePosition::at(offsets.start)..LanePosition::at(offsets.end)
}

fn length(offsets: &Range<Offset>) -> u64 {
    offsets.end.checked_since(offsets.start).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: u64, end: u64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    #[test]
    fn aborted_offsets_stay_hidden_after_retention_has_removed_them() {
        let mut aborted = Aborted::default();
        assert!(!aborted.trim_to(Offset::new(1)) && aborted.is_empty());
        for (start, end, is_placeholder) in [(2, 4, false), (6, 9, true), (2, 4, false)] {
            assert!(aborted.insert(&AbortedRange { offsets: range(start, end), is_placeholder }));
        }
        assert_eq!(aborted.count(), 5);
        assert_eq!(aborted.kept(range(1, 10), false).collect::<Vec<_>>(), [range(1, 2), range(4, 6), range(9, 10)]);
        assert_eq!(aborted.kept(range(1, 10), true).collect::<Vec<_>>(), [range(1, 6), range(9, 10)]);

        assert!(aborted.trim_to(Offset::new(7)));
        assert_eq!(aborted.count(), 2);
        assert!(aborted.trim_to(Offset::new(9)) && !aborted.trim_to(Offset::new(20)));
        assert_eq!((aborted.count(), aborted.first_kept(Offset::new(2), false)), (0, Offset::new(9)));
        assert!(!aborted.insert(&AbortedRange { offsets: range(10, 20), is_placeholder: false }));
    }
}
