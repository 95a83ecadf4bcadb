//! Gaps: offsets that never get a record, because a restore or a promotion has skipped them (docs/design/copies.md).
//!
//! A gap is *pending* until a record follows it, so the log of a finished copy ends at its last record:
//!
//! ```text
//! offset    0  1  2  3 … 99  100
//! pending   r  r  r  ▲        ▲ the next append gets this offset
//!                    end
//! appended  r  r  r  └ gap ┘  r
//! ```
//!
//! A gap counts as deleted, so readers skip it. The offset index has a block without entries for it.

pub mod placeholder;

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{IndexBlock, PartitionMachine};
use crate::ids::Offset;
use crate::invariant::{Violation, require};
use crate::machine::Change;

/// The gaps of a partition. Retention removes them with their log segments.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Gaps {
    /// The gaps, in order. No two are adjacent.
    ranges: Vec<Range<Offset>>,
    /// The end of the pending gap, which is beyond the end of the log.
    pending_end: Option<Offset>,
}

impl Gaps {
    /// The gaps that end after `offset`.
    fn after(&self, offset: Offset) -> &[Range<Offset>] {
        &self.ranges[self.ranges.partition_point(|gap| gap.end <= offset)..]
    }

    /// Counts the offsets of `range` that are in gaps.
    pub(super) fn count_in(&self, range: &Range<Offset>) -> u64 {
        let overlapping = self.after(range.start).iter().take_while(|gap| gap.start < range.end);
        overlapping.filter_map(|gap| gap.end.min(range.end).checked_since(gap.start.max(range.start))).sum()
    }

    /// The number of gaps, without a pending one.
    pub(super) fn range_count(&self) -> usize {
        self.ranges.len()
    }

    pub(super) fn first(&self) -> Option<Range<Offset>> {
        self.ranges.first().cloned()
    }

    pub(super) fn trim_to(&mut self, log_start: Offset) {
        self.ranges.retain(|gap| gap.end > log_start);
    }

    /// Drops the pending gap once the log, which now ends at `end`, has reached the gap's end.
    pub(super) fn follow_end(&mut self, end: Offset) {
        self.pending_end = self.pending_end.filter(|pending_end| *pending_end > end);
    }
}

impl PartitionMachine {
    /// The offset that a client's next record will get. It is beyond [`PartitionMachine::next_offset`] while a gap is
    /// pending.
    pub fn append_offset(&self) -> Offset {
        self.parts.gaps.pending_end.unwrap_or(self.next_offset)
    }

    /// The first gap that ends after `offset`. A pending gap isn't returned.
    pub fn next_gap(&self, offset: Offset) -> Option<Range<Offset>> {
        self.parts.gaps.after(offset).first().cloned()
    }

    /// Makes the offsets between the end of the log and `end` a pending gap. An existing pending gap never shrinks.
    pub(super) fn skip_to(&mut self, end: Offset) {
        if end > self.append_offset() {
            self.parts.gaps.pending_end = Some(end);
        }
    }

    /// Adds the pending gap to the log, before the batch of the entry `index` is appended.
    pub(super) fn add_pending_gap(&mut self, index: u64) -> Vec<Change> {
        self.parts.gaps.pending_end.map_or_else(Vec::new, |end| self.add_gap(index, end))
    }

    /// Moves the end of the log forward to `end`. The offset index continues at the entry `next_index`.
    pub(super) fn add_gap(&mut self, next_index: u64, end: Offset) -> Vec<Change> {
        let gap = self.next_offset..end;
        self.next_offset = end;
        let mut changes = self.close_index_block(next_index);
        changes.push(Change::IndexBlock(IndexBlock { end_offset: end, ..IndexBlock::empty(next_index, gap.start) }));
        self.deleted.import(vec![gap.clone()], gap.clone());
        let gaps = &mut self.parts.gaps;
        let adjacent = gaps.ranges.pop_if(|last| last.end == gap.start);
        gaps.ranges.push(adjacent.map_or(gap.start, |last| last.start)..end);
        gaps.follow_end(end);
        changes
    }

    pub(super) fn check_gaps(&self) -> Result<(), Violation> {
        let Gaps { ranges, pending_end } = &self.parts.gaps;
        let bounds = ranges.iter().flat_map(|gap| [gap.start, gap.end]);
        require("gaps are in order, and apart", bounds.is_sorted_by(|one, next| one < next))?;
        require("gaps end within the log", ranges.last().is_none_or(|gap| gap.end <= self.next_offset))?;
        let is_deleted = |gap: &Range<Offset>| self.deleted.first_kept(gap.start.max(self.log_start())) >= gap.end;
        require("gaps count as deleted", ranges.iter().all(is_deleted))?;
        require("a pending gap ends beyond the log", pending_end.is_none_or(|end| end > self.next_offset))
    }
}
