//! Applies the commands that create, update and delete topics. The submodules hold their types and settings.

pub mod assigned;
pub mod cleanup;
pub mod deduplication;
mod default_replicas;
pub mod kafka_export;
pub mod kafka_settings;
pub mod kept_time;
mod leader_epochs;
pub mod requested_size;
pub(super) mod topic;
pub mod topic_options;
pub(super) mod topic_settings;
pub mod unhandled;

use std::sync::Arc;

use super::cleanup::{Cleanup, CleanupChange};
use super::kafka_settings::KafkaSettings;
use super::requests::{Request, RequestKind};
use super::topic_options::TopicOptions;
use super::{MetaMachine, MetaRejected, MetaReply, NewTopic, Retention, TopicChange, TopicState, labels};
use crate::ids::TopicId;
use crate::legacy::GROWTH_AT_TOPIC_LIMIT_LEVEL;
use crate::limits::{MESSAGE_BYTES_CAP, PARTITIONS_MAX, REPLICATION_FACTOR_DEFAULT, REPLICATION_FACTOR_MAX};
use crate::meta::caller_limits::SharedLimit;
use crate::names::TopicName;

/// Number of low bits of a topic id that are taken from the cluster id.
const CLUSTER_BITS: u32 = 16;

impl MetaMachine {
    /// Allocates a topic id. Once the cluster has an id, the low bits are taken from it, so that topic ids and message
    /// ids differ between clusters.
    pub(super) fn allocate_topic(&mut self) -> TopicId {
        let number = self.next_topic.get();
        self.next_topic = TopicId::new(number + 1);
        match self.id {
            None => TopicId::new(number),
            // This id is greater than all that were allocated before the cluster had an id, because those are below
            // `number`.
            Some(cluster) => TopicId::new(number << CLUSTER_BITS | cluster.get() & ((1 << CLUSTER_BITS) - 1)),
        }
    }

    pub(super) fn create_topic(&mut self, new: NewTopic, is_keyed: bool) -> Result<MetaReply, MetaRejected> {
        self.create_topic_with(new, is_keyed, TopicOptions::default())
    }

    /// Makes sure that no later topic is given the id of an imported one.
    fn reserve_topic_id(&mut self, id: TopicId) -> TopicId {
        self.next_topic = self.next_topic.max(TopicId::new((id.unmarked() >> CLUSTER_BITS) + 1));
        id
    }

    /// Creates a topic with this id, or with a new one.
    pub(super) fn create_topic_as(
        &mut self,
        new: NewTopic,
        id: Option<TopicId>,
        is_keyed: bool,
        TopicOptions { window_ms, partitioner, kafka, cleanup: change }: TopicOptions,
    ) -> Result<MetaReply, MetaRejected> {
        let request = Request::new(RequestKind::Create, &new.name, &new.request_id)?;
        if let Some(made) = self.requests.subject(&request) {
            let topic = self.find_unless_deleted(&new.name, made)?;
            return Ok(MetaReply::TopicCreated { topic: Arc::clone(topic), existing: true });
        }
        if self.topics.contains_key(&new.name) {
            return Err(MetaRejected::TopicExists { name: new.name });
        }
        new.check()?;
        window_ms.map_or(Ok(()), deduplication::check)?;
        let kafka = kafka.unwrap_or_default();
        let cleanup = self.checked_cleanup(&new, is_keyed, &kafka, change.unwrap_or_default())?;
        let replication_factor = self.replication_factor(new.replication_factor)?;
        if new.name.counts_against_limits() {
            self.check_room_for_topic()?;
            self.check_room_for_partitions(new.partitions)?;
        }

        let id = if let Some(id) = id { self.reserve_topic_id(id) } else { self.allocate_topic() };
        let id = if is_keyed { id.keyed() } else { id }.with_partitioner(partitioner);
        let partitions = self.place(id, 0..new.partitions, replication_factor);
        self.version += 1;
        let topic = Arc::new(TopicState {
            id,
            name: new.name.clone(),
            partitions,
            replication_factor,
            retention: new.retention,
            max_message_bytes: new.max_message_bytes,
            labels: new.labels,
            etag: self.version,
            created_ms: new.time_ms,
        });
        if let Some(window_ms) = window_ms {
            self.set_window(id, window_ms);
        }
        self.set_kafka_settings(id, kafka);
        self.set_cleanup(id, cleanup, false);
        if new.replication_factor.is_none() {
            self.await_nodes(&topic);
        }
        self.requests.remember(request, id);
        self.topics.insert(new.name, Arc::clone(&topic));
        Ok(MetaReply::TopicCreated { topic, existing: false })
    }

