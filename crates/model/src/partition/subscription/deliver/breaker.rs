//! The circuit breaker of one subscription in one partition (docs/design/failing-consumers.md).
//!
//! ```text
//!  closed ── many different messages fail ──► open ── probe interval ──► probe in flight
//!     ▲                                        ▲────────── it fails ───────────┤
//!     └──────────────────────────── it is acknowledged ────────────────────────┘
//! ```
//!
//! A poison message and an outage both fail every attempt. Only other messages show the difference. So a message
//! counts once in the window, however often it fails, and it becomes a dead letter only after a later delivery has
//! succeeded, or after the breaker has had a probe interval in which to open.
//!
//! A burst of bad messages looks like an outage too. So every other probe is the newest ready message. The breaker
//! takes the failures for such a burst after this sequence: the newest message succeeds, older messages open the
//! breaker again, and the newest message succeeds once more. Failures of the older messages then no longer count.

use std::collections::{BTreeSet, VecDeque};

use super::leases::{Lease, Leases};
use super::{LeaseId, Position};
use crate::controls::BreakerPolicy;
use crate::ids::Offset;
use crate::limits::READ_AHEAD_MAX;

/// The most times that failed probes double the read-ahead. Reading further ahead finds a good message behind a burst
/// of bad ones.
const READ_AHEAD_DOUBLINGS: u32 = 4;

/// The state of a circuit breaker, for monitoring.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum BreakerState {
    /// The subscription has no breaker.
    #[default]
    None,
    /// Messages are delivered.
    Closed,
    /// Only probes are delivered.
    Open {
        /// When the breaker opened.
        since_ms: u64,
        /// Whether a probe is in flight.
        is_probing: bool,
    },
}

#[derive(Clone, Debug)]
pub(super) struct Breaker {
    pub(super) policy: BreakerPolicy,
    /// The latest outcomes, the oldest first.
    window: VecDeque<Sample>,
    /// When the breaker was created, or last closed.
    closed_ms: u64,
    /// The delivery time of the newest delivery that was acknowledged.
    success_ms: u64,
    open: Option<Open>,
    /// The offset of the probe that last closed the breaker. It is forgotten once an older message succeeds.
    closed_by: Option<Offset>,
    /// Failures below this offset belong to a burst of bad messages, and don't count.
    burst_end: Offset,
}

#[derive(Clone, Copy, Debug)]
struct Sample {
    /// The message that failed; `None` for a success.
    failed: Option<Position>,
    time_ms: u64,
}

#[derive(Clone, Debug)]
struct Open {
    since_ms: u64,
    next_probe_ms: u64,
    /// The lease of the last probe. That lease may have ended.
    probe: Option<LeaseId>,
    /// The messages that opened the breaker or were probes. They may be poison, so the next probe is another message if
    /// there is one.
    tried: BTreeSet<Position>,
    failed_probes: u32,
    /// Whether the breaker has opened again only because of messages that are older than the last successful probe.
    suspects_burst: bool,
}

impl Breaker {
    pub(super) fn new(policy: BreakerPolicy, now_ms: u64) -> Self {
        Self {
            policy,
            window: VecDeque::new(),
            closed_ms: now_ms,
            success_ms: 0,
            open: None,
            closed_by: None,
            burst_end: Offset::ZERO,
        }
    }

    pub(super) fn state(&self, leases: &Leases) -> BreakerState {
        self.open.as_ref().map_or(BreakerState::Closed, |open| BreakerState::Open {
            since_ms: open.since_ms,
            is_probing: open.is_probing(leases),
        })
    }

    pub(super) fn is_open(&self) -> bool {
        self.open.is_some()
    }

    /// Whether a message may be delivered now. A probe that ends without a result is replaced at once.
    pub(super) fn allows(&self, leases: &Leases, now_ms: u64) -> bool {
        self.open.as_ref().is_none_or(|open| open.next_probe_ms <= now_ms && !open.is_probing(leases))
    }

    pub(super) fn next_probe_ms(&self) -> Option<u64> {
        self.open.as_ref().map(|open| open.next_probe_ms)
    }

    /// Whether a message has opened the breaker or was a probe.
    pub(super) fn has_tried(&self, position: Position) -> bool {
        self.open.as_ref().is_some_and(|open| open.tried.contains(&position))
    }

    /// Whether the next probe is the newest ready message, instead of the oldest.
    pub(super) fn probes_newest(&self) -> bool {
        self.open.as_ref().is_some_and(|open| (open.failed_probes % 2 == 1) != open.suspects_burst)
    }

