//! [`Pace`]: measures how fast the application finishes messages, and sizes the default prefetch window from that.
//!
//! A small window leaves the backlog to other workers, but a fast handler would then wait for the node most of the
//! time. So the window holds the work of about 100 ms. Only the time in which the application has unfinished messages
//! counts. Otherwise, a slow network would keep the window small, and the small window would keep the rate low.

use std::time::Duration;

use tokio::time::Instant;

/// The smallest window has this many messages for each concurrent handler.
pub(super) const MESSAGES_PER_HANDLER: u32 = 4;

/// The largest window, unless the concurrency needs more.
pub(super) const WINDOW_MAX: u32 = 1_000;

const WORK_AHEAD: Duration = Duration::from_millis(100);

/// The limits of one adjustment, so that neither a few quick messages nor one hiccup decide the window.
const GROWTH_FACTOR_MAX: u32 = 4;
const SHRINK_FACTOR_MAX: u32 = 2;

#[derive(Debug, Default)]
pub(super) struct Pace {
    window: u32,
    /// The deliveries that have no ack or nack yet.
    pub(super) unfinished: u32,
    /// The deliveries that the application has finished since the last adjustment.
    finished: u32,
    /// The time with unfinished deliveries since the last adjustment, up to `busy_since`.
    busy: Duration,
    busy_since: Option<Instant>,
}

impl Pace {
    pub(super) fn arrived(&mut self, now: Instant) {
        self.unfinished += 1;
        self.busy_since.get_or_insert(now);
    }

    /// Records a delivery's ack or nack. A delivery that is returned untouched says nothing about the speed.
    pub(super) fn ended(&mut self, was_handled: bool) {
        self.unfinished = self.unfinished.saturating_sub(1);
        self.finished = self.finished.saturating_add(was_handled.into());
        if let Some(since) = self.busy_since.take_if(|_| self.unfinished == 0) {
            self.busy += since.elapsed();
        }
    }

    /// Returns the window. Adjusts it after each windowful of messages, or after `WORK_AHEAD` of work.
    pub(super) fn window(&mut self, minimum: u32) -> u32 {
        let now = Instant::now();
        let busy = self.busy + self.busy_since.map_or(Duration::ZERO, |since| now - since);
        self.window = self.window.max(minimum);
        if self.finished >= self.window || busy >= WORK_AHEAD {
            let capacity = u128::from(self.finished) * WORK_AHEAD.as_micros() / busy.as_micros().max(1);
            self.window = u32::try_from(capacity)
                .unwrap_or(u32::MAX)
                .clamp(self.window / SHRINK_FACTOR_MAX, self.window.saturating_mul(GROWTH_FACTOR_MAX))
                .clamp(minimum, WINDOW_MAX.max(minimum));
            self.finished = 0;
            self.busy = Duration::ZERO;
            self.busy_since = self.busy_since.map(|_| now);
        }
        self.window
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Handles `rounds` windowfuls, each of which arrives a second after the previous one has ended.
    async fn window_after(pace: &mut Pace, rounds: u32, time_per_message: Duration) -> u32 {
        for _ in 0..rounds {
            tokio::time::advance(Duration::from_secs(1)).await;
            let window = pace.window(4);
            (0..window).for_each(|_| pace.arrived(Instant::now()));
            for _ in 0..window {
                tokio::time::advance(time_per_message).await;
                pace.ended(true);
                pace.window(4);
            }
        }
        pace.window(4)
    }

    #[tokio::test(start_paused = true)]
    async fn the_window_follows_the_speed_of_the_handlers_however_slow_the_network_is() {
        let mut pace = Pace::default();
        assert_eq!(window_after(&mut pace, 3, Duration::from_millis(50)).await, 4);
        assert_eq!(window_after(&mut pace, 4, Duration::ZERO).await, WINDOW_MAX);
        assert_eq!(window_after(&mut pace, 2, Duration::from_millis(2)).await, 50);
        assert_eq!(window_after(&mut pace, 1, Duration::from_secs(1)).await, 4);
    }
}