    /// Checks a new topic's Kafka settings together with its queue and compaction settings, and returns the latter.
    fn checked_cleanup(
        &self,
        new: &NewTopic,
        is_keyed: bool,
        kafka: &KafkaSettings,
        change: CleanupChange,
    ) -> Result<Cleanup, MetaRejected> {
        let cleanup = Cleanup::default().changed(change, kafka);
        if !kafka.0.is_empty() {
            // A keyed topic that is compacted from its creation on is a key-value store.
            self.check_kafka_settings(None, is_keyed && !cleanup.compacts, kafka)?;
            kafka.check_retention(new.retention)?;
        }
        cleanup.check(change, kafka, new.retention)?;
        Ok(cleanup)
    }

    pub(super) fn update_topic(&mut self, change: TopicChange) -> Result<MetaReply, MetaRejected> {
        self.update_topic_with(change, TopicOptions::default())
    }

    /// Updates a topic, and those of its options that are given.
    pub(super) fn update_topic_with(
        &mut self,
        change: TopicChange,
        TopicOptions { window_ms, kafka, cleanup: cleanup_change, .. }: TopicOptions,
    ) -> Result<MetaReply, MetaRejected> {
        let name = &change.name;
        let request = Request::new(RequestKind::Update, name, &change.request_id)?;
        if let Some(changed) = self.requests.subject(&request) {
            let topic = self.find_unless_deleted(name, changed)?;
            return Ok(MetaReply::TopicUpdated { topic: Arc::clone(topic) });
        }
        let Some(topic) = self.topics.get(name) else {
            return Err(MetaRejected::TopicNotFound { name: name.clone() });
        };
        self.check_update(topic, &change, window_ms, kafka.as_ref())?;

        let mut changed = TopicState::clone(topic);
        let mut cleanup_change = cleanup_change.unwrap_or_default();
        let age_ms = changed.retention.age_ms.filter(|_| cleanup_change.is_queue != Some(true));
        changed.retention = change.retention.unwrap_or(Retention { age_ms, ..changed.retention });
        let new_kafka = kafka.as_ref().unwrap_or(self.kafka_settings(topic.id));
        if self.ends_default_kept_time(topic.id, &change, cleanup_change, new_kafka) {
            cleanup_change.acknowledged_ms = Some(None);
        }
        let cleanup = self.parts.cleanup(topic.id).changed(cleanup_change, new_kafka);
        cleanup.check(cleanup_change, new_kafka, changed.retention)?;
        if let Some(factor) = change.replication_factor {
            changed.replication_factor = self.replication_factor(Some(factor))?;
        }
        if let Some(asked) = change.partitions {
            self.add_partitions(&mut changed, asked)?;
        }

        // Nothing can fail from here on.
        changed.max_message_bytes = change.max_message_bytes.unwrap_or(changed.max_message_bytes);
        changed.labels = change.labels.unwrap_or(changed.labels);
        let is_window_changed = window_ms.is_some_and(|window_ms| self.set_window(changed.id, window_ms));
        let is_kafka_changed = kafka.is_some_and(|settings| self.set_kafka_settings(changed.id, settings));
        let is_cleanup_changed = self.set_cleanup(changed.id, cleanup, cleanup_change.compacts_now);
        let is_factor_chosen = change.replication_factor.is_some() && self.stop_awaiting_nodes(changed.id);
        let is_option_changed = is_window_changed || is_kafka_changed || is_cleanup_changed || is_factor_chosen;

        // An update that changes nothing leaves the etag alone, so that repeating one is harmless.
        if is_option_changed || self.topics.get(name).is_none_or(|topic| changed != **topic) {
            self.version += 1;
            changed.etag = self.version;
        }
        let topic = Arc::new(changed);
        self.requests.remember(request, topic.id);
        self.topics.insert(change.name, Arc::clone(&topic));
        Ok(MetaReply::TopicUpdated { topic })
    }

    /// Checks an update's etag, that its message size limit, labels and deduplication window are valid, and that its
    /// Kafka settings are valid and fit the topic's retention.
    fn check_update(
        &self,
        topic: &TopicState,
        change: &TopicChange,
        window_ms: Option<u64>,
        kafka: Option<&KafkaSettings>,
    ) -> Result<(), MetaRejected> {
        if let Some(presented) = change.etag.filter(|presented| *presented != topic.etag) {
            return Err(MetaRejected::EtagMismatch { name: change.name.clone(), current: topic.etag, presented });
        }

        if let Some(bytes) = change.max_message_bytes {
            check_max_message_bytes(bytes)?;
        }
        if let Some(labels) = &change.labels {
            labels::check(labels)?;
        }
        window_ms.map_or(Ok(()), deduplication::check)?;

        if let Some(settings) = kafka {
            self.check_kafka_settings(Some(topic.id), topic.id.is_keyed(), settings)?;
            settings.check_retention(change.retention.unwrap_or(topic.retention))?;
        } else if let Some(retention) = change.retention {
            self.kafka_settings(topic.id).check_retention(retention)?;
        }
        Ok(())
    }

