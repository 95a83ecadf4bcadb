//! Decides how far a partition may free its settled messages, and whether it trims, rewrites or waits for that.
//!
//! The functions here read no clock and no partition. Their callers collect the inputs, and act on the results.
//!
//! A *trim* removes whole segments from the start of the log. A *rewrite* can also remove messages from the middle, but
//! has to copy all others to a new log.

use quorate_model::Offset;

use crate::features::retention::engine::Blocker;

/// An offset after every message. It stands for "no such message" where the lowest of several offsets is wanted.
pub(super) const END: Offset = Offset::new(u64::MAX);

/// For how long a queue that is short of space keeps a finished job, so that a client that waits for it sees its end.
const SHORT_KEPT_MS: u64 = 5_000;

/// How much room a queue has left for finished jobs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Space {
    Ample,
    /// The queue has reached half of a limit, or a replica's disk is near its reserve.
    Short,
    /// A replica's disk has reached its reserve.
    Exhausted,
}

/// The limits on age that settled messages must have reached before they are removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RemovalTimes {
    /// For how long settled messages are kept after their append.
    pub(super) kept_ms: u64,
    /// The messages that were appended until this time are older than `kept_ms`.
    pub(super) old_ms: u64,
    /// A trim may remove the messages that were appended until this time. It is before `old_ms` while the log is still
    /// needed for deduplication.
    pub(super) until_ms: u64,
}

/// For each reason to keep a message, the oldest message that is kept for that reason, or [`END`].
#[derive(Clone, Copy)]
pub(super) struct FirstKept {
    /// The settled offset: a subscription, a snapshot or an open transaction needs the message there.
    pub(super) settled: Offset,
    /// A job that no subscription has handled.
    pub(super) unhandled: Offset,
    /// A dead-lettered job that can still be redriven.
    pub(super) failed: Offset,
    /// A message that a backup or a mirror still has to read.
    pub(super) exported: Offset,
    /// A job that has just finished, and whose state a client may still read.
    pub(super) finished: Offset,
}

/// The way in which a partition frees space in this period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueStep {
    /// Whole log segments at the start of the log can be removed, up to this offset.
    Trim(Offset),
    /// The log segments before this offset could be removed, but their deduplication ids are still needed.
    WaitForDeduplication(Offset),
    /// No log segment can be removed, so only a rewrite could free space.
    ConsiderRewrite,
}

impl Space {
    /// For how long a queue with this kept time keeps finished jobs now.
    pub(super) fn shortened(self, kept_ms: u64) -> u64 {
        match self {
            Self::Ample => kept_ms,
            Self::Short => kept_ms.min(SHORT_KEPT_MS),
            Self::Exhausted => 0,
        }
    }
}

impl RemovalTimes {
    /// `now_ms` is `None` while the clock is uncertain, and no message is old then.
    pub(super) fn of(kept_ms: u64, now_ms: Option<u64>, purgeable_until_ms: u64) -> Self {
        let old_ms = if kept_ms == 0 { u64::MAX } else { now_ms.map_or(0, |now| now.saturating_sub(kept_ms)) };
        Self { kept_ms, old_ms, until_ms: old_ms.min(purgeable_until_ms) }
    }
}

impl FirstKept {
    /// The oldest message that may still be delivered: a needed one, an unhandled job, or a failed job.
    pub(super) fn deliverable(self) -> Offset {
        self.settled.min(self.unhandled).min(self.failed)
    }

    /// The oldest message that may still be delivered or exported.
    pub(super) fn deliverable_or_exported(self) -> Offset {
        self.deliverable().min(self.exported)
    }

    /// The oldest message that stays for any reason. A trim must end at or before it.
    pub(super) fn any(self) -> Offset {
        self.deliverable_or_exported().min(self.finished)
    }

    /// The reason that the status gives for keeping the oldest message. `of_settled` is the reason for the message at
    /// the settled offset. Failed and finished jobs have no reason of their own, because they go after a while.
    pub(super) fn blocker(self, of_settled: Option<Blocker>, has_consumer: bool) -> Option<Blocker> {
        match self.deliverable_or_exported() {
            oldest if oldest == self.settled => of_settled,
            oldest if oldest == self.unhandled && has_consumer => Some(Blocker::Unhandled),
            oldest if oldest == self.unhandled => Some(Blocker::NoSubscription),
            oldest if oldest < self.deliverable() => Some(Blocker::Export),
            _ => of_settled,
        }
    }
}

