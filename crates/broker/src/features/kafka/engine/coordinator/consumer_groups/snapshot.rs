//! [`Snapshot`]: a group of either protocol, copied out of the coordinator's state.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_model::coordinator::consumer::ConsumerGroup;
use quorate_model::coordinator::{CONSUMER_PROTOCOL_TYPE, ClassicGroup, Membership, assigned_partitions};
use quorate_model::forecast::{BacklogForecast, BacklogSample};
use quorate_model::{ClusterMap, PartitionId, TopicId};
use quorate_proto::internal::LogRange;
use quorate_proto::v1;

use super::logs::Logs;
use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::log::convert::non_negative;
use crate::platform::forecasts::Forecasts;
use crate::platform::forecasts::wire::HasForecast;
use crate::platform::kept_times::KeptTimes as _;

pub(super) struct Snapshot {
    /// The group without its partitions and lag.
    pub(super) group: v1::ConsumerGroup,
    /// The partitions in which the group has an offset or an owner. Partitions of deleted topics are left out.
    rows: BTreeMap<PartitionId, Row>,
}

#[derive(Default)]
struct Row {
    committed: Option<u64>,
    /// The index in the group's `members` of the member that is assigned the partition.
    owner: Option<usize>,
    /// For a group without members, which holds nothing: the age at which the topic removes a message.
    lifetime_ms: Option<u64>,
}

impl Row {
    /// Offsets before the log start aren't lag: no consumer can read them.
    fn lag(&self, log: Option<&LogRange>) -> Option<u64> {
        Some(log?.end_offset.saturating_sub(self.committed?.max(log?.start_offset)))
    }

    fn sample(&self, log: Option<&LogRange>) -> Option<BacklogSample> {
        let unread = log?.unread.get(&self.committed?)?;
        let age_and_lifetime = unread.age_ms.zip(self.lifetime_ms);
        let lifetime_used =
            age_and_lifetime.map_or(0.0, |(age_ms, lifetime_ms)| age_ms as f64 / lifetime_ms.max(1) as f64);
        Some(BacklogSample {
            // Without an age, no readable record is left, and the lag consists only of aborted or deleted records.
            due: unread.age_ms.and(self.lag(log)).unwrap_or(0),
            age: unread.age_ms.map(Duration::from_millis),
            position: self.committed?,
            log_start: log?.start_offset,
            retention_used: unread.retention_used.max(lifetime_used),
            scheduled: None,
        })
    }
}

/// The sums of a group's partitions in one topic.
#[derive(Default)]
pub(super) struct TopicTotals {
    /// The result of [`merge`] for all partitions of the topic.
    pub(super) sum: v1::ConsumerGroupPartition,
    pub(super) committed: u64,
    pub(super) unreachable_partitions: u32,
    /// Whether the age of the lag is unknown in some partition.
    pub(super) lacks_age: bool,
    has_owner: bool,
}

impl Snapshot {
    pub(super) fn of(led: &LedCoordinator, name: &str, map: &ClusterMap) -> Option<Self> {
        let (membership, rows) = led.look(|coordinator| {
            let group = coordinator.groups().get(name)?;
            // A committed offset of -1 means that the client has none.
            let offsets = group.offsets.iter().filter_map(|(id, it)| Some((*id, u64::try_from(it.offset).ok()?)));
            // Groups get their offsets in a new partition before it exists.
            let exists =
                |id: &PartitionId| map.topic_by_id(id.topic).is_some_and(|topic| id.index < topic.partition_count());
            let offsets = offsets.filter(|(id, _)| exists(id));
            let rows = offsets.map(|(id, offset)| (id, Row { committed: Some(offset), ..Row::default() }));
            Some((group.membership.clone(), rows.collect()))
        })?;
        let group = v1::ConsumerGroup {
            name: name.to_owned(),
            coordinator_node_id: led.cluster.node.get(),
            ..v1::ConsumerGroup::default()
        };
        let mut snapshot = Self { group, rows };
        match &membership {
            Membership::Classic(group) => snapshot.add_classic(group, led.classic_state(name, group), map),
            Membership::Consumer(group) => snapshot.add_consumer(group),
        }
        snapshot.group.member_count = u32::try_from(snapshot.group.members.len()).unwrap_or(u32::MAX);
        if snapshot.group.members.is_empty() {
            snapshot.group.assignor.clear();
            for (id, row) in &mut snapshot.rows {
                row.lifetime_ms = map.lifetime_ms(id.topic);
            }
        }
        snapshot.rows.retain(|id, _| map.topic_by_id(id.topic).is_some_and(|topic| id.index < topic.partition_count()));
        Some(snapshot)
    }

