//! Individually deleted messages.
//!
//! A deleted message stays on disk until retention removes its log segment, or a [rewrite](super::rewrite) leaves it
//! out. Its offset is recorded here, and readers skip it.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::subscription::{LanePosition, Settled};
use crate::ids::Offset;
use crate::invariant::{Violation, require};
use crate::limits::DELETED_RANGES_MAX;
use crate::reason::Reason;

/// The deleted offsets of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Deleted {
    /// The deleted offsets. After a trim, a non-empty set also covers everything before the log start.
    places: Settled,
    /// Number of deleted messages that retention hasn't removed yet.
    count: u64,
    log_start: Offset,
    /// Incremented by every deletion that changes the set.
    deletions: u64,
}

/// Why a deletion was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum DeletionRejected {
    /// The deleted messages of the partition would form too many separate ranges.
    #[error(
        "the partition's deleted messages form {DELETED_RANGES_MAX} separate ranges, which is the limit: try again \
         once a rewrite has freed them; `quorate topic get` shows its progress"
    )]
    TooScattered,
}

impl DeletionRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        Reason::TooManyDeleted
    }

    /// Machine-readable error details.
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        vec![("field", "message_ids".to_owned()), ("limit", DELETED_RANGES_MAX.to_string())]
    }
}

impl Deleted {
    /// Deletes the offsets in `ranges` that lie within `log`. Returns the number of newly deleted messages.
    pub(super) fn delete(
        &mut self,
        ranges: impl IntoIterator<Item = Range<Offset>>,
        log: Range<Offset>,
    ) -> Result<u64, DeletionRejected> {
        let mut places = self.places.clone();
        let deleted = insert(&mut places, ranges, &log);
        if places.len() > DELETED_RANGES_MAX && places.len() > self.places.len() {
            return Err(DeletionRejected::TooScattered);
        }
        self.places = places;
        self.count += deleted;
        self.deletions += u64::from(deleted > 0);
        Ok(deleted)
    }

    /// Adds deletions that an import copies from its source. The limit on ranges doesn't apply, because this log may
    /// reach further back than the source's, and so have more ranges.
    pub(super) fn import(&mut self, ranges: Vec<Range<Offset>>, log: Range<Offset>) {
        let deleted = insert(&mut self.places, ranges, &log);
        self.count += deleted;
        self.deletions += u64::from(deleted > 0);
    }

    /// The deleted offsets that retention hasn't removed.
    pub fn ranges(&self) -> impl Iterator<Item = Range<Offset>> {
        let kept = self.places.intervals().map(|places| places.start.offset.max(self.log_start)..places.end.offset);
        kept.filter(|range| !range.is_empty())
    }

    /// Number of separate ranges.
    pub(super) fn range_count(&self) -> usize {
        self.places.len()
    }

    /// Forgets the deleted ranges in `freed`, because a rewrite has removed their records. The offsets before
    /// `first_offset` stay deleted.
    pub(super) fn forget(&mut self, freed: &[Range<Offset>], first_offset: Offset) {
        let mut gone = Settled::default();
        freed.iter().for_each(|range| gone.insert(places_of(&(range.start.max(first_offset)..range.end))));
        let kept: Vec<_> = self.ranges().flat_map(|range| gone.gaps(places_of(&range))).collect();
        self.count = kept.iter().map(count).sum();
        self.places = Settled::default();
        kept.into_iter().for_each(|places| self.places.insert(places));
    }

    /// Drops the state of messages before `log_start`, which retention has removed.
    pub(super) fn trim_to(&mut self, log_start: Offset) {
        let removed = places_of(&(self.log_start..log_start.max(self.log_start)));
        let kept: u64 = self.places.gaps(removed.clone()).map(|gap| count(&gap)).sum();
        self.count -= count(&removed) - kept;
        self.log_start = self.log_start.max(log_start);
        if self.count > 0 {
            self.places.insert(LanePosition::FIRST..LanePosition::at(log_start));
        } else {
            self.places = Settled::default();
        }
        debug_assert_eq!(self.ranges().map(|range| count(&places_of(&range))).sum::<u64>(), self.count);
    }

    /// A counter that grows with every deletion. Readers that cache messages recheck them when it changes.
    pub fn deletions(&self) -> u64 {
        self.deletions
    }

