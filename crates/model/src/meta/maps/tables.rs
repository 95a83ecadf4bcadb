//! The topics and the subscriptions by their names, with the indexes and totals that each change keeps up to date.

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Changes, Measure, MeasuredMap, SharedMap};
use crate::ids::{GroupId, PartitionId, SubscriptionId, TopicId};
use crate::meta::caller_limits::estimated_topic_bytes;
use crate::meta::{SubscriptionInfo, TopicState};
use crate::names::{SubscriptionName, TopicName};

/// All topics. It dereferences to their map by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicTable {
    by_name: MeasuredMap<TopicName, Arc<TopicState>>,
    by_id: SharedMap<TopicId, Arc<TopicState>>,
    by_group: SharedMap<GroupId, PartitionId>,
    counts: TopicCounts,
}

/// The counts that the cluster's limits apply to, either of one topic or summed over all topics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::meta) struct TopicCounts {
    /// The topics whose names [count against the limits](TopicName::counts_against_limits).
    pub(in crate::meta) topics: u64,
    /// The partitions of those topics.
    pub(in crate::meta) partitions: u64,
    /// The partitions of any topic that have a move under way.
    pub(in crate::meta) moves: usize,
}

impl TopicCounts {
    fn of(topic: &TopicState) -> Self {
        let topics = u64::from(topic.name.counts_against_limits());
        let moves = topic.partitions.iter().filter(|state| state.moving.is_some()).count();
        Self { topics, partitions: topics * topic.partitions.len() as u64, moves }
    }

    fn include(&mut self, other: Self) {
        self.topics += other.topics;
        self.partitions += other.partitions;
        self.moves += other.moves;
    }

    fn exclude(&mut self, other: Self) {
        self.topics -= other.topics;
        self.partitions -= other.partitions;
        self.moves -= other.moves;
    }
}

impl Measure<TopicName> for Arc<TopicState> {
    fn measure(&self, _: &TopicName) -> u64 {
        estimated_topic_bytes(self)
    }
}

impl TopicTable {
    pub(in crate::meta) fn with_id(&self, id: TopicId) -> Option<&Arc<TopicState>> {
        self.by_id.get(&id)
    }

    pub(in crate::meta) fn contains(&self, id: &TopicId) -> bool {
        self.by_id.contains_key(id)
    }

    pub(in crate::meta) fn by_id(&self) -> &SharedMap<TopicId, Arc<TopicState>> {
        &self.by_id
    }

    pub(in crate::meta) fn partition_of(&self, group: GroupId) -> Option<PartitionId> {
        self.by_group.get(&group).copied()
    }

    pub(in crate::meta) fn counts(&self) -> TopicCounts {
        self.counts
    }

    /// The estimated size of all topics in a checkpoint.
    pub(in crate::meta) fn bytes(&self) -> u64 {
        self.by_name.bytes()
    }

    /// The number of partitions of all topics, including those that count against no limit.
    pub(in crate::meta) fn partition_count(&self) -> usize {
        self.by_group.len()
    }

    /// Whether the indexes and totals equal those of a new table with the same topics. Visits all partitions.
    pub(in crate::meta) fn equals_recount(&self) -> bool {
        let mut rebuilt = Self::default();
        for topic in self.values() {
            rebuilt.insert(topic.name.clone(), Arc::clone(topic));
        }
        rebuilt == *self
    }

    /// Whether both tables have the same topics with the same replicas, whatever their other settings are.
    pub fn has_same_partitions(&self, old: &Self) -> bool {
        self.changes_since(old).iter().all(|(name, new)| {
            let both = old.get(name).zip(new.as_ref());
            both.is_some_and(|(old, new)| old.id == new.id && old.partitions == new.partitions)
        })
    }

