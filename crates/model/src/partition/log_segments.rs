//! Log segments, the unit of retention.
//!
//! A [`PartitionCommand::CloseSegment`] closes a segment. Every replica keeps a checkpoint at that boundary, so that
//! the log can later be trimmed exactly there. Retention removes whole segments, oldest first. The leader decides when
//! to close a segment and how far to trim from [`RetentionInputs`] alone, without IO.
//!
//! ```text
//! log index     0        40         80       120       last
//!               ├─────────┼──────────┼─────────┼──── open ──▶
//!                 removed │ segment  │ segment │
//!                      log start     boundaries
//! ```

mod copies;
mod rewritten;
mod tiered;

use serde::{Deserialize, Serialize};

use crate::command::PartitionCommand;
use crate::ids::Offset;
use crate::invariant::{Violation, require};
use crate::limits::{LOG_SEGMENT_BYTES, LOG_SEGMENTS_BY_SIZE_MAX, LOG_SEGMENTS_MAX, LOG_SEGMENTS_PER_LIMIT};
use crate::meta::Retention;
use crate::sabotage::{Bug, is_planted};

/// A closed log segment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSegment {
    /// Log index of the entry that closed the segment.
    pub last_index: u64,
    /// The offset after the segment's last record.
    pub end: Offset,
    /// Bytes of all batches that the partition ever accepted, up to the segment's end.
    pub end_bytes: u64,
    /// The latest proposal time of any batch in the segment, by the leader's clock.
    pub newest_ms: u64,
    /// The time up to which delayed messages had been released when the segment was closed.
    pub released_ms: u64,
}

/// The closed log segments of a partition.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LogSegments {
    /// The last removed segment. The log starts at its end.
    removed: Option<LogSegment>,
    /// The retained segments, oldest first.
    kept: Vec<LogSegment>,
}

/// The oldest and newest proposal times of the batches in the open segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Times {
    pub(super) oldest_ms: u64,
    pub(super) newest_ms: u64,
}

impl Times {
    pub(super) fn with(times: Option<Times>, time_ms: u64) -> Times {
        let Times { oldest_ms, newest_ms } = times.unwrap_or(Times { oldest_ms: time_ms, newest_ms: time_ms });
        Times { oldest_ms: oldest_ms.min(time_ms), newest_ms: newest_ms.max(time_ms) }
    }
}

impl LogSegments {
    /// The oldest offset that is kept.
    pub fn log_start(&self) -> Offset {
        self.removed.map_or(Offset::ZERO, |segment| segment.end)
    }

    /// The time up to which delayed messages had been released at the log start.
    pub(super) fn released_ms(&self) -> u64 {
        self.removed.map_or(0, |segment| segment.released_ms)
    }

    /// A time before which no delayed message from `offset` on is due.
    pub fn released_before(&self, offset: Offset) -> u64 {
        self.last_before(offset).map_or(0, |segment| segment.released_ms)
    }

    /// The last segment that ends at or before an offset.
    pub(super) fn last_before(&self, offset: Offset) -> Option<&LogSegment> {
        self.removed.iter().chain(&self.kept).take_while(|segment| segment.end <= offset).last()
    }

    /// Log index of the segment boundary at the log start; `None` if nothing was trimmed.
    pub fn trimmed_index(&self) -> Option<u64> {
        self.removed.map(|segment| segment.last_index)
    }

    /// Whether this log index is a segment boundary, whose checkpoint must be kept for trimming.
    pub fn is_segment_boundary(&self, index: u64) -> bool {
        self.removed.iter().chain(&self.kept).any(|segment| segment.last_index == index)
    }

    /// Bytes of all batches that were trimmed.
    pub(super) fn removed_bytes(&self) -> u64 {
        self.removed.map_or(0, |segment| segment.end_bytes)
    }

    /// Closes a segment. Returns `false` at [`LOG_SEGMENTS_MAX`] segments, and the open one then keeps growing.
    pub(super) fn close_segment(&mut self, segment: LogSegment) -> bool {
        let has_capacity = self.kept.len() < LOG_SEGMENTS_MAX;
        if has_capacity {
            self.kept.push(segment);
        }
        has_capacity
    }

    /// Removes every segment that ends at or before `offset`. Returns whether there was any.
    pub(super) fn trim_to(&mut self, offset: Offset) -> bool {
        let count = self.kept.iter().take_while(|segment| segment.end <= offset).count();
        let before = self.log_start();
        self.removed = self.kept.drain(..count).next_back().or(self.removed);
        debug_assert!(self.log_start() >= before, "the log starts at {} after {before}", self.log_start());
        count > 0
    }

