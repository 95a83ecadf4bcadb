//! Divides the prefetch window among the streams, and returns the messages that a shrunken window has no room for.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use super::Worker;
use crate::subscriber::in_flight::DeliveryNumber;
use crate::subscriber::pace::{MESSAGES_PER_HANDLER, WINDOW_MAX};

/// How long messages wait beyond the window before they go to other subscribers.
const SURPLUS_WAIT_MAX: Duration = Duration::from_secs(1);

impl Worker {
    /// Returns how many unsettled messages each of this many streams may have.
    pub(super) fn credit_per_stream(&mut self, streams: usize, taken: DeliveryNumber) -> u32 {
        let streams = saturated(streams).max(1);
        if let Some(limit) = self.settings.outstanding_messages {
            return (limit / streams).max(1);
        }

        let running = &self.running;
        if running.has_handlers.load(Ordering::Relaxed) {
            let concurrency = saturated(running.concurrency.load(Ordering::Relaxed));
            let window = self.pace.window(concurrency.saturating_mul(MESSAGES_PER_HANDLER));
            running.window.store(window as usize, Ordering::Relaxed);
            // All the work may be on one stream, which must then keep every handler busy, also beside a busy key.
            let waiting = saturated(running.waiting_for_keys.load(Ordering::Relaxed));
            return (window / streams).max(concurrency.saturating_add(waiting).min(window));
        }

        let batch_size = saturated(running.batch_size.load(Ordering::Relaxed)).max(1);
        let window = self.pace.window(batch_size.saturating_mul(MESSAGES_PER_HANDLER).min(WINDOW_MAX));
        // An application may collect many messages before it settles any. Those must not use up the window.
        let prefetched = self.next_number.0.saturating_sub(taken.max(self.released_upto).0);
        let held = self.pace.unfinished.saturating_sub(saturated(prefetched));
        (window / streams).max(1).saturating_add(held).min(WINDOW_MAX / streams).max(1)
    }

    pub(super) fn resize_windows(&mut self, taken: DeliveryNumber) {
        if self.settings.outstanding_messages.is_none() {
            let credit = self.credit_per_stream(self.assignment.stream_count(), taken);
            self.assignment.streams_mut().for_each(|stream| stream.window.resize(credit));
        }
    }

    /// Credit can't be revoked, so a subscriber whose handlers have slowed down may get far more than its window. It
    /// returns those messages, and doesn't grant their credit again.
    pub(super) fn return_surplus(&mut self, now: Instant, taken: DeliveryNumber) {
        if !self.assignment.streams_mut().any(|stream| stream.window.is_shrinking()) {
            return;
        }
        let window: u64 = self.assignment.streams_mut().map(|stream| u64::from(stream.window.size())).sum();
        let oldest = (taken.0..self.next_number.0).find_map(|number| self.in_flight.get(&DeliveryNumber(number)));
        let has_waited = oldest.is_some_and(|entry| now >= entry.since + SURPLUS_WAIT_MAX);
        if has_waited && self.next_number.0 > taken.0 + 2 * window {
            self.return_prefetched();
        }
    }
}

fn saturated(count: impl TryInto<u32>) -> u32 {
    count.try_into().unwrap_or(u32::MAX)
}
