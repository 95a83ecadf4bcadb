//! Read-only statistics of a subscription in a partition that this node leads.

use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::forecast::{Accuracy, BacklogForecast, BacklogSample};
use quorate_model::partition::subscription::deliver::{BreakerState, DeliveryLimit, Gauges};
use quorate_model::partition::subscription::{BacklogStats, Snapshot, SubscriptionState};
use quorate_model::{GroupId, MessageId, Offset, PartitionId, PartitionMachine, SubscriptionId};
use tokio::time::Instant;

use super::depth::{Depth, PriorityDepth};
use super::{Connected, Dispatch};
use crate::delivery::owed::Goal;
use crate::log::led_partition::LedPartition;
use crate::log::read::filtering::makes_dead_letters;
use crate::platform::error::ApiError;
use crate::platform::limits::STATUS_TIMEOUT;

/// The statistics of a subscription in one partition.
#[derive(Clone, Debug)]
pub(crate) struct PartitionStatus {
    pub(crate) partition: u32,
    pub(crate) backlog_messages: u64,
    pub(crate) oldest_unacknowledged_age: Option<Duration>,
    pub(crate) in_flight_messages: u64,
    /// For how long the oldest delivery has been in flight.
    pub(crate) longest_in_flight: Option<Duration>,
    pub(crate) waiting_for_key: u64,
    pub(crate) delayed_messages: u64,
    pub(crate) acknowledged_total: u64,
    pub(crate) redelivered_total: u64,
    pub(crate) dead_lettered_total: u64,
    pub(crate) lost_total: u64,
    pub(crate) filtered_total: u64,
    /// The first message at which delivery stops, because the filter fails for it and makes no dead letter.
    pub(crate) filter_failed_message: Option<MessageId>,
    pub(crate) expired_total: u64,
    pub(crate) cancelled_total: u64,
    pub(crate) dead_letters_waiting: u64,
    pub(crate) subscribers: u32,
    /// The offset of the oldest unsettled message, or else `end_offset`.
    pub(crate) position_offset: u64,
    /// The offset of the oldest unsettled message of any priority lane, or else `end_offset`.
    pub(crate) lowest_owed_offset: u64,
    pub(crate) end_offset: u64,
    /// The attached sessions, and the workers that have pulled lately.
    pub(crate) consumers: Vec<Connected>,
    /// Whether a consumer other than a share group's member is among `consumers`, or still holds a pulled message.
    pub(crate) has_native_consumers: bool,
    pub(crate) is_paused: bool,
    pub(crate) breaker: BreakerState,
    /// The error text of the last nack that had one.
    pub(crate) last_error: String,
    /// A histogram of failed attempts: the upper limit of each bucket, and its messages.
    pub(crate) attempts: Vec<(u32, u64)>,
    /// The backlog by priority, the highest first.
    pub(crate) depths: Vec<PriorityDepth>,
    /// Whether `depths` may count some messages under another priority, or as due although they aren't.
    pub(crate) depths_partial: bool,
    /// Whether the size and the age of the backlog are exact, limits or estimates.
    pub(crate) accuracy: Accuracy,
    pub(crate) reached_limit: Option<(DeliveryLimit, u64)>,
    pub(crate) recently_lost: u64,
    /// The input for the backlog's forecast; `None` if one of the oldest messages couldn't be read.
    pub(crate) sample: Option<BacklogSample>,
    pub(crate) forecast: BacklogForecast,
}

/// The part of a subscription's status that is copied from the replica's applied state, at one moment.
#[derive(Default)]
struct AppliedStatus {
    standing: BacklogStats,
    filtered_total: u64,
    cancelled_total: u64,
}

/// The part of a subscription's status that follows from the messages that it owes.
#[derive(Default)]
struct BacklogCount {
    depths: Vec<PriorityDepth>,
    depths_partial: bool,
    accuracy: Accuracy,
    position: Offset,
    lowest_owed: Offset,
    /// The partition's stable offset.
    end: Offset,
    filter_failed: Option<Offset>,
    sample: Option<BacklogSample>,
}

impl Dispatch {
    /// Like [`Dispatch::status_until`], with a deadline of [`STATUS_TIMEOUT`] from now.
    pub(crate) async fn status(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
    ) -> PartitionStatus {
        self.status_until(group, partition, subscription, start, Instant::now() + STATUS_TIMEOUT).await
    }

