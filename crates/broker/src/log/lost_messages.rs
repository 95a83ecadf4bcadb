//! Counts the messages that subscriptions lose when retention moves the log start.
//!
//! A trim is the command that moves the log start. A plain trim counts each removed offset as lost if it is unsettled
//! in the log's own lane, which tracks the messages without a priority or a delay. That is wrong for all other
//! messages, and for offsets without a message: deleted, aborted and compacted ones, and those of gaps. In these cases
//! the leader counts the lost messages, and proposes the result with the trim.

use std::ops::Range;
use std::time::Duration;

use futures::future::try_join_all;
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::{Accounting, Lane, LanePosition, Lost, Position, SubscriptionState};
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reply, SubscriptionId};
use tokio::time::timeout;

use super::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::limits::{DEPTH_ROWS_AT_ONCE, RETENTION_PROPOSAL_TIME};

/// The longest wait for one proposal or read. After that, the trim is left to the next period.
const STEP_TIMEOUT: Duration = Duration::from_secs(2);

/// The most index rows that are read for one trim. Messages in further rows aren't counted.
const ROWS_MAX: usize = 1_000_000;

/// The count of the messages that one subscription loses in a trim.
struct LossCount {
    state: SubscriptionState,
    /// The removed offsets that are unsettled in the log's own lane, in order.
    unsettled: Vec<Range<Offset>>,
    lost: Lost,
}

impl LedPartition<'_> {
    /// Trims the log to `to`, and counts the removed messages that subscriptions haven't settled as lost.
    pub(crate) async fn trim_and_count(&self, to: Offset) -> Result<Reply, ApiError> {
        let _trim_lock = self.group.lock_trims().await;
        let command = self.prepare_trim(to).await?;
        self.commit(&command, RETENTION_PROPOSAL_TIME).await
    }

    /// Prepares a trim to `to`, and returns the command for it.
    async fn prepare_trim(&self, to: Offset) -> Result<PartitionCommand, ApiError> {
        self.begin_subscriptions_before_trim(to).await?;
        Ok(counted_trim(self.group, to).await?.unwrap_or(PartitionCommand::TrimTo { offset: to }))
    }

    /// Begins the subscriptions that have no state in the partition yet, if an offset before `to` has no message. A
    /// subscription that began only after the trim would count every offset from its start to the log start as a lost
    /// message.
    pub(crate) async fn begin_subscriptions_before_trim(&self, to: Offset) -> Result<(), ApiError> {
        if !self.look(|machine| lacks_messages(self.group, machine, to)) {
            return Ok(());
        }
        self.begin_subscriptions_before(to).await
    }

    /// Begins the subscriptions that start before `to` and have no state in the partition yet. Only a subscription with
    /// a state can count lost messages.
    pub(crate) async fn begin_subscriptions_before(&self, to: Offset) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        if self.look(PartitionMachine::is_importing) || map.is_importing(self.id.topic) {
            return Ok(());
        }

        let mut commands = Vec::new();
        for info in map.subscriptions_of(self.id.topic) {
            let start = info.start_of(self.id.index);
            let has_begun = self.look(|machine| machine.subscriptions().get(info.id).is_some());
            // The cleanup begins a subscription that takes the unhandled jobs, because it knows which those are.
            if start < to && !has_begun && map.takes_unhandled(info).is_none() {
                commands.push(self.cluster.router.begin_subscription(&map, info.id, start));
            }
        }

        let commits: Vec<_> = commands.iter().map(|command| self.commit(command, RETENTION_PROPOSAL_TIME)).collect();
        try_join_all(commits).await?;
        Ok(())
    }
}

/// Whether any offset from the partition's first one up to `to` has no message.
fn lacks_messages(group: &RaftGroup, machine: &PartitionMachine, to: Offset) -> bool {
    let from = machine.first_offset();
    if to <= from {
        return false;
    }

    let readable = group.without_aborted(machine.deleted().kept(from..to).collect());
    let messages: u64 = readable.iter().map(|range| group.count_present(range)).sum();
    messages < to.get() - from.get()
}

