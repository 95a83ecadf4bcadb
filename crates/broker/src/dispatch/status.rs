//! Read-only statistics of a subscription in a partition that this node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::PoisonError;
use std::time::Duration;

use futures::future::OptionFuture;
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::deliver::{BreakerState, Gauges};
use quorate_model::partition::subscription::{Snapshot, SubscriptionState};
use quorate_model::{GroupId, Offset, PartitionId, PartitionMachine, SubscriptionId};
use tokio::time::Instant;

use super::backlog::{Backlog, Unsettled};
use super::depth::{Depth, DepthCounter};
use super::{Connected, Dispatch};
use crate::error::ApiError;
use crate::limits::{DEPTH_ROWS, OLDEST_CACHE_MAX, STATUS_TIMEOUT};
use crate::partition::Partition;

/// The statistics of a subscription in one partition.
#[derive(Clone, Debug)]
pub(crate) struct PartitionStatus {
    pub(crate) partition: u32,
    pub(crate) backlog_messages: u64,
    pub(crate) oldest_unacknowledged_age: Option<Duration>,
    pub(crate) in_flight_messages: u64,
    pub(crate) delayed_messages: u64,
    pub(crate) acknowledged_total: u64,
    pub(crate) redelivered_total: u64,
    pub(crate) dead_lettered_total: u64,
    pub(crate) lost_total: u64,
    pub(crate) filtered_total: u64,
    pub(crate) failed_total: u64,
    pub(crate) expired_total: u64,
    pub(crate) dead_letters_waiting: u64,
    pub(crate) subscribers: u32,
    /// The offset of the oldest unsettled message, or else `end_offset`.
    pub(crate) position_offset: u64,
    pub(crate) end_offset: u64,
    /// The attached sessions, and the workers that have pulled lately.
    pub(crate) consumers: Vec<Connected>,
    pub(crate) is_paused: bool,
    pub(crate) breaker: BreakerState,
    /// The error text of the last nack that had one.
    pub(crate) last_error: String,
    /// A histogram of failed attempts: the upper limit of each bucket, and its messages.
    pub(crate) attempts: Vec<(u32, u64)>,
    /// The backlog by priority, the highest first. Empty unless it was asked for.
    pub(crate) depths: Vec<PriorityDepth>,
    /// Whether `depths` counts only a part of the backlog.
    pub(crate) depths_partial: bool,
}

/// The backlog of one priority.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriorityDepth {
    pub(crate) priority: u8,
    pub(crate) ready: u64,
    /// Delayed messages that aren't due yet.
    pub(crate) waiting: u64,
}

impl Dispatch {
    /// Like [`Dispatch::status`], and also counts the backlog by priority, which reads the index.
    pub(crate) async fn status_in_depth(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
    ) -> PartitionStatus {
        let until = Instant::now() + STATUS_TIMEOUT;
        let (status, backlog) = self.numbers(group, partition, subscription, start, until).await;
        let counting = look(group, subscription, start, |machine, state| DepthCounter::of(group, machine, state));
        let counting = counting.map(|counting| counting.count(group, &backlog, DEPTH_ROWS));
        // Return partial statistics. The failure is logged and handled by the Raft group.
        let Some(Ok(depth)) = OptionFuture::from(counting).await else {
            return PartitionStatus { depths_partial: true, ..status };
        };
        let Depth { ready, waiting, is_partial } = depth;
        let of = |counted: &BTreeMap<u8, u64>, priority| counted.get(&priority).copied().unwrap_or(0);
        let priorities: BTreeSet<u8> = ready.keys().chain(waiting.keys()).copied().collect();
        let depths = priorities.into_iter().rev().map(|priority| PriorityDepth {
            priority,
            ready: of(&ready, priority),
            waiting: of(&waiting, priority),
        });
        let all: u64 = ready.values().chain(waiting.values()).sum();
        let backlog_messages =
            if is_partial { status.backlog_messages } else { backlog.or_in_flight(all, status.in_flight_messages) };
        PartitionStatus { backlog_messages, depths: depths.collect(), depths_partial: is_partial, ..status }
    }

    /// Returns statistics from this replica's applied state. `start` is the subscription's start offset, used if it has
    /// no state here yet. Messages that the filter wasn't evaluated for by `until` count as matching.
    pub(crate) async fn status(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
        until: Instant,
    ) -> PartitionStatus {
        self.numbers(group, partition, subscription, start, until).await.0
    }

