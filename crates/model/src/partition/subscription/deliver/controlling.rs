//! Applies a pause, the circuit breaker and redrives to the dispatcher.

use super::breaker::Breaker;
use super::leases::Lease;
use super::{Dispatcher, LeaseId, Position, Retry};
use crate::controls::BreakerPolicy;

impl Dispatcher {
    /// Pauses or resumes deliveries, and sets the circuit breaker. Any change closes the breaker.
    pub fn set_controls(&mut self, paused: bool, policy: Option<BreakerPolicy>, now_ms: u64) {
        if (paused, policy) != (self.is_paused, self.breaker.as_ref().map(|breaker| breaker.policy)) {
            self.is_paused = paused;
            self.breaker = policy.map(|policy| Breaker::new(policy, now_ms));
        }
    }

    /// Whether the subscription is paused.
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// Whether expired messages are settled even without a subscriber; see [`Dispatcher::set_expiring`].
    pub fn is_expiring(&self) -> bool {
        self.is_expiring
    }

    /// Schedules a settled message that the state machine has redriven.
    pub fn redrive(&mut self, position: Position, retry: Retry) {
        if position.offset() < self.floor || !self.is_settled(position) {
            return;
        }
        self.settled.entry(position.lane).or_default().remove(position.place);
        if let Some(key) = retry.key.filter(|_| self.rules.ordered) {
            self.key_queues.mark_outstanding(key, position);
        }
        self.schedule.insert((retry.due_ms, position));
        self.retries.insert(position, retry);
    }

    /// Whether neither a pause nor the breaker holds deliveries back.
    pub(super) fn may_deliver(&self, now_ms: u64) -> bool {
        !self.is_paused && self.breaker.as_ref().is_none_or(|breaker| breaker.allows(&self.leases, now_ms))
    }

    pub(super) fn is_breaker_open(&self) -> bool {
        self.breaker.as_ref().is_some_and(Breaker::is_open)
    }

    /// Reports an acknowledged delivery to the breaker.
    pub(super) fn record_success(&mut self, lease: LeaseId, position: Position, delivered_ms: u64) {
        if let Some(breaker) = self.breaker.as_mut().filter(|_| !self.is_paused) {
            breaker.succeeded(lease, position, delivered_ms);
        }
    }

    /// Reports a failed delivery to the breaker. Returns whether it counts as an attempt.
    pub(super) fn record_failure(&mut self, lease: LeaseId, held: &Lease, now_ms: u64) -> bool {
        if let Some(breaker) = self.breaker.as_mut().filter(|_| !self.is_paused) {
            breaker.failed(lease, held, now_ms);
        }
        !self.is_paused && !self.is_breaker_open()
    }
}