    /// Adds or replaces a topic. To rename a topic, remove it first.
    pub(in crate::meta) fn insert(&mut self, name: TopicName, topic: Arc<TopicState>) {
        let old = self.by_name.insert(name, Arc::clone(&topic));
        let keeps_groups = old.as_ref().is_some_and(|old| old.id == topic.id && groups(old).eq(groups(&topic)));
        if let Some(old) = &old {
            self.counts.exclude(TopicCounts::of(old));
            if !keeps_groups {
                self.unindex(old);
            }
        }

        if !keeps_groups {
            for (partition, state) in topic.partition_ids() {
                self.by_group.insert(state.group, partition);
            }
        }
        self.counts.include(TopicCounts::of(&topic));
        self.by_id.insert(topic.id, topic);
    }

    pub(in crate::meta) fn remove(&mut self, name: &TopicName) {
        if let Some(old) = self.by_name.remove(name) {
            self.counts.exclude(TopicCounts::of(&old));
            self.unindex(&old);
        }
    }

    fn unindex(&mut self, topic: &TopicState) {
        self.by_id.remove(&topic.id);
        for group in groups(topic) {
            self.by_group.remove(&group);
        }
    }

    /// Changes a copy of a topic, and stores it. The change must keep the topic's name.
    pub(in crate::meta) fn update<T>(&mut self, id: TopicId, change: impl FnOnce(&mut TopicState) -> T) -> Option<T> {
        let mut topic = TopicState::clone(self.with_id(id)?);
        let result = change(&mut topic);
        self.insert(topic.name.clone(), Arc::new(topic));
        Some(result)
    }

    /// Applies the changes of a difference of cluster maps.
    pub(in crate::meta) fn apply(&mut self, changes: Changes<TopicName, Arc<TopicState>>) {
        // Removals come first. A renamed topic appears under both names, and removing its old name afterwards would
        // also remove its id and its Raft groups from the indexes.
        for (name, new) in &changes {
            if self.get(name).map(|old| old.id) != new.as_ref().map(|new| new.id) {
                self.remove(name);
            }
        }
        for (name, new) in changes {
            if let Some(new) = new {
                self.insert(name, new);
            }
        }
    }
}

fn groups(topic: &TopicState) -> impl Iterator<Item = GroupId> {
    topic.partitions.iter().map(|state| state.group)
}

impl Deref for TopicTable {
    type Target = SharedMap<TopicName, Arc<TopicState>>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl Serialize for TopicTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_name.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for TopicTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut table = Self::default();
        for (name, topic) in BTreeMap::<TopicName, Arc<TopicState>>::deserialize(deserializer)? {
            table.insert(name, topic);
        }
        Ok(table)
    }
}

/// All subscriptions. It dereferences to their map by name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionTable {
    by_name: MeasuredMap<SubscriptionName, Arc<SubscriptionInfo>>,
    by_id: SharedMap<SubscriptionId, Arc<SubscriptionInfo>>,
    /// The subscriptions of each topic that has any, in the order of their names.
    by_topic: SharedMap<TopicId, Vec<Arc<SubscriptionInfo>>>,
    /// For each dead-letter topic, the number of policies that name it.
    policies: SharedMap<TopicId, usize>,
}

impl Measure<SubscriptionName> for Arc<SubscriptionInfo> {
    fn measure(&self, _: &SubscriptionName) -> u64 {
        self.bytes()
    }
}

impl SubscriptionTable {
    pub(in crate::meta) fn with_id(&self, id: SubscriptionId) -> Option<&Arc<SubscriptionInfo>> {
        self.by_id.get(&id)
    }

    pub(in crate::meta) fn contains(&self, id: &SubscriptionId) -> bool {
        self.by_id.contains_key(id)
    }

    /// The subscriptions of a topic, in the order of their names.
    pub(in crate::meta) fn of_topic(&self, topic: TopicId) -> &[Arc<SubscriptionInfo>] {
        self.by_topic.get(&topic).map(Vec::as_slice).unwrap_or_default()
    }

