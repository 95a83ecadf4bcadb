//! How long a node must be healthy before it gets leaderships.

use std::time::Duration;

use quorate_model::sabotage::{Bug, is_planted};
use tokio::time::Instant;

use crate::platform::limits::LEADER_RETURNS_AFTER;

/// The longest time for which a node must be healthy before it gets leaderships again.
const WAIT_MAX: Duration = Duration::from_secs(300);
/// A transfer counts as a success once its target has stayed healthy for this long.
const PROVEN_AFTER: Duration = Duration::from_secs(60);

/// How long one node must be healthy before it gets leaderships. The time doubles when a transfer fails, or when the
/// node becomes unhealthy soon after a transfer.
pub(super) struct Backoff {
    wait: Duration,
    waiting_since: Instant,
    /// When the connection to the node opened. A restart may have cured the node, so it resets the wait.
    connected_at: Option<Instant>,
    /// The time of the last transfer, until the node has stayed healthy for [`PROVEN_AFTER`].
    transferred_at: Option<Instant>,
}

impl Backoff {
    pub(super) fn new(now: Instant) -> Self {
        Self { wait: LEADER_RETURNS_AFTER, waiting_since: now, connected_at: None, transferred_at: None }
    }

    /// Records since when the node is reachable, and when it was last down or slow.
    pub(super) fn observe(&mut self, now: Instant, connected_at: Option<Instant>, unhealthy_at: Option<Instant>) {
        if connected_at.is_some() && connected_at != self.connected_at {
            *self = Self { connected_at, ..Self::new(now) };
        }
        if self.transferred_at.is_some_and(|at| Some(at) <= unhealthy_at) {
            self.on_failure(now);
        } else if self.transferred_at.take_if(|at| now - *at >= PROVEN_AFTER).is_some() {
            self.wait = LEADER_RETURNS_AFTER;
        }
        let unhealthy_at = if connected_at.is_none() { Some(now) } else { unhealthy_at };
        self.waiting_since = self.waiting_since.max(unhealthy_at.unwrap_or(self.waiting_since));
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        now >= self.waiting_since + self.wait
    }

    pub(super) fn on_transfer(&mut self, now: Instant) {
        self.transferred_at = Some(now);
    }

    /// Doubles the wait after a failed transfer, and returns it.
    pub(super) fn on_failure(&mut self, now: Instant) -> Duration {
        if !is_planted(Bug::LeadersFlap) {
            self.wait = (self.wait * 2).min(WAIT_MAX);
            self.waiting_since = now;
            self.transferred_at = None;
        }
        self.wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_for_leaderships_doubles_while_a_node_turns_unhealthy_after_each_transfer_until_it_restarts() {
        let start = Instant::now();
        let mut backoff = Backoff::new(start);
        let mut unhealthy_at = None;
        let mut transfers = Vec::new();
        for second in 0..1_010 {
            let now = start + Duration::from_secs(second);
            backoff.observe(now, Some(start + Duration::from_secs(second / 1_000)), unhealthy_at);
            if backoff.is_over(now) {
                backoff.on_transfer(now);
                unhealthy_at = Some(now);
                transfers.push(second);
            }
        }
        assert_eq!(transfers, [5, 16, 37, 78, 159, 320, 621, 922, 1_005]);
    }
}
