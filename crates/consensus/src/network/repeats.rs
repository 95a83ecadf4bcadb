//! Rate-limits repeated log lines: an event is logged at once, then at growing intervals.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// Interval between an event's first two log lines. Doubles after each line.
const PAUSE_MIN: Duration = Duration::from_secs(10);
/// Maximum interval between two log lines of one event.
const PAUSE_MAX: Duration = Duration::from_secs(3_600);
/// An event that hasn't occurred for this long counts as new.
const FORGET_AFTER: Duration = Duration::from_secs(60);
/// Maximum distinct events tracked. Limited because any connecting peer can influence their text.
const EVENTS_MAX: usize = 1_024;

/// Decides when to log a repeated event: at once, then at growing intervals. Events are keyed by node and text.
#[derive(Default)]
pub struct Repeats {
    events: Mutex<BTreeMap<(u64, String), Event>>,
}

struct Event {
    /// Occurrences since the last log line.
    times: u64,
    last: Instant,
    log_at: Instant,
    pause: Duration,
}

impl Repeats {
    /// Records an event that concerns `node`, or no node (0). If a log line is due, returns the occurrences since the
    /// last one.
    #[must_use]
    pub fn note(&self, node: u64, what: &str) -> Option<u64> {
        let now = Instant::now();
        let mut events = self.events.lock();
        events.retain(|_, event| event.last + FORGET_AFTER > now);
        let key = (node, what.to_owned());
        if events.len() >= EVENTS_MAX && !events.contains_key(&key) {
            return None;
        }
        let event = events.entry(key).or_insert(Event { times: 0, last: now, log_at: now, pause: PAUSE_MIN });
        event.times += 1;
        event.last = now;
        if now < event.log_at {
            return None;
        }
        event.log_at = now + event.pause;
        event.pause = (event.pause * 2).min(PAUSE_MAX);
        Some(std::mem::take(&mut event.times))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_event_is_logged_at_growing_intervals_with_its_count() {
        let repeats = Repeats::default();
        let begun = Instant::now();
        let mut logged = Vec::new();
        while begun.elapsed() < Duration::from_secs(100) {
            logged.extend(repeats.note(3, "refused").map(|times| (begun.elapsed().as_secs(), times)));
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        assert_eq!(logged, [(0, 1), (10, 100), (30, 200), (70, 400)]);
        assert_eq!(repeats.note(4, "refused"), Some(1), "another node is another event");
        tokio::time::sleep(FORGET_AFTER).await;
        assert_eq!(repeats.note(3, "refused"), Some(1), "an event that recurs after a pause is logged at once");
    }

    #[tokio::test(start_paused = true)]
    async fn the_number_of_tracked_events_is_limited() {
        let repeats = Repeats::default();
        let logged = (0..2 * EVENTS_MAX).filter(|number| repeats.note(1, &number.to_string()).is_some()).count();
        assert_eq!(logged, EVENTS_MAX);
    }
}
