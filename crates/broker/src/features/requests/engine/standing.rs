//! [`Standing`]: a replier's recent results. A replier that keeps failing gets no requests, except for an occasional
//! probe that shows whether it works again (docs/design/failing-consumers.md).

use std::time::Duration;

use tokio::time::Instant;

/// A replier is failing after this many errors in a row. It is reliable if its last 8 answers have fewer errors than
/// this.
const FAILURES_MIN: u32 = 3;

/// A probe is a client's real request, which may fail. So a probe is due only after this many other requests, and after
/// a pause that doubles with each error.
const REQUESTS_PER_PROBE: u64 = 30;
const PROBE_PAUSE_MIN: Duration = Duration::from_millis(250);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(5);

/// With little traffic, a probe is due after this time and this many requests.
const IDLE_PROBE: (Duration, u64) = (Duration::from_secs(30), 4);

pub(super) struct Standing {
    pub(super) concurrency: usize,
    /// The requests that the replier has taken and not answered.
    pub(super) in_flight: usize,
    /// One bit for each of the latest answers. A set bit is an error.
    failures: u8,
    /// The number of errors since the last success.
    streak: u32,
    /// The time of the last error or probe, and the number of requests that the replier's name had got by then.
    tried: (Instant, u64),
}

impl Standing {
    pub(super) fn new(concurrency: usize) -> Self {
        Self { concurrency, in_flight: 0, failures: 0, streak: 0, tried: (Instant::now(), 0) }
    }

    pub(super) fn is_failing(&self) -> bool {
        self.streak >= FAILURES_MIN
    }

    pub(super) fn is_reliable(&self) -> bool {
        self.failures.count_ones() < FAILURES_MIN
    }

    /// Records an answer. `requests` is the number of requests that the replier's name has got so far.
    pub(super) fn count_answer(&mut self, has_failed: bool, requests: u64) {
        self.in_flight = self.in_flight.saturating_sub(1);
        self.failures = self.failures << 1 | u8::from(has_failed);
        self.streak = if has_failed { self.streak.saturating_add(1) } else { 0 };
        if has_failed {
            self.tried = (Instant::now(), requests);
        }
    }

    /// Returns whether this replier is failing and due for a probe. If so, the probe counts as begun.
    pub(super) fn begin_probe(&mut self, requests: u64) -> bool {
        let doublings = self.streak.saturating_sub(FAILURES_MIN).min(8);
        let pause = (PROBE_PAUSE_MIN * (1 << doublings)).min(PROBE_PAUSE_MAX);
        let has_passed = |(time, count)| self.tried.0.elapsed() >= time && requests - self.tried.1 >= count;
        let is_due = self.is_failing()
            && self.in_flight == 0
            && [(pause, REQUESTS_PER_PROBE), IDLE_PROBE].into_iter().any(has_passed);
        if is_due {
            self.tried = (Instant::now(), requests);
        }
        is_due
    }
}
