//! The decisions of a share fetch: how long it waits for deliveries, and which of them it sends to the member.
//!
//! The functions here read no clock and no session. The parent module collects their inputs, and acts on the results.
//!
//! A delivery *goes alone* if it must be the only record in its response, because the record has few attempts left and
//! may be one that crashes its consumer. See [`goes_alone`].

use std::time::Duration;

use tokio::time::Instant;

use super::ShareFetchLimits;

/// How long a fetch waits for further records once it has enough bytes.
const LINGER: Duration = Duration::from_millis(2);

/// The longest wait of a fetch that has an error to report, or may send nothing yet. Clients fetch again at once, so a
/// response without any wait would make them spin.
pub(super) const PAUSE: Duration = Duration::from_millis(50);

/// Counts the deliveries that a fetch has received, and decides until when it waits for more.
pub(super) struct FetchWait {
    limits: ShareFetchLimits,
    records: usize,
    bytes: usize,
    /// When the fetch stops waiting. Deliveries and errors can only make this time earlier.
    until: Instant,
}

/// The deliveries that a fetch sends. It returns the other deliveries to their dispatchers, without using an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Selection {
    /// No delivery has to go alone, so the fetch sends as many as its limit on bytes allows.
    AllThatFit,
    /// A delivery has to go alone, but the member still works on another record. The fetch sends nothing.
    WaitForAck,
    /// The fetch sends only the delivery with this index. If `is_staggered`, it first waits for a random time.
    Alone { index: usize, is_staggered: bool },
}

impl FetchWait {
    /// Begins the wait. `has_errors` is whether the response already has an error for one of its partitions.
    pub(super) fn new(limits: ShareFetchLimits, has_errors: bool, now: Instant) -> Self {
        // Attaching to the partitions takes a moment, so even a fetch that asks for no wait gets a short one.
        let wait = if has_errors { PAUSE } else { limits.wait.max(PAUSE) };
        Self { limits, records: 0, bytes: 0, until: now + wait }
    }

    pub(super) fn until(&self) -> Instant {
        self.until
    }

    /// Whether the fetch has reached its limit on records or on bytes.
    pub(super) fn is_full(&self) -> bool {
        self.records >= self.limits.records_max || self.bytes >= self.limits.bytes_max
    }

    /// Counts new deliveries. Their ack deadlines are running from now on, so a fetch that still lacks bytes waits for
    /// at most a tenth of `lock_duration`.
    pub(super) fn add_deliveries(
        &mut self,
        records: usize,
        bytes: usize,
        now: Instant,
        lock_duration: impl FnOnce() -> Duration,
    ) {
        self.records += records;
        self.bytes += bytes;

        let has_enough = self.bytes >= self.limits.bytes_min.saturating_sub(1);
        let longest = if has_enough { LINGER } else { lock_duration() / 10 };
        self.until = self.until.min(now + longest);
    }

    /// Shortens the wait after a partition has failed, so that the client soon looks for that partition's new leader.
    pub(super) fn add_error(&mut self, now: Instant) {
        self.until = self.until.min(now + PAUSE);
    }
}

/// Whether a delivery is sent without any other, so that a record that crashes its consumer can't use up the attempts
/// of its neighbours.
///
/// A first attempt never goes alone. Otherwise a record's last attempt does. So does the attempt before the last, if
/// the dispatcher suspects a crash (`run_alone`). Earlier attempts don't, because each would cost a fetch of its own.
pub(super) fn goes_alone(attempt: u32, run_alone: bool, attempts_left: Option<u32>) -> bool {
    match attempts_left {
        Some(0) => attempt > 1,
        Some(1) => run_alone,
        Some(_) | None => false,
    }
}

/// Returns the index of the delivery that goes alone next, which is the first with the lowest attempt. The iterator has
/// an item for each delivery: its attempt if it has to go alone, and else `None`.
pub(super) fn next_alone(attempts: impl Iterator<Item = Option<u32>>) -> Option<usize> {
    let alone = attempts.enumerate().filter_map(|(index, attempt)| Some((index, attempt?)));
    alone.min_by_key(|(_, attempt)| *attempt).map(|(index, _)| index)
}

