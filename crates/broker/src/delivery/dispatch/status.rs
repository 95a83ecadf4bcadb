//! Read-only statistics of a subscription in a partition that this node leads.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use quorate_consensus::RaftGroup;
use quorate_model::forecast::{Accuracy, BacklogForecast, BacklogSample};
use quorate_model::partition::subscription::deliver::{BreakerState, DeliveryLimit, Gauges};
use quorate_model::partition::subscription::{BacklogStats, ExclusionCounters, Lane, Snapshot, SubscriptionState};
use quorate_model::{GroupId, Offset, PartitionId, PartitionMachine, SubscriptionId};
use tokio::time::Instant;

use super::backlog::{Backlog, FilteredSubscription};
use super::beginning::begin_with_unhandled;
use super::depth::{Depth, DepthCounter};
use super::{Connected, Dispatch};
use crate::platform::error::ApiError;
use crate::platform::limits::{DEPTH_ROWS, STATUS_TIMEOUT};
use crate::platform::partition::Partition;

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
    /// Whether `depths` counts only a part of the backlog.
    pub(crate) depths_partial: bool,
    /// Whether the size and the age of the backlog are exact, limits or estimates.
    pub(crate) accuracy: Accuracy,
    pub(crate) reached_limit: Option<(DeliveryLimit, u64)>,
    pub(crate) recently_lost: u64,
    /// The input for the backlog's forecast; `None` if one of the oldest messages couldn't be read.
    pub(crate) sample: Option<BacklogSample>,
    pub(crate) forecast: BacklogForecast,
}

/// The backlog of one priority.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PriorityDepth {
    pub(crate) priority: u8,
    pub(crate) ready: u64,
    /// Delayed messages that aren't due yet.
    pub(crate) waiting: u64,
}

/// The part of a subscription's status that is copied from the replica's applied state, at one moment.
#[derive(Default)]
struct AppliedStatus {
    standing: BacklogStats,
    excluded: ExclusionCounters,
    cancelled_total: u64,
    /// The partition's stable offset.
    end: Offset,
    /// `None` only if the Raft group isn't that of a partition.
    unsettled: Option<UncountedBacklog>,
}

/// The replicated state from which a backlog is counted. The count itself may have to read the log.
struct UncountedBacklog {
    backlog: Backlog,
    counter: DepthCounter,
    /// The partition's stable offset.
    end: Offset,
}

/// The count of a backlog over all lanes.
#[derive(Default)]
struct BacklogCount {
    depth: Depth,
    accuracy: Accuracy,
    position: Option<Offset>,
    /// No message of the backlog has a lower offset than this; `None` if there is no backlog.
    lowest_owed: Option<Offset>,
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
        let AppliedStatus { standing, excluded, cancelled_total, end, unsettled } =
            AppliedStatus::read(group, subscription, start, now_ms);
        let (gauges, (consumers, last_error)) = self.observed(group.id(), subscription, now_ms).unwrap_or_default();
        let in_flight = gauges.in_flight as u64;
        let BacklogCount { depth, accuracy, position, lowest_owed, sample } = match unsettled {
            Some(unsettled) => Box::pin(self.count(group, partition, subscription, unsettled, in_flight, until)).await,
            None => BacklogCount::default(),
        };

        let map = self.cluster.map.current();
        let forecasts = &self.cluster.forecasts;
        let pair = (group.id(), subscription);
        let controls = map.controls(subscription);
        let has_kept_leases =
            gauges.kept_leases > 0 || self.leases.has(group.id(), group.leadership().term, subscription);

