//! Holds a settlement back while a burst of acks is still arriving, so that one log entry carries all of them.
//!
//! The subscribers that share a batch acknowledge their parts at slightly different times, and each entry costs a
//! replication round and an fsync.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// A settlement waits only while its number of acks and nacks is in this range. With fewer, no burst is arriving. With
/// more, the log entry is worth its cost at once.
const BURST: Range<usize> = 4..256;

/// The longest wait, however slow the last settlement was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// After this many waits in a row that have gained no ack, waiting is suspended. A subscriber that awaits the results
/// of its acks before it sends more would only be slowed down.
const MISSES_MAX: u32 = 3;

/// The number of settlements that a suspension lasts.
const SUSPENSION: u32 = 32;

/// Batches acks: a settlement waits for more up to twice as long as the previous settlement took.
#[derive(Default)]
pub(super) struct AckBatching {
    proposed_at: Option<Instant>,
    wait_limit: Duration,
    /// The end of the current wait, and the number of acks when it began.
    wait: Option<(Instant, usize)>,
    misses: u32,
    suspended_for: u32,
}

impl AckBatching {
    /// Decides whether the next settlement waits, given the acks that it has and the messages still in flight.
    pub(super) fn holds(&mut self, now: Instant, acks: usize, in_flight: usize) -> bool {
        let expects_more = self.suspended_for == 0 && BURST.contains(&acks) && in_flight >= BURST.start;
        let wait = self.wait.take();
        match wait {
            Some((_, before)) if acks > before => self.misses = 0,
            Some((until, _)) if until <= now => {
                self.misses = self.misses.saturating_add(1);
                self.suspended_for = if self.misses >= MISSES_MAX { SUSPENSION } else { 0 };
            }
            _ => {}
        }
        self.wait = wait.or(Some((now + self.wait_limit, acks))).filter(|(until, _)| expects_more && now < *until);
        self.wait.is_some()
    }

    /// When the current wait ends.
    pub(super) fn until(&self) -> Option<Instant> {
        self.wait.map(|(until, _)| until)
    }

    pub(super) fn proposed(&mut self, now: Instant) {
        self.proposed_at = Some(now);
    }

    pub(super) fn committed(&mut self, now: Instant) {
        self.wait_limit = self.proposed_at.take().map_or(Duration::ZERO, |at| (2 * (now - at)).min(WAIT_MAX));
        self.suspended_for = self.suspended_for.saturating_sub(1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns an `AckBatching` whose last settlement took `round` to commit, and the time of that commit.
    fn after(round: Duration) -> (AckBatching, Instant) {
        let mut ack_batching = AckBatching::default();
        let start = Instant::now();
        ack_batching.proposed(start);
        ack_batching.committed(start + round);
        (ack_batching, start + round)
    }

    #[test]
    fn acks_are_batched_for_twice_the_last_commit_latency_up_to_a_limit() {
        for (round, wait) in [(3 * MS, 6 * MS), (1_000 * MS, WAIT_MAX)] {
            let (mut ack_batching, now) = after(round);
            assert!(ack_batching.holds(now, 10, 100));
            assert!(ack_batching.holds(now + wait - MS, 20, 90), "more acks don't extend the wait");
            assert_eq!(ack_batching.until(), Some(now + wait));
            assert!(!ack_batching.holds(now + wait, 20, 90));
            assert_eq!(ack_batching.until(), None);
            assert!(ack_batching.holds(now + wait, 10, 100), "the wait gained acks, so the next burst waits too");
        }
    }

    #[test]
    fn an_ack_batch_is_proposed_early_when_it_is_full_or_nothing_is_in_flight() {
        for (acks, in_flight) in [(110, 0), (BURST.end, 1_000)] {
            let (mut ack_batching, now) = after(3 * MS);
            assert!(ack_batching.holds(now, 10, 100));
            assert!(!ack_batching.holds(now, acks, in_flight));
        }
    }

    #[test]
    fn ack_batching_does_not_delay_single_acks_or_first_acks() {
        let (mut ack_batching, now) = after(3 * MS);
        assert!(!ack_batching.holds(now, 1, 1_000));
        assert!(!AckBatching::default().holds(now, 10, 100));
    }

    #[test]
    fn ack_batching_is_suspended_when_waiting_collects_no_further_acks() {
        let (mut ack_batching, mut now) = after(3 * MS);
        let mut waits = 0;
        for _ in 0..10 * SUSPENSION {
            while ack_batching.holds(now, 100, 900) {
                now = ack_batching.until().expect("it waits");
                waits += 1;
            }
            ack_batching.proposed(now);
            now += 3 * MS;
            ack_batching.committed(now);
        }
        assert_eq!(waits, MISSES_MAX + 9, "one more try after each suspension");
    }
}