    fn add_classic(&mut self, group: &ClassicGroup, state: &str, map: &ClusterMap) {
        self.describe(["classic", &group.protocol_type, state, &group.protocol], group.generation);
        for (id, member) in &group.members {
            let is_consumer = group.protocol_type == CONSUMER_PROTOCOL_TYPE;
            let assigned = is_consumer.then(|| assigned_partitions(&member.assignment.0)).flatten().unwrap_or_default();
            let topics = assigned.iter().filter_map(|(name, indexes)| Some((map.topic(name)?, indexes)));
            let owned = topics.flat_map(|(topic, indexes)| {
                let indexes = indexes.iter().filter_map(|index| u32::try_from(*index).ok());
                indexes.filter(|index| *index < topic.partition_count()).map(|index| PartitionId::new(topic.id, index))
            });
            self.add_member([id, &member.client_id, &member.client_host], member.instance_id.as_ref(), owned);
        }
    }

    fn add_consumer(&mut self, group: &ConsumerGroup) {
        self.describe(["consumer", CONSUMER_PROTOCOL_TYPE, group.state_name(), group.assignor().name()], group.epoch());
        for (id, member) in group.members() {
            let owned = member.owned().copied();
            self.add_member([id, &member.client_id, &member.client_host], member.instance_id.as_ref(), owned);
        }
    }

    fn describe(&mut self, texts: [&str; 4], generation: i32) {
        let group = &mut self.group;
        [group.protocol, group.protocol_type, group.state, group.assignor] = texts.map(str::to_owned);
        group.generation = generation;
    }

    fn add_member(&mut self, texts: [&str; 3], instance: Option<&String>, owned: impl Iterator<Item = PartitionId>) {
        for partition in owned {
            self.rows.entry(partition).or_default().owner = Some(self.group.members.len());
        }
        let [member_id, client_id, client_host] = texts.map(str::to_owned);
        let instance_id = instance.cloned();
        let instance_id = instance_id.unwrap_or_default();
        self.group.members.push(v1::ConsumerGroupMember { member_id, instance_id, client_id, client_host });
    }

    /// The partitions with a committed offset or an owner.
    pub(super) fn partitions(&self) -> impl Iterator<Item = (PartitionId, Option<u64>)> {
        self.rows.iter().map(|(id, row)| (*id, row.committed))
    }

    /// The lag of each partition, where it is known.
    pub(super) fn samples(&self, logs: &Logs) -> impl Iterator<Item = (PartitionId, Option<BacklogSample>)> {
        self.rows.iter().map(|(id, row)| (*id, row.sample(logs.get(id))))
    }

    /// The sums for each topic in which the group has committed an offset. Leaves out a topic that a stable group no
    /// longer consumes, because its lag would grow for ever.
    pub(super) fn totals(&self, map: &ClusterMap, logs: &Logs, forecasts: &Forecasts) -> Vec<TopicTotals> {
        let mut topics = BTreeMap::<TopicId, TopicTotals>::new();
        for (id, row) in &self.rows {
            let totals = topics.entry(id.topic).or_default();
            let partition = self.partition(*id, map, logs, forecasts);
            totals.committed = totals.committed.saturating_add(row.committed.unwrap_or(0));
            totals.unreachable_partitions += u32::from(is_unreachable(&partition));
            totals.lacks_age |= row.committed.is_some() && row.sample(logs.get(id)).is_none();
            totals.has_owner |= row.owner.is_some();
            merge(&mut totals.sum, &partition);
        }
        let has_all_owners = self.group.state == "Stable" && topics.values().any(|it| it.has_owner);
        let is_consumed = |it: &TopicTotals| it.sum.committed_offset.is_some() && (it.has_owner || !has_all_owners);
        topics.into_values().filter(is_consumed).collect()
    }