        PartitionStatus {
            partition: partition.index,
            backlog_messages: depth.ready.values().chain(depth.waiting.values()).sum(),
            oldest_unacknowledged_age: sample.and_then(|it| it.age),
            in_flight_messages: in_flight,
            delayed_messages: standing.delayed,
            acknowledged_total: standing.tally.acknowledged,
            redelivered_total: standing.tally.returned,
            dead_lettered_total: standing.tally.dead_lettered,
            lost_total: standing.tally.lost,
            filtered_total: excluded.filtered,
            failed_total: excluded.failed,
            expired_total: standing.tally.expired,
            cancelled_total,
            dead_letters_waiting: standing.dead_letters_waiting,
            subscribers: u32::try_from(gauges.sessions).unwrap_or(u32::MAX),
            position_offset: position.unwrap_or(end).get(),
            lowest_owed_offset: lowest_owed.unwrap_or(end).get(),
            end_offset: end.get(),
            has_native_consumers: has_kept_leases || consumers.iter().any(|it| !it.identity.is_share_member),
            consumers,
            is_paused: controls.paused,
            breaker: shown_breaker(gauges.breaker, controls.breaker.is_some()),
            last_error,
            attempts: standing.attempts.into_iter().collect(),
            depths: priority_depths(&depth),
            depths_partial: !depth.accuracy.is_exact(),
            accuracy,
            reached_limit: gauges.reached_limit,
            recently_lost: forecasts.losses.recent(&pair),
            sample,
            forecast: sample.map(|it| forecasts.subscriptions.forecast(&pair, &it)).unwrap_or_default(),
        }
    }

    /// Counts a backlog over all lanes, after applying the subscription's filter, and samples its oldest messages.
    async fn count(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        unsettled: UncountedBacklog,
        in_flight: u64,
        until: Instant,
    ) -> BacklogCount {
        let UncountedBacklog { mut backlog, counter, end } = unsettled;
        let rows = if Instant::now() < until { DEPTH_ROWS } else { 0 };
        let mut depth = counter.count(group, &self.lane_blocks, &backlog, rows).await;
        let mut in_lanes = depth.offsets.clone();
        if depth.accuracy.may_be_more {
            in_lanes.extend(in_lanes.iter().map(|it| it.start).min().map(|lowest| lowest..end));
        }
        let is_evaluated = self.apply_filter(group, partition, subscription, &mut backlog, &in_lanes, until).await;
        if is_evaluated.is_some() && (depth.also_in_log > 0 || !in_lanes.is_empty()) {
            depth = counter.count(group, &self.lane_blocks, &backlog, rows).await;
        }

        // Add the messages that have neither a priority nor a delay.
        let position = backlog.first_from(Offset::ZERO);
        let in_log_lane = backlog.in_log(&(Offset::ZERO..end)).saturating_sub(depth.also_in_log);
        let first = if in_log_lane == 0 {
            Ok(None)
        } else if depth.also_in_log == 0 && depth.accuracy.is_exact() {
            Ok(position)
        } else {
            self.first_in_log_lane(group, partition, subscription, &backlog).await
        };
        // Messages with a priority or a delay whose index rows weren't read are included in `in_log_lane`. If the
        // search has found no message of the log's own lane, the whole number consists of such messages.
        let in_log_lane = if first == Ok(None) { 0 } else { in_log_lane };
        let ready: u64 = depth.ready.values().sum();
        let due = backlog.or_in_flight(ready + in_log_lane, in_flight);
        if due > ready {
            *depth.ready.entry(Lane::LOG.priority).or_default() += due - ready;
        }

        let sample = self.sample(group, due, first.unwrap_or_default(), &depth).await;
        let may_be_more = first.is_err() || sample.is_none();
        let accuracy = depth.accuracy.with(Accuracy { may_be_more, may_be_less: is_evaluated == Some(false) });

        // A message that wasn't counted may lie anywhere in the subscription's part of the log.
        let uncounted = depth.accuracy.may_be_more.then(|| counter.first_offset());
        let in_lanes = depth.offsets.iter().map(|offsets| offsets.start);
        let lowest_owed = in_lanes.chain(first.unwrap_or(position)).chain(uncounted).min();
        BacklogCount { depth, accuracy, position, lowest_owed, sample }.with_position_in_backlog()
    }

    /// Applies a subscription's filter to its backlog. Returns whether it was evaluated for all messages; `None` if
    /// there is no filter.
    async fn apply_filter(
        &self,
        group: &RaftGroup,
        partition: PartitionId,
        subscription: SubscriptionId,
        backlog: &mut Backlog,
        in_lanes: &[Range<Offset>],
        until: Instant,
    ) -> Option<bool> {
        let map = self.cluster.map.current();
        let info = map.subscription_by_id(subscription).filter(|info| !info.filter.is_empty())?;
        let partition = Partition::of(map.topic_by_id(partition.topic)?, partition.index).ok()?;
        let is_needed = |group: GroupId, subscription: SubscriptionId| {
            let leads = self.cluster.router.groups().get(group).is_some_and(|group| group.leadership().is_self);
            leads && map.subscription_by_id(subscription).is_some()
        };
        let filtered = FilteredSubscription { group, partition, subscription, filter: info.filter.as_str() };
        Some(self.evaluations.apply(filtered, backlog, in_lanes, until, is_needed).await)
    }

    /// Takes a snapshot of a subscription's position, after a read barrier. A subscription that takes the unhandled
    /// jobs has no position until it has begun, so this begins it.
    pub(crate) async fn snapshot(
        &self,
        group: &RaftGroup,
        what: &str,
        subscription: SubscriptionId,
        start: Offset,
    ) -> Result<Snapshot, ApiError> {
        group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, what))?;
        begin_with_unhandled(&self.cluster, group, what, subscription).await?;

        look(group, subscription, start, |_, state| state.snapshot_with_skips()).ok_or_else(ApiError::unexpected_reply)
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

