//! [`Clock`]: the monotonic time and the wall-clock time of a dispatch actor.

use std::sync::Arc;
use std::time::Duration;

use quorate_consensus::Env;
use tokio::time::Instant;

/// A smaller difference between the two clocks is ignored. It can come from rounding, or from the time between the
/// two readings, and would make the same event show different times.
const STEP_MS_MIN: u64 = 100;

/// A monotonic clock for leases and retries, unaffected by changes of the wall clock. It begins at the time of day.
pub(super) struct Clock {
    begun: Instant,
    begun_ms: u64,
    env: Arc<dyn Env>,
}

impl Clock {
    pub(super) fn new(env: Arc<dyn Env>) -> Self {
        Self { begun: Instant::now(), begun_ms: env.wall_clock_ms(), env }
    }

    pub(super) fn now_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.begun_ms.saturating_add(elapsed)
    }

    /// The wall-clock time, for delays and expiry.
    pub(super) fn time_of_day_ms(&self) -> u64 {
        self.env.wall_clock_ms()
    }

    /// How far the wall clock has stepped forward since this clock began, as it does when a suspended machine resumes.
    /// A backward step is negative. Adding it to a time on the scale of [`Clock::now_ms`] gives the time of day.
    pub(super) fn step_ms(&self) -> i64 {
        let step_ms = self.time_of_day_ms().wrapping_sub(self.now_ms()).cast_signed();
        if step_ms.unsigned_abs() < STEP_MS_MIN { 0 } else { step_ms }
    }

    /// Converts a time on the scale of [`Clock::now_ms`] to an instant for a timer.
    pub(super) fn at(&self, ms: u64) -> Instant {
        self.begun + Duration::from_millis(ms.saturating_sub(self.begun_ms))
    }
}