/// Decides what a fetch sends. `alone` is the result of [`next_alone`]. `holds_recent` is whether the member holds a
/// record that it has just received, and `has_acknowledged` whether it has acknowledged any record in its session.
pub(super) fn selection(alone: Option<usize>, holds_recent: bool, has_acknowledged: bool) -> Selection {
    match alone {
        None => Selection::AllThatFit,
        Some(_) if holds_recent => Selection::WaitForAck,
        Some(index) => Selection::Alone { index, is_staggered: !has_acknowledged },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCK: Duration = Duration::from_secs(30);
    const LIMITS: ShareFetchLimits =
        ShareFetchLimits { records_max: 10, bytes_min: 100, bytes_max: 1_000, wait: Duration::from_secs(20) };

    #[test]
    fn fetch_waits_as_long_as_asked_but_only_for_a_pause_if_it_has_an_error() {
        let now = Instant::now();
        let without_wait = ShareFetchLimits { wait: Duration::ZERO, ..LIMITS };
        assert_eq!(FetchWait::new(without_wait, false, now).until(), now + PAUSE);
        assert_eq!(FetchWait::new(LIMITS, true, now).until(), now + PAUSE);

        let mut wait = FetchWait::new(LIMITS, false, now);
        assert_eq!(wait.until(), now + LIMITS.wait);
        wait.add_error(now);
        assert_eq!(wait.until(), now + PAUSE);
    }

    #[test]
    fn fetch_with_records_waits_a_tenth_of_the_lock_duration_and_only_briefly_once_it_has_enough_bytes() {
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut wait = FetchWait::new(LIMITS, false, now);

        wait.add_deliveries(1, 50, now, || LOCK);
        assert_eq!(wait.until(), now + LOCK / 10);
        wait.add_deliveries(1, 48, later, || LOCK);
        assert_eq!(wait.until(), now + LOCK / 10, "a later delivery doesn't extend the wait");
        wait.add_deliveries(1, 1, later, || LOCK);
        assert_eq!(wait.until(), later + LINGER);
    }

    #[test]
    fn fetch_is_full_at_its_limit_on_records_or_on_bytes() {
        let is_full = |records: usize, bytes: usize| {
            let now = Instant::now();
            let mut wait = FetchWait::new(LIMITS, false, now);
            wait.add_deliveries(records, bytes, now, || LOCK);
            wait.is_full()
        };

        assert_eq!([is_full(9, 999), is_full(10, 0), is_full(1, 1_000)], [false, true, true]);
    }

    #[test]
    fn record_is_sent_without_others_at_its_last_attempt_and_after_a_possible_crash_at_the_one_before() {
        assert_eq!([3, 4, 5].map(|attempt| goes_alone(attempt, false, Some(5 - attempt))), [false, false, true]);
        assert_eq!([3, 4, 5].map(|attempt| goes_alone(attempt, true, Some(5 - attempt))), [false, true, true]);
        assert!(!goes_alone(1, false, Some(0)), "a first attempt never goes alone");
        assert!(!goes_alone(u32::MAX, false, None), "without a limit, no attempt is the last");
    }

    #[test]
    fn of_the_records_that_must_be_sent_without_others_the_first_with_the_lowest_attempt_is_next() {
        assert_eq!(next_alone([None, Some(5), Some(4), Some(4)].into_iter()), Some(2));
        assert_eq!(next_alone([None, None].into_iter()), None);
    }

    #[test]
    fn record_sent_without_others_waits_for_pending_acks_and_for_a_random_time_if_the_member_is_new() {
        assert_eq!(selection(None, true, false), Selection::AllThatFit);
        assert_eq!(selection(Some(2), true, true), Selection::WaitForAck);
        assert_eq!(selection(Some(2), false, true), Selection::Alone { index: 2, is_staggered: false });
        assert_eq!(selection(Some(2), false, false), Selection::Alone { index: 2, is_staggered: true });
    }
}
