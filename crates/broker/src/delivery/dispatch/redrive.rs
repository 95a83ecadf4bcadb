//! Redrives dead letters at the leader of their source partition: finds their original messages, and proposes to
//! deliver those again.

use std::collections::BTreeSet;

use quorate_consensus::RaftGroup;
use quorate_filter::Filter;
use quorate_model::partition::subscription::deliver::{Candidate, DispatchLimits};
use quorate_model::partition::subscription::{Lane, LanePosition, Position, Redrive, RedriveMessage};
use quorate_model::{Offset, PartitionCommand, Record, Reply, SubscriptionInfo};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Dispatch;
use super::records::Records;
use crate::log::read::filtering::PacedFilter as _;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;

/// The facts about a dead letter that the source partition needs to find the original message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Letter {
    /// Identifies the dead letter.
    pub(crate) id: u64,
    /// The offset of its message.
    pub(crate) offset: Offset,
    /// The hash of its content, from [`Letter::content_of`].
    pub(crate) content: u64,
}

/// The ids of dead letters, by the outcome of their redrive. A letter is in neither set if the subscription had no room
/// for another retry.
#[derive(Debug, Default)]
pub(crate) struct Redriven {
    pub(crate) redriven: BTreeSet<u64>,
    /// The letters whose original message is gone, has expired, is before the subscription's start, or still fails its
    /// route's condition.
    pub(crate) unavailable: BTreeSet<u64>,
}

impl Letter {
    /// Hashes the fields that a dead letter has in common with its original message. The offset alone isn't enough: if
    /// the topic was deleted and created again, another message may be at that offset.
    pub(crate) fn content_of(record: &Record) -> u64 {
        xxh3_64_with_seed(&record.data, xxh3_64_with_seed(&record.ordering_key, record.timestamp_ms))
    }
}

impl Dispatch {
    /// Redrives messages of a partition that this node leads. Repeating it is safe.
    pub(crate) async fn redrive(
        &self,
        group: &RaftGroup,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        letters: &[Letter],
        deadline: Deadline,
    ) -> Result<Redriven, ApiError> {
        let label = partition.label();
        let id = subscription.id;
        group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &label))?;
        let state = group.look(|machine| {
            let all = machine.subscriptions();
            let start = all.get(id).map_or(machine.next_offset(), |state| state.start());
            let skipped = all.get(id).and_then(|state| state.skipped().cloned()).unwrap_or_default();
            (start.max(machine.log_start())..machine.next_offset(), skipped, all.len())
        });
        let (kept, skipped, subscriptions) = state.ok_or_else(|| ApiError::no_leader(&label))?;

        let mut records = Records::new(group.clone(), partition.id, label.clone(), &self.decoded, false);
        let mut outcome = Redriven::default();
        let mut messages = Vec::new();
        // A route makes a dead letter if its condition fails for a message. If the condition still fails, a redrive is
        // useless.
        let is_route = self.cluster.map.current().routes.contains_key(&id);
        let condition = Filter::optional(if is_route { &subscription.filter } else { "" })?;

        for letter in letters {
            if !kept.contains(&letter.offset) || skipped.skips(letter.offset) || group.is_deleted(letter.offset) {
                outcome.unavailable.insert(letter.id);
                continue;
            }
            let record = records.record(letter.offset).await?;
            let fails_again = match &condition {
                Some(condition) => condition.evaluate(partition, letter.offset, &record).await.is_err(),
                None => false,
            };
            let has_expired = (1..=self.cluster.env.wall_clock_ms()).contains(&record.options.expire_at_ms);
            let message = match fails_again || has_expired || Letter::content_of(&record) != letter.content {
                true => None,
                false => redrive_message(group, partition, subscription, letter.id, letter.offset, &record).await?,
            };
            match message {
                Some(message) => messages.push(message),
                None => _ = outcome.unavailable.insert(letter.id),
            }
        }

        if messages.is_empty() {
            return Ok(outcome);
        }

        // Redriven messages may use half of the limit on unsettled messages. The other half stays free for new ones.
        let retries_max = u32::try_from(DispatchLimits::among(subscriptions).unsettled / 2).unwrap_or(u32::MAX);
        let asked: BTreeSet<u64> = messages.iter().map(|message| message.letter).collect();
        let redrive = Redrive { subscription: id, retries_max, messages };
        self.commit_redrive(partition, subscription, redrive, deadline).await?;

        let taken = group.look(|machine| machine.subscriptions().redrives().letters(id)).unwrap_or_default();
        outcome.redriven.extend(&asked & &taken);
        Ok(outcome)
    }

    /// Commits the redrive to the partition's log. Fails if the partition no longer has the subscription.
    async fn commit_redrive(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        redrive: Redrive,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let command = PartitionCommand::Redrive(redrive).encode();
        let executed = self.cluster.router.execute(partition.target(), command, Routing::Direct, deadline).await;
        let reply = executed.map_err(|error| self.cluster.route_error(error, partition, Routing::Direct))?;
        if !matches!(reply, Reply::Subscription(Ok(_))) {
            return Err(ApiError::subscription_not_found(&subscription.name));
        }
        Ok(())
    }
}

/// Describes the message of a dead letter for a redrive; `None` if its priority lane no longer has it.
pub(super) async fn redrive_message(
    group: &RaftGroup,
    partition: &Partition,
    subscription: &SubscriptionInfo,
    letter_id: u64,
    offset: Offset,
    record: &Record,
) -> Result<Option<RedriveMessage>, ApiError> {
    let lane = Lane::of(record).unwrap_or(Lane::LOG);
    let place = LanePosition { due_ms: record.options.deliver_at_ms, offset };
    let place = if lane.delayed {
        group.find_place(lane, place).await.map_err(|error| ApiError::from_read(error, &partition.label()))?
    } else {
        Some(place)
    };

    Ok(place.map(|place| {
        let Candidate { meta, key, .. } = Candidate::of(place, record);
        RedriveMessage::new(letter_id, Position { lane, place }, meta, key.filter(|_| subscription.ordered))
    }))
}
