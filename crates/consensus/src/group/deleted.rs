//! Looks up the offsets that readers skip: deleted messages, records of aborted Kafka transactions, and those that a
//! rewrite has removed. Takes no lock if the partition never had any.
//!
//! A rewrite first switches to its new index of blocks, and then forgets the deleted and aborted ranges. A lookup
//! therefore asks that index last: in the other order, it could miss a removed offset in both.

use std::ops::Range;

use quorate_model::partition::OffsetSet;
use quorate_model::{Offset, Retention};

use super::{Progress, RaftGroup};

impl RaftGroup {
    /// Whether a message was deleted or aborted.
    #[must_use]
    pub fn is_deleted(&self, offset: Offset) -> bool {
        self.first_kept(offset) != offset
    }

    /// Whether a record belongs to an aborted transaction. May also be true for any offset before the log start.
    #[must_use]
    pub fn is_aborted(&self, offset: Offset) -> bool {
        self.published().aborted.get().is_some_and(|aborted| aborted.first_kept(offset, false) != offset)
    }

    /// The first offset from `offset` on that was neither deleted nor aborted.
    #[must_use]
    pub fn first_kept(&self, offset: Offset) -> Offset {
        self.first_readable(offset, false)
    }

    /// Like [`RaftGroup::first_kept`], for a reader that gets aborted records too.
    #[must_use]
    pub fn first_kept_uncommitted(&self, offset: Offset) -> Offset {
        self.first_readable(offset, true)
    }

    /// If `offset` is in a range without records, because a restore has skipped it or a rewrite has removed them,
    /// returns the end of that range. Otherwise returns `offset`.
    #[must_use]
    pub fn after_gap(&self, offset: Offset) -> Offset {
        let gap = if self.has_deleted() { self.look(|machine| machine.next_gap(offset)).flatten() } else { None };
        self.first_present(gap.filter(|gap| gap.contains(&offset)).map_or(offset, |gap| gap.end))
    }

    /// The first offset from `offset` on whose record no rewrite has removed. May be called within [`RaftGroup::look`].
    #[must_use]
    pub fn first_present(&self, offset: Offset) -> Offset {
        self.published().blocks.get().map_or(offset, |blocks| blocks.first_present(offset))
    }

    /// Counts the offsets of `range` whose records no rewrite has removed. May be called within [`RaftGroup::look`].
    #[must_use]
    pub fn count_present(&self, range: &Range<Offset>) -> u64 {
        let absent = self.published().blocks.get().map_or(0, |blocks| blocks.count_absent(range.clone()));
        range.end.checked_since(range.start).unwrap_or_default() - absent
    }

    /// Whether the partition has had an index of blocks since the replica was opened. Only a partition that was
    /// rewritten or uses the tier has one.
    #[must_use]
    pub fn has_blocks(&self) -> bool {
        self.published().blocks.get().is_some()
    }

    /// The log index of the last finished rewrite, whose copied records readers get. It is 0 if there was no rewrite.
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.published().blocks.generation()
    }

    /// The offset from which `log` has `count` readable messages, or its start if it has fewer.
    #[must_use]
    pub fn start_of_last(&self, log: Range<Offset>, mut count: u64) -> Offset {
        if count == 0 {
            return log.end;
        }
        for kept in self.readable(self.undeleted(log.clone()), false).into_iter().rev() {
            let messages = self.count_present(&kept);
            if messages < count {
                count -= messages;
                continue;
            }
            return self.start_of_last_present(&kept, count);
        }
        log.start
    }

    /// The last offset from which `range` has `count` records that no rewrite has removed, or else its start.
    fn start_of_last_present(&self, range: &Range<Offset>, count: u64) -> Offset {
        let mut enough = range.start.get();
        let mut too_few = range.end.get().max(range.start.get());
        while too_few - enough > 1 {
            let middle = enough.midpoint(too_few);
            if self.count_present(&(Offset::new(middle)..range.end)) >= count {
                enough = middle;
            } else {
                too_few = middle;
            }
        }
        Offset::new(enough)
    }

    /// Converts retention's limit on messages into a limit on offsets. The limit grows by the number of offsets among
    /// the newest messages whose records a rewrite has removed.
    #[must_use]
    pub fn in_offsets(&self, retention: &Retention) -> Retention {
        let Some(limit) = retention.messages.filter(|_| self.has_blocks()) else { return *retention };
        let Progress { log_start, end, .. } = *self.inner.published.progress.borrow();
        let last = self.start_of_last_present(&(log_start..end), limit)..end;
        let absent = end.checked_since(last.start).unwrap_or(0).saturating_sub(self.count_present(&last));
        Retention { messages: Some(limit.saturating_add(absent)), ..*retention }
    }

    /// The parts of `range` that were neither deleted nor aborted, in order.
    #[must_use]
    pub fn kept(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        self.present(self.readable(self.undeleted(range), false))
    }

    /// [`RaftGroup::kept`] as a set.
    #[must_use]
    pub fn kept_set(&self, range: Range<Offset>) -> OffsetSet {
        let mut set = OffsetSet::from_iter(self.kept(range));
        set.compress();
        set
    }

    /// Like [`RaftGroup::kept`], for a reader that gets aborted records too.
    #[must_use]
    pub fn kept_uncommitted(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        self.present(self.readable(self.undeleted(range), true))
    }

    /// The parts of `ranges` that weren't aborted. May be called within [`RaftGroup::look`].
    #[must_use]
    pub fn without_aborted(&self, ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
        self.readable(ranges, false)
    }

    /// Number of aborted records in the log.
    #[must_use]
    pub fn aborted_count(&self) -> u64 {
        self.published().aborted.get().map_or(0, |aborted| aborted.count())
    }

    fn readable(&self, ranges: Vec<Range<Offset>>, uncommitted: bool) -> Vec<Range<Offset>> {
        let Some(aborted) = self.published().aborted.get() else { return ranges };
        ranges.into_iter().flat_map(|range| aborted.kept(range, uncommitted)).collect()
    }

    fn present(&self, ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
        let Some(blocks) = self.published().blocks.get() else { return ranges };
        ranges.into_iter().flat_map(|range| blocks.present(range)).collect()
    }

    fn first_readable(&self, mut offset: Offset, uncommitted: bool) -> Offset {
        loop {
            if self.has_deleted() {
                offset = self.look(|machine| machine.deleted().first_kept(offset)).unwrap_or(offset);
            }
            let unaborted = self.published().aborted.get().map(|aborted| aborted.first_kept(offset, uncommitted));
            match self.first_present(unaborted.unwrap_or(offset)) {
                later if later > offset => offset = later,
                _ => return offset,
            }
        }
    }

    fn undeleted(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        if !self.has_deleted() {
            return vec![range];
        }
        self.look(|machine| machine.deleted().kept(range).collect()).unwrap_or_default()
    }

    fn has_deleted(&self) -> bool {
        self.inner.published.progress.borrow().deletions > 0
    }
}
