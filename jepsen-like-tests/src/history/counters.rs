//! A subscription's message counters for one partition.

use quorate_client::{SkippedTotals, SubscriptionNumbers};
use serde::{Deserialize, Serialize};

/// Numbers of messages by their outcome.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Counters {
    /// Not settled yet.
    pub backlog: u64,
    /// Acknowledged by a subscriber, or routed.
    pub acknowledged: u64,
    /// Not matched by the filter.
    pub filtered: u64,
    /// Expired.
    pub expired: u64,
    /// Dead-lettered.
    pub dead_lettered: u64,
    /// Removed by retention.
    pub lost: u64,
}

impl Counters {
    /// The messages of all outcomes.
    #[must_use]
    pub fn sum(&self) -> u64 {
        self.backlog + self.acknowledged + self.filtered + self.expired + self.dead_lettered + self.lost
    }

    pub(crate) fn of(numbers: &SubscriptionNumbers, skipped: SkippedTotals) -> Self {
        Self {
            backlog: numbers.backlog_messages,
            acknowledged: numbers.acknowledged_total,
            filtered: skipped.filtered,
            expired: skipped.expired,
            dead_lettered: numbers.dead_lettered_total,
            lost: numbers.lost_total,
        }
    }
}