    /// How many messages were deleted and not removed by retention.
    pub fn count(&self) -> u64 {
        self.count
    }

    /// Whether a message was deleted.
    pub fn contains(&self, offset: Offset) -> bool {
        self.places.contains(LanePosition::at(offset))
    }

    /// The first undeleted offset at or after `offset`.
    pub fn first_kept(&self, offset: Offset) -> Offset {
        self.places.first_unsettled(LanePosition::at(offset)).offset
    }

    /// The undeleted parts of `range`, in order.
    pub fn kept(&self, range: Range<Offset>) -> impl Iterator<Item = Range<Offset>> {
        self.places.gaps(places_of(&range)).map(|gap| offsets_of(&gap))
    }

    /// Checks the invariants, for a log that ends before `end`.
    pub(super) fn check_invariants(&self, end: Offset) -> Result<(), Violation> {
        require("no future message is deleted", self.ranges().all(|range| range.end <= end))?;

        let listed: u64 = self.ranges().map(|range| count(&places_of(&range))).sum();
        require("every deleted message is counted once", listed == self.count)
    }
}

/// Adds the offsets of `ranges` that lie within `log` to `places`. Returns how many were new.
fn insert(places: &mut Settled, ranges: impl IntoIterator<Item = Range<Offset>>, log: &Range<Offset>) -> u64 {
    let mut deleted = 0;
    for range in ranges {
        let range = range.start.max(log.start)..range.end.min(log.end);
        deleted += places.gaps(places_of(&range)).map(|gap| count(&gap)).sum::<u64>();
        places.insert(places_of(&range));
    }
    deleted
}

fn places_of(range: &Range<Offset>) -> Range<LanePosition> {
    LanePosition::at(range.start)..LanePosition::at(range.end)
}

fn offsets_of(range: &Range<LanePosition>) -> Range<Offset> {
    range.start.offset..range.end.offset
}

fn count(range: &Range<LanePosition>) -> u64 {
    range.end.offset.checked_since(range.start.offset).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: u64, end: u64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    #[test]
    fn deletion_counts_each_offset_in_the_log_once() {
        let mut deleted = Deleted::default();
        assert_eq!(deleted.delete([range(0, 3), range(5, 6), range(9, 20)], range(1, 10)), Ok(4));
        assert_eq!(deleted.delete([range(2, 6)], range(1, 10)), Ok(2), "3 and 4 were left");
        assert_eq!(deleted.deletions(), 2);
        assert_eq!(deleted.delete([range(5, 6), range(20, 30), range(6, 6)], range(1, 10)), Ok(0));
        assert_eq!((deleted.deletions(), deleted.count()), (2, 6), "nothing has changed");
        assert_eq!(deleted.kept(range(1, 12)).collect::<Vec<_>>(), [range(6, 9), range(10, 12)]);
        assert_eq!(deleted.kept(range(2, 4)).next(), None);
        assert_eq!([2, 6, 9].map(|offset| deleted.first_kept(Offset::new(offset)).get()), [6, 6, 10]);
        assert_eq!(deleted.kept(range(7, 8)).collect::<Vec<_>>(), [range(7, 8)]);
        assert!(deleted.contains(Offset::new(5)) && !deleted.contains(Offset::new(6)));
    }

    #[test]
    fn trimming_frees_capacity_for_deleted_ranges() {
        let log = range(0, u64::MAX);
        let mut deleted = Deleted::default();
        let scattered = (0..DELETED_RANGES_MAX as u64).map(|position| range(10 * position, 10 * position + 1));
        assert_eq!(deleted.delete(scattered, log.clone()), Ok(DELETED_RANGES_MAX as u64), "at the bound");
        let before = deleted.clone();
        assert_eq!(deleted.delete([range(5, 6)], log.clone()), Err(DeletionRejected::TooScattered));
        assert_eq!(deleted, before);
        assert_eq!(deleted.delete([range(1, 2)], log.clone()), Ok(1), "next to another");
        deleted.trim_to(Offset::new(15));
        assert_eq!(deleted.count(), DELETED_RANGES_MAX as u64 - 2, "0, 1 and 10 are gone");
        assert_eq!(deleted.delete([range(25, 26)], log), Ok(1));
        deleted.trim_to(Offset::new(10 * DELETED_RANGES_MAX as u64));
        assert_eq!((deleted.count(), deleted.places.len()), (0, 0));
    }
}
