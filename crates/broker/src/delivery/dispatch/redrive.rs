//! Redrives dead letters at the leader of their source partition: finds their original messages, and proposes to
//! deliver those again. Also creates the subscription that holds a topic's dead letters until then.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_consensus::RaftGroup;
use quorate_model::meta::caller_limits::SharedLimit;
use quorate_model::names::REDRIVE_PREFIX;
use quorate_model::partition::subscription::deliver::{Candidate, DispatchLimits};
use quorate_model::partition::subscription::{Lane, LanePosition, Position, Redrive, RedriveMessage};
use quorate_model::{
    ClusterMap, MetaCommand, MetaRejected, MetaReply, NewSubscription, Offset, PartitionCommand, Reason, Record, Reply,
    RetryPolicy, SubscriptionInfo, SubscriptionName, SubscriptionRejected, TopicState,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::Dispatch;
use super::records::Records;
use crate::log::read::filtering::{PacedFilter as _, Selector, Verdict};
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;
use crate::routing::router::Routing;

/// Short, so that `quorate dlq redrive --to` can soon continue the work of a run that was killed.
const HOLDER_ACK_DEADLINE_MS: u64 = 10_000;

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

/// A route makes a dead letter of a message for which its condition fails. While it still fails, a redrive is useless.
/// Other subscriptions get a redriven message without their filter.
pub(crate) struct RouteCondition(Option<Selector>);

impl RouteCondition {
    pub(crate) fn of(subscription: &SubscriptionInfo, map: &ClusterMap) -> Result<Self, ApiError> {
        Ok(Self(map.routes.contains_key(&subscription.id).then(|| Selector::of(subscription, map)).transpose()?))
    }

    pub(crate) async fn fails(&self, partition: &Partition, offset: Offset, record: &Record) -> bool {
        let Some(selector) = &self.0 else { return false };
        matches!(selector.verdict(partition, offset, record).await, Verdict::Failed(_))
    }
}

/// The subscription `quorate.redrive.TOPIC`, which owes each dead letter of a topic until the letter is redriven.
pub(crate) fn holder_of<'a>(map: &'a ClusterMap, topic: &TopicState) -> Option<&'a Arc<SubscriptionInfo>> {
    map.subscription(&holder_name(topic)).filter(|subscription| subscription.topic == topic.id)
}

fn holder_name(topic: &TopicState) -> String {
    format!("{REDRIVE_PREFIX}{}", topic.name)
}

impl Cluster {
    /// Returns the holder of a topic's dead letters, and creates it if needed. The broker creates it, so that needs no
    /// permission and no quota.
    pub(crate) async fn hold_dead_letters(
        &self,
        topic: &TopicState,
        deadline: Deadline,
    ) -> Result<Arc<SubscriptionInfo>, ApiError> {
        let map = self.map.current();
        if let Some(holder) = holder_of(&map, topic) {
            return Ok(Arc::clone(holder));
        }

        // Callers try again and again, so a refusal that will last is found here, without a command in the log.
        let name = SubscriptionName::parse(&holder_name(topic))?;
        let is_taken = || {
            let text = format!("dead letters need the subscription {name}, but one of another topic has that name");
            ApiError::new(Reason::SubscriptionExists, text).with("subscription", &name)
        };
        if map.subscription(name.as_str()).is_some() {
            return Err(is_taken());
        }
        let limit = SharedLimit::Subscriptions.total(map.level);
        if map.subscriptions.len() as u64 >= limit {
            return Err(MetaRejected::from(SubscriptionRejected::TooMany { limit }).into());
        }

        let new = NewSubscription {
            time_ms: self.env.wall_clock_ms(),
            request_id: String::new(),
            name: name.clone(),
            topic: topic.id,
            // Offset 0 in every partition, so that a partition without a leader can't prevent the creation.
            start: Vec::new(),
            ack_deadline_ms: HOLDER_ACK_DEADLINE_MS,
            retry: RetryPolicy::Immediate,
            dead_letter: None,
            ordered: true,
            filter: String::new(),
            labels: BTreeMap::new(),
        };
        let holder = match self.change(&MetaCommand::CreateSubscription(new), deadline).await {
            Ok(MetaReply::SubscriptionCreated { subscription, .. }) => subscription,
            Ok(_) => return Err(ApiError::unexpected_reply()),
            Err(error) if error.reason() == Reason::SubscriptionExists => self.subscription(name.as_str()).await?,
            Err(error) => return Err(error),
        };
        // Otherwise the next dead letter would propose the creation again.
        self.map.reaching(holder.etag, deadline).await;
        if holder.topic == topic.id { Ok(holder) } else { Err(is_taken()) }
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
        let condition = RouteCondition::of(subscription, &self.cluster.map.current())?;
        let known = group.look(|machine| machine.subscriptions().redrives().letters(id));
        let known = known.ok_or_else(|| ApiError::no_leader(&label))?;

        for letter in letters {
            // An earlier call has reopened the original, and failed before it marked the letter. The original may be
            // gone by now, and a copy would deliver it twice.
            if known.contains(&letter.id) {
                outcome.redriven.insert(letter.id);
                continue;
            }
            if !kept.contains(&letter.offset) || skipped.skips(letter.offset) || group.is_deleted(letter.offset) {
                outcome.unavailable.insert(letter.id);
                continue;
            }
            let record = records.record(letter.offset).await?;
            let fails_again = condition.fails(partition, letter.offset, &record).await;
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