    async fn numbers(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
        until: Instant,
    ) -> (PartitionStatus, Backlog) {
        let now_ms = self.cluster.env.wall_clock_ms();
        let standing = look(group, subscription, start, |machine, state| {
            let mut standing = state.standing(machine.log_start()..machine.stable_offset(), machine.deleted(), now_ms);
            if group.has_aborted() {
                let ranges = super::backlog::unsettled_ranges(group, machine, state);
                standing.backlog = ranges.iter().filter_map(|range| range.end.checked_since(range.start)).sum();
                standing.oldest = ranges.first().map(|range| range.start);
            }
            (standing, machine.subscriptions().excluded(subscription), machine.stable_offset())
        });
        let (mut standing, excluded, end) = standing.unwrap_or_default();
        let (gauges, (consumers, last_error)) = self.observed(group.id(), subscription, now_ms).unwrap_or_default();
        let map = self.cluster.map.current();
        let controls = map.controls(subscription);
        let backlog = self.filtered_backlog(group, partition, subscription, start, until).await;
        if let Some(backlog) = &backlog {
            standing.backlog = backlog.messages(gauges.in_flight as u64);
            standing.oldest = backlog.oldest();
        }
        let published_ms = match standing.oldest {
            Some(offset) => self.published_ms(group, subscription, offset).await,
            None => None,
        };
        let age = published_ms.map(|ms| Duration::from_millis(now_ms.saturating_sub(ms)));
        let attempts = standing.attempts.into_iter();
        let status = PartitionStatus {
            partition: partition.index,
            backlog_messages: standing.backlog,
            oldest_unacknowledged_age: age,
            in_flight_messages: gauges.in_flight as u64,
            delayed_messages: standing.delayed,
            acknowledged_total: standing.tally.acknowledged,
            redelivered_total: standing.tally.returned,
            dead_lettered_total: standing.tally.dead_lettered,
            lost_total: standing.tally.lost,
            filtered_total: excluded.filtered,
            failed_total: excluded.failed,
            expired_total: standing.tally.expired,
            dead_letters_waiting: standing.dead_letters_waiting,
            subscribers: u32::try_from(gauges.sessions).unwrap_or(u32::MAX),
            position_offset: standing.oldest.unwrap_or(end).get(),
            end_offset: end.get(),
            consumers,
            is_paused: controls.paused,
            breaker: match gauges.breaker {
                // No actor runs before the first consumer.
                BreakerState::None if controls.breaker.is_some() => BreakerState::Closed,
                state => state,
            },
            last_error,
            attempts: attempts.collect(),
            depths: Vec::new(),
            depths_partial: false,
        };
        (status, backlog.unwrap_or_else(Backlog::unfiltered))
    }

    /// The unsettled messages that a subscription's filter matches; `None` if it has no filter.
    async fn filtered_backlog(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
        until: Instant,
    ) -> Option<Backlog> {
        let map = self.cluster.map.current();
        let info = map.subscription_by_id(subscription).filter(|info| !info.filter.is_empty())?;
        let partition = Partition::of(map.topic_by_id(partition.topic)?, partition.index).ok()?;
        let is_needed = |group: GroupId, subscription: SubscriptionId| {
            let leads = self.cluster.router.groups().get(group).is_some_and(|group| group.leadership().is_self);
            leads && map.subscription_by_id(subscription).is_some()
        };
        let unsettled = look(group, subscription, start, |machine, state| Unsettled::of(group, machine, state))?;
        let filter = (subscription, info.filter.as_str());
        Some(self.evaluations.backlog(group, partition, filter, unsettled, until, is_needed).await)
    }

    /// Takes a snapshot of a subscription's position, after a read barrier.
    pub(crate) async fn snapshot(
        &self,
        group: &RaftGroup,
        what: &str,
        subscription: SubscriptionId,
        start: Offset,
    ) -> Result<Snapshot, ApiError> {
        group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, what))?;
        look(group, subscription, start, |_, state| state.snapshot()).ok_or_else(ApiError::unexpected_reply)
    }

    /// The gauges, consumers and last error of a subscription's actor; `None` if no actor runs.
    fn observed(
        &self,
        group: GroupId,
        subscription: SubscriptionId,
        now_ms: u64,
    ) -> Option<(Gauges, (Vec<Connected>, String))> {
        let handle = self.existing(group, subscription).filter(|handle| !handle.orders.is_closed())?;
        let gauges = *handle.gauges.borrow();
        Some((gauges, handle.activity.report(now_ms)))
    }

    /// Returns the time since which a message waits. It is cached, because a backlog's oldest message rarely changes.
    async fn published_ms(&self, group: &RaftGroup, subscription: SubscriptionId, offset: Offset) -> Option<u64> {
        let key = (group.id(), subscription);
        let known = self.oldest.lock().unwrap_or_else(PoisonError::into_inner).get(&key).copied();
        if let Some((_, published_ms)) = known.filter(|(of, _)| *of == offset) {
            return Some(published_ms);
        }
        // Retention may have removed the message. The next request then uses the new oldest one.
        let stored = group.read(offset, 1).await.ok()?.into_iter().next()?;
        let published_ms = crate::routing::batch_parts::waiting_since_ms(&stored, offset)?;
        let mut oldest = self.oldest.lock().unwrap_or_else(PoisonError::into_inner);
        if oldest.len() >= OLDEST_CACHE_MAX {
            oldest.clear();
        }
        oldest.insert(key, (offset, published_ms));
        Some(published_ms)
    }
}

/// Calls `at` with a subscription's state, or with its initial state if the partition has none yet.
fn look<T>(
    group: &RaftGroup,
    subscription: SubscriptionId,
    start: Offset,
    at: impl FnOnce(&PartitionMachine, &SubscriptionState) -> T,
) -> Option<T> {
    group.look(|machine| match machine.subscriptions().get(subscription) {
        Some(state) => at(machine, state),
        None => at(machine, &SubscriptionState::begun(start, machine.first_offset())),
    })
}