impl BacklogCount {
    /// Moves the position past the settled messages that have a priority or a delay. The log's own lane holds their
    /// offsets as unsettled until it is stored that an actor has read past them, and a paused subscription doesn't
    /// read. An inexact count may have missed a message, so it leaves the position as it is.
    fn with_position_in_backlog(mut self) -> Self {
        if self.depth.accuracy.is_exact() {
            self.position = self.position.zip(self.lowest_owed).map(|(position, lowest)| position.max(lowest));
        }
        self
    }
}

impl AppliedStatus {
    fn read(group: &RaftGroup, subscription: SubscriptionId, start: Offset, now_ms: u64) -> Self {
        let status = look(group, subscription, start, |machine, state| {
            let backlog = Backlog::of(group, machine, state);
            let end = machine.stable_offset();
            let counter = DepthCounter::of(machine, state, backlog.first_from(Offset::ZERO), now_ms);
            Self {
                standing: machine.standing_of(state, now_ms),
                excluded: machine.subscriptions().excluded(subscription),
                cancelled_total: state.cancelled_total(),
                end,
                unsettled: Some(UncountedBacklog { backlog, counter, end }),
            }
        });
        status.unwrap_or_default()
    }
}

/// The backlog of each priority that has one, the highest priority first.
fn priority_depths(depth: &Depth) -> Vec<PriorityDepth> {
    let of = |counted: &BTreeMap<u8, u64>, priority: u8| counted.get(&priority).copied().unwrap_or(0);
    let priorities: BTreeSet<u8> = depth.ready.keys().chain(depth.waiting.keys()).copied().collect();
    let depths = priorities.into_iter().rev().map(|priority| PriorityDepth {
        priority,
        ready: of(&depth.ready, priority),
        waiting: of(&depth.waiting, priority),
    });
    depths.collect()
}

/// The state of the circuit breaker to report. Before the first consumer, no actor runs that could report a state, so
/// a subscription that has a breaker shows it as closed.
fn shown_breaker(reported: BreakerState, has_breaker: bool) -> BreakerState {
    match reported {
        BreakerState::None if has_breaker => BreakerState::Closed,
        state => state,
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
        None => at(machine, &machine.initial_state(start)),
    })
}