/// The command that trims the log to `to`, with the number of messages that each subscription loses. Returns `None` if
/// a plain trim counts them correctly. That includes a trim to the present log start, whose only purpose is to remove
/// the empty log segments that rewrites leave.
///
/// The caller must hold the guard of [`RaftGroup::lock_trims`] until the command is applied.
pub(crate) async fn counted_trim(group: &RaftGroup, to: Offset) -> Result<Option<PartitionCommand>, ApiError> {
    let late = || ApiError::expired_while("the lost messages weren't counted in time");
    let is_needed = |machine: &PartitionMachine| {
        let may_lose = machine.log_start() < to && !machine.subscriptions().is_empty() && !machine.is_importing();
        may_lose && (machine.lanes().ends().next().is_some() || lacks_messages(group, machine, to))
    };
    if group.look(is_needed) != Some(true) {
        return Ok(None);
    }

    // A trim that has timed out, or that an earlier leader has proposed, may be in the log and not applied yet. It
    // would make the count invalid. Committing a trim that removes nothing waits until the earlier entries are applied.
    let barrier = group.propose(PartitionCommand::TrimTo { offset: Offset::ZERO }.encode());
    let leaderless = || ApiError::no_leader("the partition");
    let unanswered = |_| if group.has_working_leader() { late() } else { leaderless() };
    timeout(STEP_TIMEOUT, barrier).await.map_err(unanswered)?.map_err(|_| leaderless())?;

    let seen = group.look(|machine| {
        let lanes: Vec<Lane> = machine.lanes().ends().map(|(lane, _)| lane).collect();
        let counts: Vec<_> =
            machine.subscriptions().ids().filter_map(|id| LossCount::of(group, machine, id, to)).collect();
        (machine.log_start(), lanes, counts)
    });
    let Some((from, lanes, mut counts)) = seen.filter(|(from, ..)| *from < to) else { return Ok(None) };

    let mut rows = 0;
    for lane in lanes {
        // A delayed lane is ordered by time, so removed messages can be anywhere in it.
        let mut rest = match counts.iter().map(|count| count.first_of_interest(lane)).min() {
            Some(first) if lane.delayed => first..LanePosition::LAST,
            _ => LanePosition::at(from)..LanePosition::at(to),
        };
        while rows < ROWS_MAX {
            let read = timeout(STEP_TIMEOUT, group.places(lane, rest.clone(), DEPTH_ROWS_AT_ONCE)).await;
            let read = read.map_err(|_| late())?;
            let places = read.map_err(|error| ApiError::from_read(error, "counting lost messages"))?;
            let Some((last, _)) = places.last() else { break };
            rows += places.len();
            rest.start = last.next();
            let is_removed =
                |place: &LanePosition| (from..to).contains(&place.offset) && !group.is_deleted(place.offset);
            for place in places.iter().map(|(place, _)| *place).filter(is_removed) {
                counts.iter_mut().for_each(|count| count.add(Position { lane, place }));
            }
        }
    }

    let lost = counts.into_iter().map(|count| count.lost).collect();
    Ok(Some(PartitionCommand::Account(Accounting::Trim { removed: from..to, lost })))
}

impl LossCount {
    /// Counts the unsettled messages before `to` as if all were delivered in log order.
    fn of(group: &RaftGroup, machine: &PartitionMachine, subscription: SubscriptionId, to: Offset) -> Option<Self> {
        let state = machine.subscriptions().get(subscription)?.clone();
        let unsettled = group.without_aborted(state.unsettled(machine.log_start()..to, machine.deleted()).collect());
        let messages = unsettled.iter().map(|range| group.count_present(range)).sum();
        let lost = Lost { subscription, generation: state.generation(), messages };
        Some(Self { state, unsettled, lost })
    }

    /// The position in a lane from which its rows must be read. No earlier message can change this subscription's
    /// count.
    fn first_of_interest(&self, lane: Lane) -> LanePosition {
        let settled = self.state.lanes().get(&lane).filter(|_| self.unsettled.is_empty());
        settled.map_or(LanePosition::FIRST, |settled| settled.first_unsettled(LanePosition::FIRST))
    }

    /// Corrects the count for a removed message with a priority or a delay. The message is lost if it is unsettled in
    /// its own lane, whatever the log's own lane says about its offset.
    fn add(&mut self, position: Position) {
        let next = self.unsettled.partition_point(|range| range.end <= position.offset());
        let is_counted = self.unsettled.get(next).is_some_and(|range| range.contains(&position.offset()));
        self.lost.messages += u64::from(!self.state.is_settled(position));
        self.lost.messages = self.lost.messages.saturating_sub(u64::from(is_counted));
    }
}