impl QueueStep {
    /// Chooses the step. `last_end_before` returns the end of the last closed log segment that lies before an offset,
    /// and has only messages that were appended until a time.
    pub(super) fn choose(
        first: FirstKept,
        times: RemovalTimes,
        last_end_before: impl Fn(Offset, u64) -> Option<Offset>,
    ) -> Self {
        if let Some(end) = last_end_before(first.any(), times.until_ms) {
            return Self::Trim(end);
        }
        last_end_before(first.any(), times.old_ms).map_or(Self::ConsiderRewrite, Self::WaitForDeduplication)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLY: Offset = Offset::new(5);
    const SEGMENT_END: Offset = Offset::new(10);
    const SETTLED: FirstKept =
        FirstKept { settled: Offset::new(20), unhandled: END, failed: END, exported: END, finished: END };

    /// The step for a log with one closed segment, whose last message was appended at 1,000 ms.
    fn step(first: FirstKept, old_ms: u64, until_ms: u64) -> QueueStep {
        let times = RemovalTimes { kept_ms: 1, old_ms, until_ms };
        QueueStep::choose(first, times, |offset, ms| (offset >= SEGMENT_END && ms >= 1_000).then_some(SEGMENT_END))
    }

    #[test]
    fn lack_of_space_shortens_the_kept_time_to_seconds_and_only_a_full_disk_ends_it() {
        let shortened = |kept_ms: u64| [Space::Ample, Space::Short, Space::Exhausted].map(|it| it.shortened(kept_ms));

        assert_eq!(shortened(3_600_000), [3_600_000, SHORT_KEPT_MS, 0]);
        assert_eq!(shortened(300), [300, 300, 0]);
    }

    #[test]
    fn uncertain_clock_and_deduplication_window_delay_the_removal_of_settled_messages() {
        let uncertain = RemovalTimes::of(300, None, u64::MAX);
        assert_eq!(uncertain, RemovalTimes { kept_ms: 300, old_ms: 0, until_ms: 0 });

        let deduplicating = RemovalTimes::of(300, Some(1_000), 500);
        assert_eq!(deduplicating, RemovalTimes { kept_ms: 300, old_ms: 700, until_ms: 500 });
    }

    #[test]
    fn settled_segment_is_trimmed_once_it_is_old_and_outside_the_deduplication_window() {
        assert_eq!(step(SETTLED, 1_000, 1_000), QueueStep::Trim(SEGMENT_END));
        assert_eq!(step(SETTLED, 1_000, 999), QueueStep::WaitForDeduplication(SEGMENT_END));
        assert_eq!(step(SETTLED, 999, 999), QueueStep::ConsiderRewrite);
    }

    #[test]
    fn segment_with_a_message_that_is_kept_for_any_reason_is_not_trimmed() {
        for first in [
            FirstKept { settled: EARLY, ..SETTLED },
            FirstKept { unhandled: EARLY, ..SETTLED },
            FirstKept { failed: EARLY, ..SETTLED },
            FirstKept { exported: EARLY, ..SETTLED },
            FirstKept { finished: EARLY, ..SETTLED },
        ] {
            assert_eq!(step(first, u64::MAX, u64::MAX), QueueStep::ConsiderRewrite);
        }
    }

    #[test]
    fn status_names_an_unhandled_job_or_an_export_only_if_it_is_before_the_settled_offset() {
        let subscription = Some(Blocker::Subscription("workers".to_owned()));
        let blocker = |first: FirstKept| first.blocker(subscription.clone(), true);

        assert_eq!(blocker(FirstKept { unhandled: EARLY, exported: EARLY, ..SETTLED }), Some(Blocker::Unhandled));
        assert_eq!(blocker(FirstKept { exported: EARLY, ..SETTLED }), Some(Blocker::Export));
        assert_eq!(blocker(FirstKept { exported: SETTLED.settled, ..SETTLED }), subscription);
        assert_eq!(blocker(FirstKept { failed: EARLY, finished: EARLY, ..SETTLED }), subscription);
    }
}
