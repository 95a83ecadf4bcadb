//! Counters and latency histograms, shared by all publishers or all readers of a run.

use hdrhistogram::Histogram;
use quorate_client::{ClientError, Executed, PublishError, Published};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};

/// Largest recorded latency, one hour. Longer ones are clamped.
const LATENCY_MAX_US: u64 = 3_600_000_000;

/// Significant digits of recorded latencies.
const DIGITS: u8 = 3;

/// A shared [`Tally`]. The lock is never held across an `await`.
#[derive(Clone)]
pub(super) struct SharedTally(Arc<Mutex<Tally>>);

/// Totals of the measurement. Warm-up messages count only in `warm_up`.
pub(super) struct Tally {
    pub(super) latency: Histogram<u64>,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) warm_up: u64,
    pub(super) duplicates: u64,
    /// The number of messages that certainly weren't stored, by error reason.
    pub(super) failed: BTreeMap<String, u64>,
    /// The number of messages that may or may not have been stored, by error reason.
    pub(super) unknown: BTreeMap<String, u64>,
    /// When the last message was counted.
    pub(super) last: Option<Instant>,
    second: Second,
}

/// Counts since the last call of [`SharedTally::end_second`].
pub(super) struct Second {
    pub(super) latency: Histogram<u64>,
    pub(super) messages: u64,
    pub(super) bytes: u64,
    pub(super) failed: u64,
    pub(super) unknown: u64,
}

/// The start time and size of a message in flight.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sent {
    /// The time from which the latency counts: the scheduled send time, or without `--rate` the actual one.
    pub(super) since: Instant,
    pub(super) bytes: u64,
    /// Whether the message counts in the results. Those of the warm-up don't.
    pub(super) measured: bool,
}

impl SharedTally {
    pub(super) fn new() -> SharedTally {
        SharedTally(Arc::new(Mutex::new(Tally::new())))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Tally> {
        self.0.lock()
    }

    /// Returns and resets the counts of the current second.
    pub(super) fn end_second(&self) -> Second {
        let fresh = Second::new();
        std::mem::replace(&mut self.lock().second, fresh)
    }
}

impl Tally {
    fn new() -> Tally {
        Tally {
            latency: histogram(),
            messages: 0,
            bytes: 0,
            warm_up: 0,
            duplicates: 0,
            failed: BTreeMap::new(),
            unknown: BTreeMap::new(),
            last: None,
            second: Second::new(),
        }
    }

    /// Records the outcome of a publish. Errors count during the warm-up, too.
    pub(super) fn outcome(&mut self, sent: Sent, now: Instant, outcome: &Result<Published, PublishError>) {
        match outcome {
            Ok(published) => {
                self.duplicates += u64::from(published.duplicate);
                self.arrived(sent, now);
            }
            Err(error) => self.problem(error),
        }
    }

    /// Records a call that failed, or whose outcome is unknown.
    pub(super) fn call_failed(&mut self, error: &ClientError) {
        let errors = if error.executed() == Executed::No { &mut self.failed } else { &mut self.unknown };
        *errors.entry(error.reason().to_owned()).or_default() += 1;
    }

    /// Records a message that was acknowledged or received, with its latency from the scheduled send time.
    pub(super) fn arrived(&mut self, sent: Sent, now: Instant) {
        if !sent.measured {
            self.warm_up += 1;
            return;
        }
        let micros = micros(now.saturating_duration_since(sent.since));
        self.latency.saturating_record(micros);
        self.second.latency.saturating_record(micros);
        self.counted(1, sent.bytes, now);
    }

    /// Counts messages without recording a latency.
    pub(super) fn counted(&mut self, messages: u64, bytes: u64, now: Instant) {
        self.messages += messages;
        self.bytes += bytes;
        self.second.messages += messages;
        self.second.bytes += bytes;
        self.last = Some(now);
    }

    pub(super) fn problems(&self) -> u64 {
        self.failed.values().chain(self.unknown.values()).sum()
    }

    fn problem(&mut self, error: &PublishError) {
        let (reasons, second) = if error.is_unknown() {
            (&mut self.unknown, &mut self.second.unknown)
        } else {
            (&mut self.failed, &mut self.second.failed)
        };
        *reasons.entry(error.reason().to_owned()).or_default() += 1;
        *second += 1;
    }
}

impl Second {
    fn new() -> Second {
        Second { latency: histogram(), messages: 0, bytes: 0, failed: 0, unknown: 0 }
    }
}

fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, LATENCY_MAX_US, DIGITS).expect("the bounds are constants that fit")
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::bench::options::Load;
    use crate::commands::bench::payload::Payload;
    use crate::commands::bench::schedule::Schedule;
    use crate::commands::publish::Codec;

    const MS: Duration = Duration::from_millis(1);

    /// Simulates one publisher that sends 100 messages a second, with one in flight. The cluster answers in 1 ms, but
    /// stalls for the third second. `since` chooses whether latency counts from a message's due time or its send time.
    fn with_a_stall(since: impl Fn(Duration, Duration) -> Duration) -> Tally {
        let load = Load { rate: Some(100), ..Load::filling(1000, 100, Payload::Hex, Codec::None) };
        let schedule = Schedule::of(&load).expect("there is a rate");
        let begin = Instant::now();
        let mut tally = Tally::new();
        let mut free_at = Duration::ZERO;
        for number in 0..1000 {
            let due = schedule.due_at(0, number);
            let sent = due.max(free_at);
            let stalled = (2000 * MS..3000 * MS).contains(&sent);
            free_at = if stalled { 3001 * MS } else { sent + MS };
            let sent = Sent { since: begin + since(due, sent), bytes: 100, measured: true };
            tally.arrived(sent, begin + free_at);
        }
        tally
    }

    #[test]
    fn a_stall_raises_the_latency_of_every_message_scheduled_during_it() {
        let honest = with_a_stall(|due, _| due);
        let over_100_ms = |tally: &Tally| tally.messages - tally.latency.count_between(0, 100_000);
        // 100 messages were due during the stall. About as many waited over 100 ms, because the backlog also takes 100
        // ms to clear.
        let late = over_100_ms(&honest);
        assert!((90..=110).contains(&late), "{late}");
        assert!(honest.latency.value_at_quantile(0.95) > 400_000, "{}", honest.latency.value_at_quantile(0.95));
        assert!(honest.latency.max() >= 1_000_000);
        assert!(honest.latency.value_at_quantile(0.5) < 2_000);

        // Measured from the actual send, only one message of a thousand shows the stall.
        let flattering = with_a_stall(|_, sent| sent);
        assert_eq!(over_100_ms(&flattering), 1);
        assert!(flattering.latency.value_at_quantile(0.99) < 2_000);
    }

    #[test]
    fn warm_up_messages_are_excluded_from_throughput_and_latency() {
        let mut tally = Tally::new();
        let now = Instant::now();
        tally.arrived(Sent { since: now, bytes: 10, measured: false }, now + MS);
        tally.arrived(Sent { since: now, bytes: 10, measured: true }, now + MS);
        assert_eq!((tally.warm_up, tally.messages, tally.bytes, tally.latency.len()), (1, 1, 10, 1));
    }

    #[test]
    fn end_second_resets_only_the_per_second_counts() {
        let tally = SharedTally::new();
        let now = Instant::now();
        tally.lock().arrived(Sent { since: now, bytes: 7, measured: true }, now + 5 * MS);
        let first = tally.end_second();
        assert_eq!((first.messages, first.bytes, first.latency.len()), (1, 7, 1));
        assert_eq!(tally.end_second().messages, 0);
        assert_eq!(tally.lock().messages, 1);
    }
}
