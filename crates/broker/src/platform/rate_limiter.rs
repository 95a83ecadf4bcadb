//! [`RateLimiter`]: limits the rate of background work.

use std::time::Duration;

use tokio::time::Instant;

/// Work sleeps only once it is more than this far ahead of its rate, so that small steps don't each need a timer.
const AHEAD_MAX: Duration = Duration::from_millis(4);

/// Limits a rate of bytes.
pub(crate) struct RateLimiter {
    bytes_per_second: u64,
    until: Instant,
}

impl RateLimiter {
    pub(crate) fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), until: Instant::now() }
    }

    /// Accounts for `bytes` of work, and sleeps if the work is ahead of the rate.
    pub(crate) async fn spend(&mut self, bytes: u64) {
        let now = Instant::now();
        let cost = Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
        self.until = self.until.max(now.checked_sub(4 * AHEAD_MAX).unwrap_or(now)) + cost;
        if self.until > now + AHEAD_MAX {
            tokio::time::sleep_until(self.until).await;
        }
    }
}
