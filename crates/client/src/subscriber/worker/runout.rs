//! Keeps the application from starting a prefetched message whose lease has run out by this client's clock. Another
//! worker may have the message by then, and even later messages of its key.
//!
//! When a frozen process continues, the application may run before the worker task. So the worker publishes the time
//! up to which its prefetched messages may start, and the application compares that with the clock.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::Worker;
use crate::subscriber::in_flight::DeliveryNumber;

/// For this long after a freeze, an arriving delivery may have waited in the socket since the freeze began.
const SOCKET_DRAIN_TIME: Duration = Duration::from_millis(200);

impl Worker {
    /// Recognises a freeze by a gap in the checks of the leases that is as long as a lease.
    pub(super) fn note_freeze(&mut self, now: Instant) {
        if now >= self.lease_check.at + self.settings.ack_deadline {
            self.draining_until = Some(now + SOCKET_DRAIN_TIME);
        }
    }

    /// Returns the end of the leases of the deliveries that arrive now, after which they can't start.
    pub(super) fn lease_arrivals(&mut self, now: Instant) -> Instant {
        self.note_freeze(now);
        let may_be_old = self.draining_until.is_some_and(|until| now < until);
        let lease_end = if may_be_old { now } else { now + self.settings.ack_deadline };
        if self.pace.unfinished == 0 {
            self.control.prefetch.allow_starts_until(Some(lease_end));
        } else {
            self.control.prefetch.forbid_starts_from(lease_end);
        }
        lease_end
    }

    /// Returns the prefetched deliveries whose leases have run out, and allows the others to start.
    pub(super) fn return_run_out(&mut self, now: Instant, taken: DeliveryNumber) {
        let adopted: BTreeSet<_> = self.running.all().iter().map(|run| run.newest()).collect();
        let mut run_out = Vec::new();
        let mut earliest_end: Option<Instant> = None;
        for (number, entry) in &self.in_flight {
            let has_started = entry.batch.as_ref().map_or(*number < taken, |batch| batch.has_started(*number));
            if has_started || entry.is_lost || entry.sent_action.is_some() || adopted.contains(number) {
                continue;
            }
            if entry.lease_end <= now {
                run_out.push(*number);
            } else if earliest_end.is_none_or(|end| entry.lease_end < end) {
                earliest_end = Some(entry.lease_end);
            }
        }
        if !run_out.is_empty() {
            run_out.sort_unstable();
            self.return_unstarted(run_out);
        }
        self.control.prefetch.allow_starts_until(earliest_end);
    }
}
