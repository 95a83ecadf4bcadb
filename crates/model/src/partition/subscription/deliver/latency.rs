//! Measures how long acknowledged messages took.

use super::{Dispatcher, LeaseId, Position};

/// The time until a message's acknowledgement arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckLatency {
    /// The time since the message's publish time.
    pub publish_ms: u64,
    /// The time since the message's last delivery.
    pub delivery_ms: u64,
}

impl Dispatcher {
    /// Records how old a message was at its delivery.
    pub fn set_age(&mut self, lease: LeaseId, age_ms: u64) {
        self.leases.set_age(lease, age_ms);
    }

    /// Counts an ack that arrives at `now_ms` towards its subscriber's speed. Call it before the ack ends the lease.
    /// Returns the message's latency, if it is in flight under this lease.
    pub fn time_ack(&mut self, lease: LeaseId, now_ms: u64) -> Option<AckLatency> {
        let held = self.leases.get(lease)?;
        self.consumers.count_ack(held, now_ms);
        self.sessions.count_ack(held, now_ms);
        Some(AckLatency::new(held.age_ms, held.delivered_ms, now_ms))
    }

    /// Counts an ack that is part of a transaction for the message's consumer. Returns the message's latency, if it is
    /// in flight.
    pub fn latency_at(&mut self, position: Position, now_ms: u64) -> Option<AckLatency> {
        let held = self.leases.get(self.leases.at(position)?)?;
        self.consumers.count_ack(held, now_ms);
        Some(AckLatency::new(held.age_ms, held.delivered_ms, now_ms))
    }
}

impl AckLatency {
    fn new(age_ms: u64, delivered_ms: u64, now_ms: u64) -> Self {
        let delivery_ms = now_ms.saturating_sub(delivered_ms);
        Self { publish_ms: age_ms.saturating_add(delivery_ms), delivery_ms }
    }
}
