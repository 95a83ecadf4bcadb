//! A subscription's backlog and delivery counters.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_types::forecast::{Accuracy, BacklogForecast};

use super::Subscription;
use crate::wire::duration;

/// The status of one partition of a subscription, as reported by its leader.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionPartitionStatus {
    /// Partition number, from 0.
    pub partition: u32,
    /// The partition's statistics; `None` if the leader didn't answer in time.
    pub numbers: Option<SubscriptionNumbers>,
}

/// A subscription's backlog and delivery counters. Totals count from its creation.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SubscriptionNumbers {
    /// Unsettled messages, including in-flight and delayed ones.
    pub backlog_messages: u64,
    /// How long the oldest due message has waited: since its publish time, or its delivery time if that is later.
    pub oldest_unacknowledged_age: Option<Duration>,
    /// Messages that are in flight: delivered, and not settled.
    pub in_flight_messages: u64,
    /// Messages that wait for their next attempt.
    pub delayed_messages: u64,
    /// Messages acknowledged.
    pub acknowledged_total: u64,
    /// Failed attempts after which the message was delivered again, or will be.
    pub redelivered_total: u64,
    /// Messages that were dead-lettered.
    pub dead_lettered_total: u64,
    /// Messages that retention removed before they were settled.
    pub lost_total: u64,
    /// Dead letters that aren't in the dead-letter topic yet.
    pub dead_letters_waiting: u64,
    /// Number of connected subscriber streams. For several partitions, the maximum over them.
    pub subscribers: u32,
    /// A histogram of unsettled messages by failed attempts. The keys are upper limits: 1, 2, 5, 10, 20, 50, 100 and
    /// [`u32::MAX`].
    pub attempts: BTreeMap<u32, u64>,
    /// Two counts per priority: messages that are deliverable, in flight or awaiting a retry; and messages whose
    /// delivery time hasn't come.
    pub depths: BTreeMap<u32, (u64, u64)>,
    /// Whether `depths` is incomplete, because too many messages have a priority or a delivery time.
    pub depths_partial: bool,
}

/// The numbers of messages that a subscription has settled without an acknowledgement or a dead letter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkippedTotals {
    /// Messages that the filter didn't match.
    pub filtered: u64,
    /// Messages that expired before they were acknowledged.
    pub expired: u64,
    /// Messages that were cancelled.
    pub cancelled: u64,
}

impl Subscription {
    /// Combines the statistics of all partitions that answered. [`Subscription::partition_status`] shows which didn't.
    #[must_use]
    pub fn numbers(&self) -> SubscriptionNumbers {
        let all = self.partition_status.iter().filter_map(|status| status.numbers.as_ref());
        all.fold(SubscriptionNumbers::default(), SubscriptionNumbers::with)
    }

    /// The accuracy of the backlog and its age, over all partitions.
    #[must_use]
    pub fn accuracy(&self) -> Accuracy {
        let may_be_more = self.partition_status.iter().any(|it| it.numbers.is_none());
        self.progress.values().map(|it| it.accuracy).fold(Accuracy { may_be_more, may_be_less: false }, Accuracy::with)
    }

    /// Returns the forecast of when all partitions will have caught up, and when the first partition will lose
    /// messages.
    #[must_use]
    pub fn forecast(&self) -> BacklogForecast {
        let all = self.partition_status.iter().map(|it| self.progress.get(&it.partition));
        all.map(|it| it.map(|it| it.forecast).unwrap_or_default()).reduce(BacklogForecast::with).unwrap_or_default()
    }

    /// Sums the skipped messages of all partitions that answered.
    #[must_use]
    pub fn skipped_totals(&self) -> SkippedTotals {
        self.skipped.values().fold(SkippedTotals::default(), |sum, more| SkippedTotals {
            filtered: sum.filtered + more.filtered,
            expired: sum.expired + more.expired,
            cancelled: sum.cancelled + more.cancelled,
        })
    }
}

