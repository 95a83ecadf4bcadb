//! Log segments in a partition that is rewritten, or that frees settled messages.
//!
//! The segments from before a rewrite stay, so that retention still removes the copied records by their original times.
//! Their `last_index` becomes the rewrite's first entry, so trimming them purges no further entry of the Raft log.

use std::collections::BTreeMap;
use std::ops::Range;

use super::{LogSegment, LogSegments, RetentionInputs};
use crate::ids::Offset;
use crate::limits::LOG_SEGMENTS_MAX;

/// The most segments that remain for the records which a rewrite has copied. Further segments are joined.
const COPIED_SEGMENTS_MAX: usize = 24;

impl LogSegments {
    /// Closes a segment, which may be empty. At the limit of segments, it first joins two older ones.
    pub(in crate::partition) fn force_boundary(&mut self, segment: LogSegment) {
        if self.kept.len() >= LOG_SEGMENTS_MAX {
            join_closest(&mut self.kept);
        }
        self.kept.push(segment);
    }

    /// The end of the closed segment that holds an offset.
    pub(in crate::partition) fn end_of_segment_with(&self, offset: Offset) -> Option<Offset> {
        self.kept.iter().map(|segment| segment.end).find(|end| *end > offset)
    }

    /// Updates the segments when a rewrite has replaced the log up to the entry `generation` by copies. `end_bytes` is
    /// the number of bytes that had been appended up to that entry. `copied` maps the end of each segment to the size
    /// of its copies. The first `moved_bytes` of the log are in the tier, and have no copies.
    pub(in crate::partition) fn replace_by_copies(
        &mut self,
        generation: u64,
        end_bytes: u64,
        copied: &BTreeMap<Offset, u64>,
        moved_bytes: u64,
    ) {
        if self.removed.is_some_and(|removed| removed.last_index >= generation) {
            return;
        }
        let moved = |segment: LogSegment| {
            let after: u64 = copied.iter().filter(|(end, _)| **end > segment.end).map(|(_, bytes)| bytes).sum();
            let after = after + moved_bytes.saturating_sub(segment.end_bytes);
            LogSegment { last_index: generation, end_bytes: end_bytes.saturating_sub(after), ..segment }
        };
        self.removed = Some(moved(self.removed.unwrap_or_default()));
        let count = self.kept.partition_point(|segment| segment.last_index <= generation);
        let mut copies: Vec<_> = self.kept.drain(..count).map(moved).collect();
        // An empty segment ends at the same offset as the one before it, and is dropped.
        copies.dedup_by_key(|segment| segment.end);
        while copies.len() > COPIED_SEGMENTS_MAX {
            join_closest(&mut copies);
        }
        self.kept.splice(..0, copies);
    }
}

/// Joins the two adjacent segments that cover the least time. The first and the last boundary stay.
fn join_closest(segments: &mut Vec<LogSegment>) {
    let mut newest_ms = 0;
    let mut rising = |segment: &LogSegment| {
        newest_ms = segment.newest_ms.max(newest_ms);
        newest_ms
    };
    let times: Vec<u64> = segments.iter().map(&mut rising).collect();
    let spans = times.windows(3).map(|three| three[2] - three[0]);
    if let Some((position, _)) = (1..segments.len().saturating_sub(2)).zip(spans).min_by_key(|(_, span)| *span) {
        let joined = segments.remove(position);
        segments[position].newest_ms = segments[position].newest_ms.max(joined.newest_ms);
    }
}

impl RetentionInputs<'_> {
    /// The end of the last closed segment that has only messages before `offset`, appended no later than `time_ms`.
    pub fn last_end_before(&self, offset: Offset, time_ms: u64) -> Option<Offset> {
        let is_free = |segment: &&LogSegment| segment.end <= offset && segment.newest_ms <= time_ms;
        self.log_segments.kept.iter().take_while(is_free).last().map(|segment| segment.end)
    }

    /// The stored bytes before an offset. The batches of its own segment are taken to be of equal size.
    pub fn bytes_before(&self, offset: Offset) -> u64 {
        let segments = self.log_segments.kept.iter().map(|segment| (segment.end, segment.end_bytes));
        let mut begin = (self.log_segments.log_start(), self.log_segments.removed_bytes());
        for (end, end_bytes) in segments.chain([(self.end, self.appended_bytes)]) {
            if end > offset {
                let [part, whole] = [offset, end].map(|it| u128::from(it.get().saturating_sub(begin.0.get())));
                let bytes = u128::from(end_bytes.saturating_sub(begin.1)) * part / whole.max(1);
                begin.1 = begin.1.saturating_add(u64::try_from(bytes).unwrap_or(0));
                break;
            }
            begin = (end, end_bytes);
        }
        begin.1.saturating_sub(self.log_segments.removed_bytes())
    }

    /// The offsets and the stored bytes of each segment, the open one last.
    pub fn sizes(&self) -> Vec<(Range<Offset>, u64)> {
        let ends = self.log_segments.kept.iter().map(|segment| (segment.end, segment.end_bytes));
        let mut begin = (self.log_segments.log_start(), self.log_segments.removed_bytes());
        let sizes = ends.chain([(self.end, self.appended_bytes)]).map(|(end, end_bytes)| {
            let (start, start_bytes) = std::mem::replace(&mut begin, (end, end_bytes));
            (start..end, end_bytes.saturating_sub(start_bytes))
        });
        sizes.collect()
    }

    /// The first offset of the open segment.
    pub fn open_start(&self) -> Offset {
        self.log_segments.open_begin().0
    }

    /// Whether the leader may close another segment early. The remaining segments are reserved for the retention
    /// limits.
    pub fn has_spare_segments(&self) -> bool {
        self.log_segments.kept.len() < crate::limits::LOG_SEGMENTS_BY_SIZE_MAX
    }
}