    /// The factor by which the read-ahead is raised.
    pub(super) fn read_ahead_factor(&self) -> usize {
        self.open.as_ref().map_or(1, |open| 1 << open.failed_probes.min(READ_AHEAD_DOUBLINGS))
    }

    /// Forgets which messages have been tried, so that each of them can be a probe again.
    pub(super) fn forget_tried(&mut self) {
        self.open.iter_mut().for_each(|open| open.tried.clear());
    }

    /// Records a delivery. While the breaker is open, it is the probe.
    pub(super) fn delivered(&mut self, lease: LeaseId, position: Position) {
        let Some(open) = &mut self.open else { return };
        if open.tried.len() > 2 * READ_AHEAD_MAX {
            open.tried.clear();
        }
        open.tried.insert(position);
        open.probe = Some(lease);
    }

    /// Records an acknowledgement. Only a probe closes the breaker: other deliveries are older than the failures.
    pub(super) fn succeeded(&mut self, lease: LeaseId, position: Position, delivered_ms: u64) {
        self.success_ms = self.success_ms.max(delivered_ms);
        let offset = position.offset();
        self.burst_end = self.burst_end.min(offset);
        self.closed_by.take_if(|probe| offset < *probe);
        match &self.open {
            None => self.push(Sample { failed: None, time_ms: delivered_ms }),
            Some(open) if open.probe == Some(lease) => {
                if open.suspects_burst && self.probes_newest() {
                    self.burst_end = offset;
                }
                self.open = None;
                self.closed_ms = delivered_ms;
                self.closed_by = Some(offset);
            }
            Some(_) => {}
        }
    }

    /// Records a failed attempt, which may open the breaker.
    pub(super) fn failed(&mut self, lease: LeaseId, held: &Lease, now_ms: u64) {
        let next_probe_ms = now_ms.saturating_add(self.policy.probe_interval_ms);
        if let Some(open) = &mut self.open {
            if open.probe == Some(lease) {
                open.next_probe_ms = next_probe_ms;
                open.failed_probes = open.failed_probes.saturating_add(1);
            }
            return;
        }
        // A message that keeps failing while others succeed is no sign of an outage.
        if (held.attempt > 1 && self.success_ms > held.first_delivered_ms) || held.position.offset() < self.burst_end {
            return;
        }
        // A repeated failure of a message adds nothing to the window. It can still open the breaker, because old
        // successes leave the window.
        self.drop_old_successes(now_ms);
        if self.failed_ms(held.position).is_none() {
            self.push(Sample { failed: Some(held.position), time_ms: now_ms });
        }
        let tried: BTreeSet<Position> = self.window.iter().filter_map(|sample| sample.failed).collect();
        if tried.len() >= self.policy.min_failures as usize
            && tried.len() * 100 >= self.window.len() * self.policy.failure_percent as usize
        {
            self.window.clear();
            let suspects_burst = self.closed_by.take().is_some_and(|probe| tried.iter().all(|it| it.offset() < probe));
            let next_probe_ms = if suspects_burst { now_ms } else { next_probe_ms };
            self.burst_end = Offset::ZERO;
            self.open =
                Some(Open { since_ms: now_ms, next_probe_ms, probe: None, tried, failed_probes: 0, suspects_burst });
        }
    }

    /// The earliest time at which a message that has used up its attempts may become a dead letter.
    pub(super) fn dead_letter_from_ms(&self, held: &Lease) -> u64 {
        let failing_ms = self.failed_ms(held.position).unwrap_or(held.first_delivered_ms);
        if self.success_ms > failing_ms {
            return 0;
        }
        failing_ms.max(self.closed_ms).saturating_add(self.policy.probe_interval_ms)
    }

    /// The time of a message's failure, if the window has one.
    fn failed_ms(&self, position: Position) -> Option<u64> {
        self.window.iter().find(|sample| sample.failed == Some(position)).map(|sample| sample.time_ms)
    }

    /// Drops the successes that are older than a probe interval, and all outcomes before them. With little traffic,
    /// they would keep the breaker closed for long.
    fn drop_old_successes(&mut self, now_ms: u64) {
        let oldest_ms = now_ms.saturating_sub(self.policy.probe_interval_ms);
        if let Some(last) = self.window.iter().rposition(|it| it.failed.is_none() && it.time_ms <= oldest_ms) {
            self.window.drain(..=last);
        }
    }

    fn push(&mut self, sample: Sample) {
        if self.window.len() >= self.policy.window as usize {
            self.window.pop_front();
        }
        self.window.push_back(sample);
    }
}

impl Open {
    fn is_probing(&self, leases: &Leases) -> bool {
        self.probe.is_some_and(|probe| leases.get(probe).is_some())
    }
}