    /// Removes all segments, and starts the log after `removed`.
    pub(super) fn start_after(&mut self, removed: LogSegment) {
        *self = Self { removed: Some(removed), kept: Vec::new() };
    }

    /// The number of closed segments that are retained.
    pub(super) fn kept_count(&self) -> usize {
        self.kept.len()
    }

    /// Checks the invariants, for a log that ends before `end`.
    pub(super) fn check_invariants(&self, end: Offset) -> Result<(), Violation> {
        let ends = self.removed.iter().chain(&self.kept).map(|segment| segment.end);
        require("log segments are in order, and end within the log", ends.chain([end]).is_sorted())
    }

    /// The start of the open segment, as an offset and as cumulative bytes.
    fn open_begin(&self) -> (Offset, u64) {
        let last = self.kept.last().or(self.removed.as_ref());
        last.map_or((Offset::ZERO, 0), |segment| (segment.end, segment.end_bytes))
    }
}

/// The inputs for retention decisions.
#[derive(Clone, Copy, Debug)]
pub struct RetentionInputs<'a> {
    /// The closed segments. May be a few commands older or newer than the other fields.
    pub log_segments: &'a LogSegments,
    /// The offset that the next record will get.
    pub end: Offset,
    /// Bytes of all batches that the partition ever accepted.
    pub appended_bytes: u64,
    /// When the open segment's first batch was proposed; `None` if that segment is empty.
    pub open_since_ms: Option<u64>,
}