    /// Places new partitions until `topic` has as many as `asked`. It allocates their ids only after its last check.
    fn add_partitions(&mut self, topic: &mut TopicState, asked: u32) -> Result<(), MetaRejected> {
        let present = topic.partition_count();
        let more = more_partitions(present, asked)?;
        if more == 0 {
            return Ok(());
        }

        if topic.id.is_keyed() {
            return Err(MetaRejected::KeyedPartitions { asked, present });
        }
        if topic.id.has_fixed_placement() {
            let partitioner = topic.id.partitioner();
            let why = format!("a topic with the partitioner {partitioner} keeps the {present} it was created with");
            return Err(MetaRejected::Setting { field: "partitions".to_owned(), why });
        }
        // Older versions refuse new partitions at the limit of topics, and all replicas must decide alike.
        if self.nodes.level < GROWTH_AT_TOPIC_LIMIT_LEVEL {
            self.check_room_for_topic()?;
        }
        self.check_room_for_partitions(more)?;
        self.replication_factor(Some(topic.replication_factor))?;

        topic.partitions.extend(self.place(topic.id, present..asked, topic.replication_factor));
        Ok(())
    }

    pub(super) fn delete_topic(&mut self, request_id: &str, name: &TopicName) -> Result<MetaReply, MetaRejected> {
        let request = Request::new(RequestKind::Delete, name, request_id)?;
        if let Some(topic) = self.requests.subject(&request) {
            return Ok(MetaReply::TopicDeleted { topic });
        }
        let Some(topic) = self.topics.get(name).map(Arc::clone) else {
            return Err(MetaRejected::TopicNotFound { name: name.clone() });
        };
        if let Some(route) = self.route_to(topic.id) {
            return Err(MetaRejected::TopicRouted { name: name.clone(), route: route.name.clone() });
        }
        if let Some(user) = self.subscriptions.with_dead_letters_to(topic.id) {
            return Err(MetaRejected::TopicInUse { name: name.clone(), subscription: user.name.clone() });
        }
        self.topics.remove(name);
        self.subscriptions.table.remove_of(topic.id);
        self.pruning.request();
        Arc::make_mut(&mut self.imports).remove(&topic.id);
        Arc::make_mut(&mut self.deduplication_windows).remove(&topic.id);
        for partition in &topic.partitions {
            self.tombstones.insert(partition.group);
        }
        self.version += 1;
        self.requests.remember(request, topic.id);
        Ok(MetaReply::TopicDeleted { topic: topic.id })
    }

    /// Builds the reply to a command that may have changed an option of a topic. If it has, the map gets a new version,
    /// and the topic a new etag.
    pub(super) fn reply_with_etag(&mut self, topic: TopicId, is_changed: bool) -> MetaReply {
        let reply = self.reply_with_version(is_changed);
        if is_changed {
            self.topics.update(topic, |state| state.etag = self.version);
        }
        reply
    }

    /// Looks up the topic that an earlier attempt of a request affected. Fails if it has since been deleted.
    pub(super) fn find_unless_deleted(
        &self,
        name: &TopicName,
        topic: TopicId,
    ) -> Result<&Arc<TopicState>, MetaRejected> {
        let of_name = self.topics.get(name).filter(|present| present.id == topic);
        of_name.ok_or_else(|| MetaRejected::TopicGone { name: name.clone(), topic })
    }

    /// Validates a requested replication factor, or chooses the default for the number of nodes that may get replicas.
    pub(super) fn replication_factor(&self, asked: Option<u32>) -> Result<u32, MetaRejected> {
        let nodes = u32::try_from(self.nodes.open().len()).expect("the number of nodes is bounded");
        let factor = match asked {
            Some(0) => return Err(MetaRejected::ReplicationFactorZero),
            Some(factor) => factor,
            None if nodes >= REPLICATION_FACTOR_DEFAULT => REPLICATION_FACTOR_DEFAULT,
            None => 1,
        };
        if factor > nodes {
            return Err(MetaRejected::ReplicationFactorAboveNodes { asked: factor, nodes });
        }
        if factor > REPLICATION_FACTOR_MAX {
            return Err(MetaRejected::ReplicationFactorAboveLimit { asked: factor });
        }
        Ok(factor)
    }