    /// Whether the dead-letter policy of any subscription names this topic.
    pub fn send_dead_letters_to(&self, topic: TopicId) -> bool {
        self.policies.contains_key(&topic)
    }

    /// The estimated size of all subscriptions in a checkpoint.
    pub(in crate::meta) fn bytes(&self) -> u64 {
        self.by_name.bytes()
    }

    /// Whether the indexes and the total equal those of a new table with the same subscriptions. Visits all of them.
    pub(in crate::meta) fn equals_recount(&self) -> bool {
        let mut rebuilt = Self::default();
        for subscription in self.values() {
            rebuilt.insert(subscription.name.clone(), Arc::clone(subscription));
        }
        rebuilt == *self
    }

    /// Adds or replaces a subscription.
    pub(in crate::meta) fn insert(&mut self, name: SubscriptionName, subscription: Arc<SubscriptionInfo>) {
        if let Some(old) = self.by_name.insert(name, Arc::clone(&subscription)) {
            self.unindex(&old);
        }
        self.by_id.insert(subscription.id, Arc::clone(&subscription));
        if let Some(policy) = &subscription.dead_letter {
            *self.policies.get_or_default(&policy.topic) += 1;
        }
        let of_topic = self.by_topic.get_or_default(&subscription.topic);
        let position = of_topic.partition_point(|other| other.name < subscription.name);
        of_topic.insert(position, subscription);
    }

    pub(in crate::meta) fn remove(&mut self, name: &SubscriptionName) -> Option<Arc<SubscriptionInfo>> {
        let removed = self.by_name.remove(name)?;
        self.unindex(&removed);
        Some(removed)
    }

    /// Removes the subscriptions of a topic.
    pub(in crate::meta) fn remove_of(&mut self, topic: TopicId) {
        for subscription in self.by_topic.remove(&topic).unwrap_or_default() {
            self.by_name.remove(&subscription.name);
            self.by_id.remove(&subscription.id);
            self.uncount_policy(&subscription);
        }
    }

    fn uncount_policy(&mut self, subscription: &SubscriptionInfo) {
        let Some(policy) = &subscription.dead_letter else { return };
        if let Some(count @ 2..) = self.policies.remove(&policy.topic) {
            self.policies.insert(policy.topic, count - 1);
        }
    }

    fn unindex(&mut self, subscription: &SubscriptionInfo) {
        self.by_id.remove(&subscription.id);
        self.uncount_policy(subscription);
        let of_topic = self.by_topic.get_or_default(&subscription.topic);
        of_topic.retain(|other| other.id != subscription.id);
        if of_topic.is_empty() {
            self.by_topic.remove(&subscription.topic);
        }
    }

    /// Gives a subscription a new etag, and returns it.
    pub(in crate::meta) fn set_etag(&mut self, name: &str, etag: u64) -> Option<Arc<SubscriptionInfo>> {
        let changed = Arc::new(SubscriptionInfo { etag, ..SubscriptionInfo::clone(self.get(name)?) });
        self.insert(changed.name.clone(), Arc::clone(&changed));
        Some(changed)
    }

    /// Applies the changes of a difference of cluster maps.
    pub(in crate::meta) fn apply(&mut self, changes: Changes<SubscriptionName, Arc<SubscriptionInfo>>) {
        for (name, new) in changes {
            match new {
                Some(new) => self.insert(name, new),
                None => _ = self.remove(&name),
            }
        }
    }
}

impl Deref for SubscriptionTable {
    type Target = SharedMap<SubscriptionName, Arc<SubscriptionInfo>>;

    fn deref(&self) -> &Self::Target {
        &self.by_name
    }
}

impl Serialize for SubscriptionTable {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.by_name.serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for SubscriptionTable {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut table = Self::default();
        for (name, subscription) in BTreeMap::<SubscriptionName, Arc<SubscriptionInfo>>::deserialize(deserializer)? {
            table.insert(name, subscription);
        }
        Ok(table)
    }
}