    fn partition(
        &self,
        id: PartitionId,
        map: &ClusterMap,
        logs: &Logs,
        forecasts: &Forecasts,
    ) -> v1::ConsumerGroupPartition {
        let row = &self.rows[&id];
        let log = logs.get(&id);
        let key = (self.group.name.clone(), id);
        let sample = row.sample(log);
        let lost =
            log.zip(row.committed).map_or(0, |(log, offset)| forecasts.lost_offsets(&key, offset, log.start_offset));
        let mut partition = v1::ConsumerGroupPartition {
            topic: map.topic_by_id(id.topic).map(|topic| topic.name.to_string()).unwrap_or_default(),
            partition: id.index,
            committed_offset: row.committed,
            end_offset: log.map(|log| log.end_offset),
            lag: row.lag(log),
            member_id: row.owner.map(|owner| self.group.members[owner].member_id.clone()).unwrap_or_default(),
            oldest_age: sample.and_then(|it| it.age?.try_into().ok()),
            lost_offsets: lost.max(forecasts.group_losses.recent(&key)),
            stalled_for: sample.and_then(|it| forecasts.groups.stalled_for(&key, &it).try_into().ok()),
            ..v1::ConsumerGroupPartition::default()
        };
        let is_empty = log.is_some_and(|log| log.start_offset == log.end_offset);
        let without_sample = if is_empty { BacklogForecast::CAUGHT_UP } else { BacklogForecast::default() };
        partition.set_forecast(sample.map_or(without_sample, |it| forecasts.groups.forecast(&key, &it)));
        partition
    }

    /// The group with its partitions, but without the sums over them, which depend on the topics that a caller may see.
    /// Without details it has no members, and the partitions of a topic are merged, except unreachable ones.
    pub(super) fn into_group(
        self,
        map: &ClusterMap,
        logs: &Logs,
        forecasts: &Forecasts,
        with_details: bool,
    ) -> v1::ConsumerGroup {
        let partitions = self.rows.keys().map(|id| self.partition(*id, map, logs, forecasts)).collect();
        let mut group = v1::ConsumerGroup { partitions, ..self.group };
        group.partitions.sort_by(|one, other| one.topic.cmp(&other.topic));
        if !with_details {
            group.members.clear();
            group.partitions.dedup_by(|next, kept| {
                let merges = next.topic == kept.topic && !is_unreachable(next) && !is_unreachable(kept);
                if merges {
                    merge(kept, next);
                }
                merges
            });
        }
        group
    }
}

/// Whether a partition has a committed offset, but its leader didn't answer.
pub(crate) fn is_unreachable(partition: &v1::ConsumerGroupPartition) -> bool {
    partition.committed_offset.is_some() && partition.lag.is_none()
}

/// Adds a partition to a sum. A partition without a committed offset adds no lag, but it can make the sum's forecast
/// unknown.
pub(crate) fn merge(sum: &mut v1::ConsumerGroupPartition, next: &v1::ConsumerGroupPartition) {
    let forecast = if sum.topic.is_empty() { next.forecast() } else { sum.forecast().with(next.forecast()) };
    if sum.committed_offset.is_none() {
        sum.clone_from(next);
    } else if next.committed_offset.is_some() {
        let longer = |one, other| std::cmp::max_by_key(one, other, |it: &Option<_>| it.and_then(non_negative));
        sum.lag = Some(sum.lag.unwrap_or(0).saturating_add(next.lag.unwrap_or(0)));
        sum.lost_offsets = sum.lost_offsets.saturating_add(next.lost_offsets);
        sum.oldest_age = longer(sum.oldest_age, next.oldest_age);
        sum.stalled_for = longer(sum.stalled_for, next.stalled_for);
    }
    sum.set_forecast(forecast);
}