impl RetentionInputs<'_> {
    /// The retention command that the leader should propose at `now_ms`, if any. The log keeps at least what
    /// `retention` demands. The excess is about one part in [`LOG_SEGMENTS_PER_LIMIT`], plus what was appended since
    /// the last call.
    pub fn due(&self, retention: &Retention, now_ms: u64) -> Option<PartitionCommand> {
        if let Some(offset) = self.removable(retention, now_ms) {
            return Some(PartitionCommand::TrimTo { offset });
        }
        self.closing_due(retention, now_ms)
    }

    /// The fraction of the strictest retention limit that the message at `offset` has used up, `age_ms` after its
    /// append. From 1 on, retention may remove the message. Within a segment, all messages count as equally large.
    pub fn used(&self, retention: &Retention, offset: Offset, age_ms: u64) -> f64 {
        let end_of = |segment: &LogSegment| (segment.end.get(), segment.end_bytes);
        let (from, from_bytes) = self.log_segments.last_before(offset).map_or((0, 0), end_of);
        let own = self.log_segments.kept.iter().find(|segment| segment.end > offset);
        let (to, to_bytes) = own.map_or((self.end.get(), self.appended_bytes), end_of);
        let between = |from: u64, to: u64| to.saturating_sub(from) as f64;
        let in_segment = between(from_bytes, to_bytes) * between(offset.get(), to) / between(from, to).max(1.0);
        let limits = [
            (retention.age_ms, age_ms as f64),
            (retention.bytes, in_segment + between(to_bytes, self.appended_bytes)),
            (retention.messages, between(offset.get(), self.end.get())),
        ];
        limits.into_iter().filter_map(|(limit, used)| Some(used / limit?.max(1) as f64)).fold(0.0, f64::max)
    }

    /// The command that closes the open segment, if that is full.
    pub fn closing_due(&self, retention: &Retention, now_ms: u64) -> Option<PartitionCommand> {
        self.segment_is_full(retention, now_ms).then_some(PartitionCommand::CloseSegment)
    }

    /// The next command that frees the space of deleted messages, if all messages before `first_kept` are deleted.
    pub fn due_for_deleted(&self, first_kept: Offset) -> Option<PartitionCommand> {
        match self.log_segments.kept.iter().take_while(|segment| segment.end <= first_kept).last() {
            Some(segment) => Some(PartitionCommand::TrimTo { offset: segment.end }),
            None => (first_kept >= self.end && self.open_since_ms.is_some()).then_some(PartitionCommand::CloseSegment),
        }
    }

    /// The next command that frees the space of the messages before `first_offset`. The open segment is closed once it
    /// has such a message, so that it can be removed while producers keep appending.
    pub fn due_for_removed(&self, first_offset: Offset) -> Option<PartitionCommand> {
        let is_in_open_segment = first_offset > self.log_segments.open_begin().0 && self.open_since_ms.is_some();
        self.due_for_deleted(first_offset).or(is_in_open_segment.then_some(PartitionCommand::CloseSegment))
    }

    /// The end of the last segment that any retention limit allows to remove.
    pub fn removable(&self, retention: &Retention, now_ms: u64) -> Option<Offset> {
        let kept = &self.log_segments.kept;
        let beyond = |limit: Option<u64>, behind: &dyn Fn(&LogSegment) -> u64| {
            limit.map_or(0, |limit| kept.iter().take_while(|segment| behind(segment) >= limit).count())
        };
        let by_bytes = beyond(retention.bytes, &|segment| self.appended_bytes.saturating_sub(segment.end_bytes));
        let by_messages = beyond(retention.messages, &|segment| self.end.get().saturating_sub(segment.end.get()));
        let by_age = retention.age_ms.map_or(0, |age_ms| self.expired(age_ms, now_ms));
        let mut count = by_bytes.max(by_messages).max(by_age);
        if is_planted(Bug::RetentionTrimsTooMuch) && count > 0 {
            count = kept.len().min(count + 1);
        }
        count.checked_sub(1).map(|last| kept[last].end)
    }

    /// Counts the leading segments that are older than `age_ms`. A timestamp in the future comes from a wrong clock, so
    /// such a segment expires with the next one.
    fn expired(&self, age_ms: u64, now_ms: u64) -> usize {
        let mut expired = 0;
        for (count, segment) in (1..).zip(&self.log_segments.kept) {
            match now_ms.checked_sub(segment.newest_ms) {
                None => {}
                Some(age) if age >= age_ms => expired = count,
                Some(_) => break,
            }
        }
        expired
    }

    /// Whether the open segment has reached one part in [`LOG_SEGMENTS_PER_LIMIT`] of any retention limit, or the size
    /// that [`LOG_SEGMENT_BYTES`] describes.
    fn segment_is_full(&self, retention: &Retention, now_ms: u64) -> bool {
        let Some(since_ms) = self.open_since_ms else { return false };
        let (begin, begin_bytes) = self.log_segments.open_begin();
        let reached = |limit: Option<u64>, now: u64| limit.is_some_and(|limit| now >= limit / LOG_SEGMENTS_PER_LIMIT);
        let open_bytes = self.appended_bytes.saturating_sub(begin_bytes);
        let closed_bytes = begin_bytes.saturating_sub(self.log_segments.removed_bytes());
        let is_large = open_bytes >= LOG_SEGMENT_BYTES.max(closed_bytes / 2);
        (is_large && self.log_segments.kept.len() < LOG_SEGMENTS_BY_SIZE_MAX)
            || reached(retention.bytes, open_bytes)
            || reached(retention.messages, self.end.get().saturating_sub(begin.get()))
            // A future timestamp hides the segment's age, so the segment is closed at once.
            || reached(retention.age_ms, now_ms.checked_sub(since_ms).unwrap_or(u64::MAX))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONE: Retention = Retention { age_ms: None, bytes: None, messages: None };

    /// Three closed segments of 10 records and 100 bytes each, with these newest timestamps.
    fn log_segments(newest_ms: [u64; 3]) -> LogSegments {
        let kept = (1..).zip(newest_ms).map(|(n, newest_ms)| LogSegment {
            last_index: n * 50,
            end: Offset::new(n * 10),
            end_bytes: n * 100,
            newest_ms,
            released_ms: 0,
        });
        LogSegments { removed: None, kept: kept.collect() }
    }

    fn due(log_segments: &LogSegments, end: u64, retention: Retention, now_ms: u64) -> Option<PartitionCommand> {
        let open_since_ms = (end > 30).then_some(3_500);
        RetentionInputs { log_segments, end: Offset::new(end), appended_bytes: end * 10, open_since_ms }
            .due(&retention, now_ms)
    }

    fn trim_to(offset: u64) -> Option<PartitionCommand> {
        Some(PartitionCommand::TrimTo { offset: Offset::new(offset) })
    }

    #[test]
    fn without_retention_limits_no_retention_command_is_proposed() {
        assert_eq!(due(&log_segments([1_000, 2_000, 3_000]), 1_000_000, NONE, u64::MAX), None);
    }

    #[test]
    fn setting_a_retention_limit_frees_most_of_a_previously_unlimited_log() {
        let mut log_segments = LogSegments::default();
        let mut end = 100;
        while end < 1 << 37 {
            end += end / 100;
            if due(&log_segments, end, NONE, 0) == Some(PartitionCommand::CloseSegment) {
                let last_index = end;
                let end_bytes = end * 10;
                let end = Offset::new(end);
                log_segments.close_segment(LogSegment { last_index, end, end_bytes, newest_ms: 0, released_ms: 0 });
            }
        }
        assert!(log_segments.kept.len() < 32, "{} segments for a terabyte", log_segments.kept.len());
        let lowered = due(&log_segments, end, Retention { bytes: Some(1), ..NONE }, 0);
        assert!(matches!(lowered, Some(PartitionCommand::TrimTo { offset }) if offset.get() > end / 5 * 3));
    }

    #[test]
    fn only_segments_without_undeleted_messages_are_freed() {
        let three = log_segments([1_000, 2_000, 3_000]);
        let due = |log_segments, first_kept| {
            RetentionInputs { log_segments, end: Offset::new(35), appended_bytes: 350, open_since_ms: Some(3_500) }
                .due_for_deleted(Offset::new(first_kept))
        };
        assert_eq!([9, 10, 29, 35].map(|at| due(&three, at)), [None, trim_to(10), trim_to(20), trim_to(30)]);
        let open_only = LogSegments::default();
        assert_eq!([34, 35].map(|at| due(&open_only, at)), [None, Some(PartitionCommand::CloseSegment)]);
    }

    #[test]
    fn retention_never_trims_the_log_below_a_configured_limit() {
        let three = log_segments([1_000, 2_000, 3_000]);
        let bytes = |bytes| Retention { bytes: Some(bytes), ..NONE };
        assert_eq!(due(&three, 30, bytes(201), 4_000), None);
        assert_eq!(due(&three, 30, bytes(200), 4_000), trim_to(10));
        assert_eq!(due(&three, 30, bytes(0), 4_000), trim_to(30));
        let messages = |messages| Retention { messages: Some(messages), ..NONE };
        assert_eq!(due(&three, 30, messages(11), 4_000), trim_to(10));
        assert_eq!(due(&three, 30, messages(10), 4_000), trim_to(20));
        let age = |age_ms| Retention { age_ms: Some(age_ms), ..NONE };
        assert_eq!(due(&three, 30, age(3_001), 4_000), None);
        assert_eq!(due(&three, 30, age(2_000), 4_000), trim_to(20));
        assert_eq!(due(&three, 30, age(1_000), 4_000), trim_to(30));
    }

    #[test]
    fn the_strictest_retention_limit_wins() {
        let retention = Retention { age_ms: Some(2_000), bytes: Some(200), messages: Some(1_000) };
        assert_eq!(due(&log_segments([1_000, 2_000, 3_000]), 30, retention, 4_000), trim_to(20));
    }

    #[test]
    fn a_wrong_timestamp_does_not_expire_recent_segments() {
        let age = Retention { age_ms: Some(1_000), ..NONE };
        // The clock was far behind for the last segment. The segment before it is still too young to remove.
        assert_eq!(due(&log_segments([3_000, 3_500, 7]), 30, age, 4_000), trim_to(10));
        // The clock was far ahead for the middle segment, which therefore expires with the next one.
        assert_eq!(due(&log_segments([1_000, u64::MAX, 3_500]), 30, age, 4_000), trim_to(10));
        assert_eq!(due(&log_segments([1_000, u64::MAX, 3_500]), 30, age, 4_500), trim_to(30));
    }

    #[test]
    fn a_segment_closes_at_a_fraction_of_a_retention_limit_unless_empty() {
        let three = log_segments([1_000, 2_000, 3_000]);
        let bytes = Retention { bytes: Some(3_200), ..NONE };
        assert_eq!(due(&three, 39, bytes, 4_000), None);
        assert_eq!(due(&three, 40, bytes, 4_000), Some(PartitionCommand::CloseSegment));
        let messages = Retention { messages: Some(320), ..NONE };
        assert_eq!(due(&three, 39, messages, 4_000), None);
        assert_eq!(due(&three, 40, messages, 4_000), Some(PartitionCommand::CloseSegment));
        let age = Retention { age_ms: Some(32_000), ..NONE };
        assert_eq!(due(&three, 31, age, 4_499), None);
        assert_eq!(due(&three, 31, age, 4_500), Some(PartitionCommand::CloseSegment));
        assert_eq!(due(&three, 30, age, 30_000), None);
    }
}