    fn check_room_for_topic(&self) -> Result<(), MetaRejected> {
        let limit = self.total(SharedLimit::Topics);
        if self.topics.counts().topics >= limit {
            return Err(MetaRejected::TooManyTopics { limit });
        }
        Ok(())
    }

    fn check_room_for_partitions(&self, partitions: u32) -> Result<(), MetaRejected> {
        let existing = self.topics.counts().partitions;
        if existing + u64::from(partitions) > self.total(SharedLimit::Partitions) {
            return Err(MetaRejected::ClusterPartitionsFull { existing, asked: partitions });
        }
        Ok(())
    }
}

impl NewTopic {
    /// Runs the checks that need no cluster state.
    fn check(&self) -> Result<(), MetaRejected> {
        if self.partitions == 0 {
            return Err(MetaRejected::NoPartitions);
        }
        if self.partitions > PARTITIONS_MAX {
            return Err(MetaRejected::TooManyPartitions { asked: self.partitions });
        }
        check_max_message_bytes(self.max_message_bytes)?;
        labels::check(&self.labels)
    }
}

fn check_max_message_bytes(bytes: u64) -> Result<(), MetaRejected> {
    if bytes == 0 || bytes > MESSAGE_BYTES_CAP {
        return Err(MetaRejected::MaxMessageBytes { asked: bytes });
    }
    Ok(())
}

/// The number of partitions to add to get from `present` to `asked`. Partitions are never removed, because their
/// messages would be lost.
fn more_partitions(present: u32, asked: u32) -> Result<u32, MetaRejected> {
    if asked > PARTITIONS_MAX {
        return Err(MetaRejected::TooManyPartitions { asked });
    }
    asked.checked_sub(present).ok_or(MetaRejected::FewerPartitions { asked, present })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::deduplication::TopicCommand;
    use super::*;
    use crate::{MetaCommand, NodeCommand, NodeId, NodeInfo};

    const NODE: NodeId = NodeId::new(1);

    fn register(machine: &mut MetaMachine, level: u32) {
        let info = NodeInfo {
            client_address: "a:1".to_owned(),
            peer_address: "a:2".to_owned(),
            store_id: 1,
            zone: String::new(),
            level,
        };
        machine.apply(MetaCommand::Node(NodeCommand::Register { node: NODE, info }));
    }

    fn new_topic(name: &str) -> NewTopic {
        NewTopic {
            time_ms: 0,
            request_id: String::new(),
            name: name.parse().unwrap(),
            partitions: 1,
            replication_factor: None,
            retention: Retention::default(),
            max_message_bytes: 1,
            labels: [].into(),
        }
    }

    /// Adds copies of the topic `orders` up to the limit of topics. Creating each by a command would be slow, because
    /// every placement visits all partitions.
    fn fill_with_topics(machine: &mut MetaMachine) {
        machine.create_topic(new_topic("orders"), false).unwrap();
        let orders = Arc::clone(machine.topics.values().next().unwrap());

        for number in 1..machine.total(SharedLimit::Topics) {
            let id = machine.allocate_topic();
            let name: TopicName = format!("copy-{number}").parse().unwrap();
            let partitions = vec![machine.allocate_partition(vec![NODE])];
            let copy = TopicState { id, name: name.clone(), partitions, ..TopicState::clone(&orders) };
            machine.topics.insert(name, Arc::new(copy));
        }
    }

    #[test]
    fn from_level_6_on_a_topic_gets_more_partitions_at_the_limit_of_topics() {
        let mut machine = MetaMachine::new();
        register(&mut machine, 5);
        fill_with_topics(&mut machine);
        let growth = TopicChange { partitions: Some(2), ..TopicChange::new("orders".parse().unwrap()) };
        let refused = Err(MetaRejected::TooManyTopics { limit: 13_334 });
        assert_eq!(machine.update_topic(growth.clone()), refused);

        register(&mut machine, 6);
        let predicted = machine.cluster_map().dry_run(TopicCommand::Update(growth.clone()), TopicOptions::default());
        assert_eq!(predicted.err(), None);
        let grown = machine.update_topic(growth).unwrap();
        assert!(matches!(grown, MetaReply::TopicUpdated { topic } if topic.partition_count() == 2));
        assert_eq!(machine.create_topic(new_topic("another"), false), refused);
    }
}
