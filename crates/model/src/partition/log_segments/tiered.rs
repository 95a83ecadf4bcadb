//! Log segments whose records have moved to the tier. They stay in the list of segments, so that retention removes them
//! by their times and sizes. Their `last_index` becomes the index up to which the Raft log is purged.

use super::{LogSegment, LogSegments};
use crate::ids::Offset;

/// The most segments that remain for the records in the tier. Further segments are joined.
const TIERED_SEGMENTS_MAX: usize = 32;

impl LogSegments {
    /// Lets the Raft log be purged up to the last segment that ends at or before `offset`. Returns that segment.
    pub(in crate::partition) fn move_to_tier(&mut self, offset: Offset) -> Option<LogSegment> {
        let count = self.kept.partition_point(|segment| segment.end <= offset);
        let last = *self.kept[..count].last()?;
        let moved = |segment: LogSegment| LogSegment { last_index: last.last_index, ..segment };
        self.removed = Some(moved(self.removed.unwrap_or_default()));
        let mut tiered: Vec<_> = self.kept.drain(..count).map(moved).collect();
        // An empty segment ends at the same offset as the one before it, and is dropped.
        tiered.dedup_by_key(|segment| segment.end);
        while tiered.len() > TIERED_SEGMENTS_MAX {
            join_smallest(&mut tiered);
        }
        self.kept.splice(..0, tiered);
        Some(last)
    }
}

/// Joins the two adjacent segments that are smallest by time, bytes and offsets. The first and the last boundary stay.
fn join_smallest(segments: &mut Vec<LogSegment>) {
    let distances = |from: &LogSegment, to: &LogSegment| {
        [(from.newest_ms, to.newest_ms), (from.end_bytes, to.end_bytes), (from.end.get(), to.end.get())]
            .map(|(from, to)| u128::from(from.abs_diff(to)))
    };
    let wholes = distances(&segments[0], &segments[segments.len() - 1]);
    let share = |position: &usize| {
        let parts = distances(&segments[position - 1], &segments[position + 1]);
        parts.into_iter().zip(wholes).map(|(part, whole)| (part << 32) / whole.max(1)).max()
    };
    let position = (1..segments.len() - 1).min_by_key(share).unwrap_or(0);
    let joined = segments.remove(position);
    segments[position].newest_ms = segments[position].newest_ms.max(joined.newest_ms);
}
