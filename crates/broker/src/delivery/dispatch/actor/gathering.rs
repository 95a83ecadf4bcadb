//! Holds a settlement back while a burst of acks is still arriving, so that one log entry carries all of them.
//!
//! The subscribers that share a batch acknowledge their parts at slightly different times, and each entry costs a
//! replication round and an fsync.

use std::ops::Range;
use std::time::Duration;

use tokio::time::Instant;

/// Numbers of acks and nacks for which a settlement waits. Fewer are no burst, and more justify a log entry at once.
const BURST: Range<usize> = 4..256;

/// The longest wait, however slow the last settlement was.
const WAIT_MAX: Duration = Duration::from_millis(10);

/// Consecutive waits without a new ack, after which waiting is suspended. A subscriber that awaits each batch of acks
/// never sends more in time.
const MISSES_MAX: u32 = 3;

/// Settlements for which waiting is suspended.
const SUSPENSION: u32 = 32;

/// Batches acks: a settlement waits for more up to twice as long as the previous settlement took.
#[derive(Default)]
pub(super) struct AckBatching {
    /// Settlements of an ordered subscription never wait: the next message of each key would wait with them.
    is_ordered: bool,
    proposed_at: Option<Instant>,
    wait_limit: Duration,
    /// The end of the current wait, and the acks at its start.
    wait: Option<(Instant, usize)>,
    misses: u32,
    suspended_for: u32,
}

impl AckBatching {
    pub(super) fn new(is_ordered: bool) -> Self {
        Self { is_ordered, ..Self::default() }
    }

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
        self.proposed_at = (!self.is_ordered).then_some(now);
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

    /// The state and the time after a settlement that took `round`.
    fn after(round: Duration) -> (AckBatching, Instant) {
        let mut gathering = AckBatching::default();
        let start = Instant::now();
        gathering.proposed(start);
        gathering.committed(start + round);
        (gathering, start + round)
    }

    #[test]
    fn acks_are_batched_for_twice_the_last_commit_latency_up_to_a_limit() {
        for (round, wait) in [(3 * MS, 6 * MS), (1_000 * MS, WAIT_MAX)] {
            let (mut gathering, now) = after(round);
            assert!(gathering.holds(now, 10, 100));
            assert!(gathering.holds(now + wait - MS, 20, 90), "more acks don't extend the wait");
            assert_eq!(gathering.until(), Some(now + wait));
            assert!(!gathering.holds(now + wait, 20, 90));
            assert_eq!(gathering.until(), None);
            assert!(gathering.holds(now + wait, 10, 100), "the wait gained acks, so the next burst waits too");
        }
    }

    #[test]
    fn an_ack_batch_is_proposed_early_when_it_is_full_or_nothing_is_in_flight() {
        for (acks, in_flight) in [(110, 0), (BURST.end, 1_000)] {
            let (mut gathering, now) = after(3 * MS);
            assert!(gathering.holds(now, 10, 100));
            assert!(!gathering.holds(now, acks, in_flight));
        }
    }

    #[test]
    fn ack_batching_does_not_delay_single_acks_first_acks_or_ordered_subscriptions() {
        let (mut gathering, now) = after(3 * MS);
        assert!(!gathering.holds(now, 1, 1_000));
        assert!(!AckBatching::default().holds(now, 10, 100));
        let mut ordered = AckBatching::new(true);
        ordered.proposed(now);
        ordered.committed(now + 3 * MS);
        assert!(!ordered.holds(now + 3 * MS, 10, 100));
    }

    #[test]
    fn ack_batching_is_suspended_when_waiting_collects_no_further_acks() {
        let (mut gathering, mut now) = after(3 * MS);
        let mut waits = 0;
        for _ in 0..10 * SUSPENSION {
            while gathering.holds(now, 100, 900) {
                now = gathering.until().expect("it waits");
                waits += 1;
            }
            gathering.proposed(now);
            now += 3 * MS;
            gathering.committed(now);
        }
        assert_eq!(waits, MISSES_MAX + 9, "one more try after each suspension");
    }
}