    /// Returns statistics from this replica's applied state. `start` is the subscription's start offset, used if it has
    /// no state here yet. Once `until` has passed, the call reads little more, and counts the backlog mostly from what
    /// earlier calls have cached.
    pub(crate) async fn status_until(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        start: Offset,
        until: Instant,
    ) -> PartitionStatus {
        let now_ms = self.cluster.env.wall_clock_ms();
        let (gauges, (consumers, last_error)) = self.observed(group.id(), subscription, now_ms).unwrap_or_default();
        let (AppliedStatus { standing, filtered_total, cancelled_total }, count) =
            match LedPartition::of(&self.cluster, group) {
                Some(led) => Box::pin(self.count(&led, subscription, start, until)).await,
                None => Default::default(),
            };
        let BacklogCount { depths, depths_partial, accuracy, position, lowest_owed, end, sample, .. } = count;

        let map = self.cluster.map.current();
        let forecasts = &self.cluster.forecasts;
        let pair = (group.id(), subscription);
        let has_kept_leases =
            gauges.kept_leases > 0 || self.leases.has(group.id(), group.leadership().term, subscription);

        PartitionStatus {
            partition: partition.index,
            backlog_messages: depths.iter().map(|depth| depth.ready + depth.waiting).sum(),
            oldest_unacknowledged_age: sample.and_then(|it| it.age),
            in_flight_messages: gauges.in_flight as u64,
            longest_in_flight: gauges.oldest_delivery_ms.map(|ms| Duration::from_millis(now_ms.saturating_sub(ms))),
            waiting_for_key: gauges.waiting_for_key as u64,
            delayed_messages: standing.delayed,
            acknowledged_total: standing.tally.acknowledged,
            redelivered_total: standing.tally.returned,
            dead_lettered_total: standing.tally.dead_lettered,
            lost_total: standing.tally.lost,
            filtered_total,
            filter_failed_message: count.filter_failed.map(|offset| MessageId::new(partition, offset)),
            expired_total: standing.tally.expired,
            cancelled_total,
            dead_letters_waiting: standing.dead_letters_waiting,
            subscribers: u32::try_from(gauges.sessions).unwrap_or(u32::MAX),
            position_offset: position.get(),
            lowest_owed_offset: lowest_owed.get(),
            end_offset: end.get(),
            has_native_consumers: has_kept_leases || consumers.iter().any(|it| !it.identity.is_share_member),
            consumers,
            is_paused: map.controls(subscription).paused,
            breaker: shown_breaker(gauges.breaker, map.controls(subscription).breaker.is_some()),
            last_error,
            attempts: standing.attempts.into_iter().collect(),
            depths,
            depths_partial,
            accuracy,
            reached_limit: gauges.reached_limit,
            recently_lost: forecasts.losses.recent(&pair),
            sample,
            forecast: sample.map(|it| forecasts.subscriptions.forecast(&pair, &it)).unwrap_or_default(),
        }
    }

    /// Counts a backlog, and samples its oldest messages.
    async fn count(
        &self,
        led: &LedPartition<'_>,
        subscription: SubscriptionId,
        start: Offset,
        until: Instant,
    ) -> (AppliedStatus, BacklogCount) {
        let now_ms = self.cluster.env.wall_clock_ms();
        let applied = |machine: &PartitionMachine, state: &SubscriptionState| AppliedStatus {
            standing: machine.standing_of(state, now_ms),
            filtered_total: machine.subscriptions().excluded(subscription).filtered,
            cancelled_total: state.cancelled_total(),
        };
        let (backlog, applied) = self.scans.backlog_with(led, subscription, start, Goal::ALL, until, applied).await;

        // The messages in flight are backlog even if the filter has changed since their delivery, and passes them now.
        let info = led.map.subscription_by_id(subscription).filter(|info| !info.filter.is_empty());
        let actor = self.existing(led.group.id(), subscription).filter(|handle| !handle.commands.is_closed());
        let in_flight = actor.filter(|_| info.is_some()).map_or(0, |handle| handle.gauges.borrow().in_flight as u64);
        let depth = Depth::of(&backlog, in_flight);
        let sample = depth.sample(led, until).await;

        // A message with a priority or a delay holds the position back only until a dispatcher has read past it.
        let mut unread = backlog.unread.clone();
        unread &= &backlog.offsets;
        let count = BacklogCount {
            depths: depth.by_priority(),
            depths_partial: !backlog.are_lanes_exact,
            accuracy: Accuracy { may_be_more: sample.is_none(), may_be_less: !backlog.is_exact() },
            position: unread.first().unwrap_or(backlog.end),
            lowest_owed: backlog.offsets.first().unwrap_or(backlog.end),
            end: backlog.end,
            filter_failed: backlog
                .first_failed
                .filter(|_| info.is_some_and(|info| !makes_dead_letters(info, &led.map))),
            sample,
        };
        (applied, count)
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

        let snapshot = group.look(|machine| match machine.subscriptions().get(subscription) {
            Some(state) => state.snapshot_with_skips(),
            None => machine.initial_state(start).snapshot_with_skips(),
        });
        snapshot.ok_or_else(ApiError::unexpected_reply)
    }

    /// The gauges, the consumers and the last error of a subscription's actor; `None` if no actor runs.
    fn observed(
        &self,
        group: GroupId,
        subscription: SubscriptionId,
        now_ms: u64,
    ) -> Option<(Gauges, (Vec<Connected>, String))> {
        let handle = self.existing(group, subscription).filter(|handle| !handle.commands.is_closed())?;
        let gauges = *handle.gauges.borrow();
        Some((gauges, handle.consumer_stats.report(now_ms)))
    }
}

/// The state of the circuit breaker to report. Before the first consumer, no actor runs that could report a state, so
/// a subscription that has a breaker shows it as closed.
fn shown_breaker(reported: BreakerState, has_breaker: bool) -> BreakerState {
    match reported {
        BreakerState::None if has_breaker => BreakerState::Closed,
        state => state,
    }
}
