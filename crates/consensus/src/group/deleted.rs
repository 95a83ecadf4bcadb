//! Looks up the offsets that readers skip: deleted messages, and records of aborted Kafka transactions. Takes no lock
//! if the partition never had any.

use std::ops::Range;

use quorate_model::Offset;

use super::RaftGroup;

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

    /// The end of the gap that `offset` is in, or else `offset`.
    #[must_use]
    pub fn after_gap(&self, offset: Offset) -> Offset {
        let gap = if self.has_deleted() { self.look(|machine| machine.next_gap(offset)).flatten() } else { None };
        gap.filter(|gap| gap.contains(&offset)).map_or(offset, |gap| gap.end)
    }

    /// The parts of `range` that were neither deleted nor aborted, in order.
    #[must_use]
    pub fn kept(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        self.readable(self.undeleted(range), false)
    }

    /// Like [`RaftGroup::kept`], for a reader that gets aborted records too.
    #[must_use]
    pub fn kept_uncommitted(&self, range: Range<Offset>) -> Vec<Range<Offset>> {
        self.readable(self.undeleted(range), true)
    }

    /// The parts of `ranges` that weren't aborted. May be called within [`RaftGroup::look`].
    #[must_use]
    pub fn without_aborted(&self, ranges: Vec<Range<Offset>>) -> Vec<Range<Offset>> {
        self.readable(ranges, false)
    }

    /// Whether the partition has had aborted records since the replica was opened.
    #[must_use]
    pub fn has_aborted(&self) -> bool {
        self.published().aborted.get().is_some()
    }

    fn readable(&self, ranges: Vec<Range<Offset>>, uncommitted: bool) -> Vec<Range<Offset>> {
        let Some(aborted) = self.published().aborted.get() else { return ranges };
        ranges.into_iter().flat_map(|range| aborted.kept(range, uncommitted)).collect()
    }

    fn first_readable(&self, mut offset: Offset, uncommitted: bool) -> Offset {
        loop {
            if self.has_deleted() {
                offset = self.look(|machine| machine.deleted().first_kept(offset)).unwrap_or(offset);
            }
            match self.published().aborted.get().map(|aborted| aborted.first_kept(offset, uncommitted)) {
                Some(later) if later > offset => offset = later,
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
