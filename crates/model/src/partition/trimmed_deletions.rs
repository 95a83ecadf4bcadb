//! Remembers deletions after the log start has passed them. A mirror's or a backup's log may reach further back, and
//! must still learn of them (docs/design/copies.md). An unsent dead letter may also outlast its message, and must not
//! count as lost if that message was deleted.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{DeletionRejected, PartitionMachine};
use crate::ids::Offset;
use crate::limits::DELETED_RANGES_MAX;
use crate::sabotage::{Bug, is_planted};

/// The most ranges that a partition remembers. Beyond that, the oldest ranges are joined into one, and the offsets
/// between them count as deleted too. The limit is needed because each sync of a mirror carries all ranges.
const RANGES_MAX: usize = DELETED_RANGES_MAX;

/// The deleted offsets that the log no longer has, as ranges in order. No two ranges are adjacent.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TrimmedDeletions(Vec<Range<Offset>>);

impl TrimmedDeletions {
    fn extend(&mut self, ranges: impl Iterator<Item = Range<Offset>>) {
        self.0.extend(ranges.filter(|range| !range.is_empty()));
        self.0.sort_by_key(|range| range.start);
        self.0.dedup_by(|next, last| {
            let touches = next.start <= last.end;
            last.end = if touches { last.end.max(next.end) } else { last.end };
            touches
        });
        if let Some(excess) = self.0.len().checked_sub(RANGES_MAX) {
            self.0[excess].start = self.0[0].start;
            self.0.drain(..excess);
        }
    }

    /// Whether an offset is certain to have been deleted. At the limit on ranges, the first range may be a joined one,
    /// which also covers messages that retention has removed. That range then proves nothing.
    fn proves_deleted(&self, offset: Offset) -> bool {
        let exact = &self.0[usize::from(self.0.len() >= RANGES_MAX)..];
        let next = exact.partition_point(|range| range.end <= offset);
        exact.get(next).is_some_and(|range| range.contains(&offset))
    }
}

impl PartitionMachine {
    /// Whether the partition has deletions that a trim would forget.
    pub fn has_untracked_deletions(&self) -> bool {
        self.parts.trimmed_deletions.is_none() && (self.deleted.count() > 0 || !self.rewrites().freed.is_empty())
    }

    /// Whether a message before the log start is known to have been deleted before retention reached it.
    ///
    /// Kafka's `DeleteRecords` also leaves deleted ranges, but subscriptions count its messages as lost. So the answer
    /// is `false` for every offset that such a request has passed.
    pub fn was_deleted_before_trim(&self, offset: Offset) -> bool {
        (self.removed_before()..self.log_start()).contains(&offset)
            && self.parts.trimmed_deletions.as_ref().is_some_and(|trimmed| trimmed.proves_deleted(offset))
    }

    pub(super) fn delete(&mut self, ranges: Vec<Range<Offset>>) -> Result<u64, DeletionRejected> {
        self.deleted.delete(ranges, self.log_start()..self.next_offset)
    }

    pub(super) fn delete_tracked(&mut self, ranges: Vec<Range<Offset>>) -> Result<u64, DeletionRejected> {
        let deleted = self.delete(ranges)?;
        self.parts.trimmed_deletions.get_or_insert_default();
        Ok(deleted)
    }

    /// Adds the deletions that an import copies from its source. Those before the log start are remembered too, because
    /// a mirror or a backup of this partition may still have their messages.
    pub(super) fn import_deletions(&mut self, ranges: Vec<Range<Offset>>) {
        let log_start = self.log_start();
        if let Some(trimmed) = &mut self.parts.trimmed_deletions {
            trimmed.extend(ranges.iter().map(|range| range.start..range.end.min(log_start)));
        }
        self.deleted.import(ranges, log_start..self.next_offset);
    }

    /// Moves the deletions before the log start to the remembered ones.
    pub(super) fn trim_deletions(&mut self) {
        let log_start = self.log_start();
        if let Some(trimmed) = &mut self.parts.trimmed_deletions {
            let deleted = self.deleted.ranges().take_while(|range| range.start < log_start);
            let all = deleted.chain(self.parts.rewrites.freed.iter().cloned());
            trimmed.extend(all.map(|range| range.start..range.end.min(log_start)));
        }
        self.deleted.trim_to(log_start);
        self.parts.rewrites.freed.retain(|range| range.end > log_start);
    }

    /// The remembered deletions, in order.
    pub(super) fn trimmed_deletions(&self) -> impl Iterator<Item = Range<Offset>> {
        let trimmed = self.parts.trimmed_deletions.iter().filter(|_| !is_planted(Bug::TrimForgetsDeletions));
        trimmed.flat_map(|trimmed| trimmed.0.iter().cloned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(start: u64, end: u64) -> Range<Offset> {
        Offset::new(start)..Offset::new(end)
    }

    #[test]
    fn the_oldest_deleted_ranges_are_joined_beyond_the_limit_on_ranges() {
        let mut trimmed = TrimmedDeletions::default();
        trimmed.extend((1..=RANGES_MAX as u64).map(|number| range(10 * number, 10 * number + 1)));
        trimmed.extend([range(11, 12), range(20, 21), range(7, 7)].into_iter());
        assert_eq!((trimmed.0.len(), &trimmed.0[..2]), (RANGES_MAX, &[range(10, 12), range(20, 21)][..]));
        trimmed.extend([range(200_000, 200_001), range(200_010, 200_011)].into_iter());
        assert_eq!((trimmed.0.len(), &trimmed.0[..2]), (RANGES_MAX, &[range(10, 31), range(40, 41)][..]));
    }

    #[test]
    fn a_joined_range_does_not_prove_that_its_offsets_were_deleted() {
        let proven = |trimmed: &TrimmedDeletions| {
            Vec::from_iter((0..40).filter(|offset| trimmed.proves_deleted(Offset::new(*offset))))
        };
        let mut trimmed = TrimmedDeletions::default();
        assert!(proven(&trimmed).is_empty());

        trimmed.extend((1..RANGES_MAX as u64).map(|number| range(10 * number, 10 * number + 1)));
        assert_eq!(proven(&trimmed), [10, 20, 30]);

        trimmed.extend([range(200_000, 200_001), range(200_010, 200_011)].into_iter());
        assert_eq!(proven(&trimmed), [30]);
    }
}