impl From<&pb::SubscriptionPartitionStatus> for SkippedTotals {
    fn from(status: &pb::SubscriptionPartitionStatus) -> Self {
        Self { filtered: status.filtered_total, expired: status.expired_total, cancelled: status.cancelled_total }
    }
}

impl SubscriptionNumbers {
    fn with(self, other: &Self) -> Self {
        let mut attempts = self.attempts;
        for (bound, messages) in &other.attempts {
            *attempts.entry(*bound).or_default() += messages;
        }
        let mut depths = self.depths;
        for (priority, (ready, waiting)) in &other.depths {
            let depth = depths.entry(*priority).or_default();
            *depth = (depth.0 + ready, depth.1 + waiting);
        }
        Self {
            backlog_messages: self.backlog_messages + other.backlog_messages,
            // `None` is less than any age.
            oldest_unacknowledged_age: self.oldest_unacknowledged_age.max(other.oldest_unacknowledged_age),
            in_flight_messages: self.in_flight_messages + other.in_flight_messages,
            delayed_messages: self.delayed_messages + other.delayed_messages,
            acknowledged_total: self.acknowledged_total + other.acknowledged_total,
            redelivered_total: self.redelivered_total + other.redelivered_total,
            dead_lettered_total: self.dead_lettered_total + other.dead_lettered_total,
            lost_total: self.lost_total + other.lost_total,
            dead_letters_waiting: self.dead_letters_waiting + other.dead_letters_waiting,
            subscribers: self.subscribers.max(other.subscribers),
            attempts,
            depths,
            depths_partial: self.depths_partial || other.depths_partial,
        }
    }
}

impl From<pb::SubscriptionPartitionStatus> for SubscriptionPartitionStatus {
    fn from(status: pb::SubscriptionPartitionStatus) -> Self {
        let numbers = SubscriptionNumbers {
            backlog_messages: status.backlog_messages,
            oldest_unacknowledged_age: status.oldest_unacknowledged_age.map(duration),
            in_flight_messages: status.in_flight_messages,
            delayed_messages: status.delayed_messages,
            acknowledged_total: status.acknowledged_total,
            redelivered_total: status.redelivered_total,
            dead_lettered_total: status.dead_lettered_total,
            lost_total: status.lost_total,
            dead_letters_waiting: status.dead_letters_waiting,
            subscribers: status.subscribers,
            attempts: status.attempts.iter().map(|bucket| (bucket.attempts_max, bucket.messages)).collect(),
            depths: status.depths.iter().map(|depth| (depth.priority, (depth.ready, depth.waiting))).collect(),
            depths_partial: status.depths_partial,
        };
        Self { partition: status.partition, numbers: (!status.unavailable).then_some(numbers) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn partition_statistics_are_summed_and_the_oldest_age_is_kept() {
        let wire = |partition, backlog_messages, age_s: Option<i64>, unavailable| pb::SubscriptionPartitionStatus {
            partition,
            backlog_messages,
            oldest_unacknowledged_age: age_s.map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
            subscribers: partition + 1,
            unavailable,
            attempts: vec![pb::AttemptsBucket { attempts_max: 2, messages: 1 }],
            depths: vec![pb::PriorityDepth { priority: 7, ready: 1, waiting: 2 }],
            ..Default::default()
        };
        let status = [wire(0, 2, Some(5), false), wire(1, 0, None, false), wire(2, 9, Some(99), true)];
        let status = status.into_iter().map(SubscriptionPartitionStatus::from).collect();
        let subscription = Subscription { partition_status: status, ..Subscription::default() };
        let expected = SubscriptionNumbers {
            backlog_messages: 2,
            oldest_unacknowledged_age: Some(Duration::from_secs(5)),
            subscribers: 2,
            attempts: BTreeMap::from([(2, 2)]),
            depths: BTreeMap::from([(7, (2, 4))]),
            ..SubscriptionNumbers::default()
        };
        assert_eq!(subscription.numbers(), expected);
        assert_eq!(subscription.partition_status[2].numbers, None);
    }
}
