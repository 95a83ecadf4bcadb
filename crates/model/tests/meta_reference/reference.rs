//! The reference model of the metadata state machine: simple, and not optimized for speed or size.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::{
    DeadLetterPolicy, MetaCommand, NewSubscription, NewTopic, NodeCommand, NodeId, NodeInfo, Reason,
    SubscriptionChange, SubscriptionInfo, SubscriptionName, TopicChange, TopicName, TopicState,
};

/// A topic in the reference model, with only the fields needed to validate commands.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PlainTopic {
    /// Unique, even among topics that had the same name.
    id: u64,
    etag: u64,
    partitions: u32,
    replicas: u32,
    max_message_bytes: u64,
}

/// A subscription in the reference model.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct PlainSubscription {
    /// Unique, even among subscriptions that had the same name.
    id: u64,
    topic: u64,
    etag: u64,
    ack_deadline_ms: u64,
    /// The dead-letter topic's id and the maximum number of delivery attempts.
    dead_letter: Option<(u64, u32)>,
}

#[derive(Default)]
pub(crate) struct Reference {
    /// The client address and the store id of each node.
    pub(crate) stores: BTreeMap<NodeId, (String, u64)>,
    pub(crate) topics: BTreeMap<TopicName, PlainTopic>,
    pub(crate) version: u64,
    topics_ever: u64,
    /// The ids of the topics that have one replica only until there are three nodes.
    awaiting_nodes: BTreeSet<u64>,
    /// Completed topic requests: maps kind, topic name and request id to the id of the affected topic.
    done: BTreeMap<(&'static str, TopicName, String), u64>,
    pub(crate) subscriptions: BTreeMap<SubscriptionName, PlainSubscription>,
    subscriptions_ever: u64,
    /// Completed subscription requests: maps kind, name and request id to the subscription's id.
    subscriptions_done: BTreeMap<(&'static str, SubscriptionName, String), u64>,
}

impl Reference {
    pub(crate) fn apply(&mut self, command: &MetaCommand) -> Result<(), Reason> {
        match command.clone() {
            MetaCommand::Node(NodeCommand::Register { node, info }) => self.register(node, info),
            MetaCommand::CreateTopic(new) => self.create_topic(new),
            MetaCommand::UpdateTopic(change) => self.update_topic(change),
            MetaCommand::DeleteTopic { request_id, name } => self.delete_topic(request_id, name),
            MetaCommand::CreateSubscription(new) => self.create_subscription(new),
            MetaCommand::UpdateSubscription(change) => self.update_subscription(change),
            MetaCommand::DeleteSubscription { request_id, name } => self.delete_subscription(&request_id, &name),
            // The reference model doesn't cover these commands; other tests do.
            MetaCommand::Node(_)
            | MetaCommand::Replicas(_)
            | MetaCommand::SetClusterId(_)
            | MetaCommand::Access(_)
            | MetaCommand::Certificates(_)
            | MetaCommand::AuditedCommand(_)
            | MetaCommand::Attributed(..)
            | MetaCommand::RestrictPushSecrets
            | MetaCommand::Route(_)
            | MetaCommand::Catalog(_)
            | MetaCommand::CatalogWithDetail(..)
            | MetaCommand::Note(_)
            | MetaCommand::CreateKeyedTopic(_)
            | MetaCommand::Import(_)
            | MetaCommand::Window(_)
            | MetaCommand::Controls(_)
            | MetaCommand::Settings(_)
            | MetaCommand::SkipIds
            | MetaCommand::Assigned(_)
            | MetaCommand::ShareGroup(_)
            | MetaCommand::Schedule(_)
            | MetaCommand::Hint(_)
            | MetaCommand::Options(_)
            | MetaCommand::Cleanup(_)
            | MetaCommand::AuditPublished { .. } => {
                unreachable!("not among the commands to try")
            }
        }
    }

    fn register(&mut self, node: NodeId, info: NodeInfo) -> Result<(), Reason> {
        let NodeInfo { client_address, store_id, .. } = info;
        if let Some((_, registered)) = self.stores.get(&node)
            && *registered != store_id
        {
            return Err(Reason::StoreMismatch);
        }
        let info = (client_address, store_id);
        if self.stores.insert(node, info.clone()) != Some(info) {
            self.version += 1;
        }
        for topic in self.topics.values_mut() {
            if self.stores.len() >= 3 && self.awaiting_nodes.remove(&topic.id) {
                *topic = PlainTopic { etag: self.version, replicas: 3, ..*topic };
            }
        }
        Ok(())
    }

    fn create_topic(&mut self, new: NewTopic) -> Result<(), Reason> {
        let NewTopic { request_id, name, partitions, replication_factor, max_message_bytes, .. } = new;
        if let Some(done) = self.repeated("create", &name, &request_id) {
            return done;
        }
        if self.topics.contains_key(&name) {
            return Err(Reason::TopicExists);
        }
        let nodes = self.stores.len() as u32;
        let replicas = replication_factor.unwrap_or(if nodes >= 3 { 3 } else { 1 });
        if partitions == 0 || max_message_bytes == 0 || replicas == 0 {
            return Err(Reason::InvalidArgument);
        }
        if replicas > nodes {
            return Err(Reason::ReplicationFactorTooHigh);
        }
        self.version += 1;
        let etag = self.version;
        self.topics_ever += 1;
        let plain = PlainTopic { id: self.topics_ever, etag, partitions, replicas, max_message_bytes };
        if replication_factor.is_none() && replicas == 1 {
            self.awaiting_nodes.insert(plain.id);
        }
        self.done.insert(("create", name.clone(), request_id), plain.id);
        self.topics.insert(name, plain);
        Ok(())
    }

    fn update_topic(&mut self, change: TopicChange) -> Result<(), Reason> {
        let TopicChange { request_id, name, etag, partitions, replication_factor, max_message_bytes, .. } = change;
        if let Some(done) = self.repeated("update", &name, &request_id) {
            return done;
        }
        let Some(topic) = self.topics.get_mut(&name) else {
            return Err(Reason::TopicNotFound);
        };
        if etag.is_some_and(|etag| etag != topic.etag) {
            return Err(Reason::EtagMismatch);
        }

        let changed = PlainTopic {
            partitions: partitions.unwrap_or(topic.partitions),
            replicas: replication_factor.unwrap_or(topic.replicas),
            max_message_bytes: max_message_bytes.unwrap_or(topic.max_message_bytes),
            ..*topic
        };
        if changed.max_message_bytes == 0 || changed.replicas == 0 {
            return Err(Reason::InvalidArgument);
        }
        if changed.replicas > self.stores.len() as u32 {
            return Err(Reason::ReplicationFactorTooHigh);
        }
        if changed.partitions < topic.partitions {
            return Err(Reason::InvalidArgument);
        }

        let chooses_replicas = replication_factor.is_some() && self.awaiting_nodes.remove(&topic.id);
        if changed != *topic || chooses_replicas {
            self.version += 1;
            *topic = PlainTopic { etag: self.version, ..changed };
        }
        self.done.insert(("update", name, request_id), topic.id);
        Ok(())
    }

    fn delete_topic(&mut self, request_id: String, name: TopicName) -> Result<(), Reason> {
        if !request_id.is_empty() && self.done.contains_key(&("delete", name.clone(), request_id.clone())) {
            return Ok(());
        }
        let topic = self.topics.get(&name).ok_or(Reason::TopicNotFound)?.id;
        if self.subscriptions.values().any(|it| it.dead_letter.is_some_and(|(to, _)| to == topic)) {
            return Err(Reason::TopicInUse);
        }
        self.topics.remove(&name);
        self.subscriptions.retain(|_, it| it.topic != topic);
        self.version += 1;
        self.done.insert(("delete", name, request_id), topic);
        Ok(())
    }

    fn create_subscription(&mut self, new: NewSubscription) -> Result<(), Reason> {
        if let Some(done) = self.subscription_repeated("create", &new.name, &new.request_id) {
            return done;
        }
        if self.subscriptions.contains_key(&new.name) {
            return Err(Reason::SubscriptionExists);
        }
        let topic = new.topic.get();
        if new.ack_deadline_ms < 1_000 || !dead_letter_may_be(new.dead_letter.as_ref(), topic) {
            return Err(Reason::InvalidArgument);
        }
        let found = self.topics.values().find(|it| it.id == topic).ok_or(Reason::TopicNotFound)?;
        if new.start.len() > found.partitions as usize {
            return Err(Reason::InvalidArgument);
        }
        let dead_letter = self.dead_letter(new.dead_letter)?;
        self.version += 1;
        self.subscriptions_ever += 1;
        let id = self.subscriptions_ever;
        let etag = self.version;
        self.subscriptions_done.insert(("create", new.name.clone(), new.request_id), id);
        let ack_deadline_ms = new.ack_deadline_ms;
        self.subscriptions.insert(new.name, PlainSubscription { id, topic, etag, ack_deadline_ms, dead_letter });
        Ok(())
    }

    fn update_subscription(&mut self, change: SubscriptionChange) -> Result<(), Reason> {
        let SubscriptionChange { request_id, name, etag, ack_deadline_ms, dead_letter, .. } = change;
        if let Some(done) = self.subscription_repeated("update", &name, &request_id) {
            return done;
        }
        let present = self.subscriptions.get(&name).ok_or(Reason::SubscriptionNotFound)?.clone();
        if etag.is_some_and(|etag| etag != present.etag) {
            return Err(Reason::EtagMismatch);
        }
        let mut changed = present.clone();
        changed.ack_deadline_ms = ack_deadline_ms.unwrap_or(present.ack_deadline_ms);
        if changed.ack_deadline_ms < 1_000 {
            return Err(Reason::InvalidArgument);
        }
        if let Some(dead_letter) = dead_letter {
            if !dead_letter_may_be(dead_letter.as_ref(), present.topic) {
                return Err(Reason::InvalidArgument);
            }
            changed.dead_letter = self.dead_letter(dead_letter)?;
        }
        if changed != present {
            self.version += 1;
            changed.etag = self.version;
        }
        self.subscriptions_done.insert(("update", name.clone(), request_id), present.id);
        self.subscriptions.insert(name, changed);
        Ok(())
    }

    fn delete_subscription(&mut self, request_id: &str, name: &SubscriptionName) -> Result<(), Reason> {
        let request = ("delete", name.clone(), request_id.to_owned());
        if !request_id.is_empty() && self.subscriptions_done.contains_key(&request) {
            return Ok(());
        }
        let subscription = self.subscriptions.remove(name).ok_or(Reason::SubscriptionNotFound)?;
        self.version += 1;
        self.subscriptions_done.insert(request, subscription.id);
        Ok(())
    }

    fn dead_letter(&self, policy: Option<DeadLetterPolicy>) -> Result<Option<(u64, u32)>, Reason> {
        let Some(policy) = policy else { return Ok(None) };
        let topic = policy.topic.get();
        let known = self.topics.values().any(|it| it.id == topic);
        if known { Ok(Some((topic, policy.max_attempts))) } else { Err(Reason::TopicNotFound) }
    }

    fn subscription_repeated(
        &self,
        kind: &'static str,
        name: &SubscriptionName,
        request_id: &str,
    ) -> Option<Result<(), Reason>> {
        let request = (kind, name.clone(), request_id.to_owned());
        let id = self.subscriptions_done.get(&request).filter(|_| !request_id.is_empty())?;
        let find_unless_deleted = self.subscriptions.get(name).is_some_and(|present| present.id == *id);
        Some(if find_unless_deleted { Ok(()) } else { Err(Reason::SubscriptionNotFound) })
    }

    /// The result of a retried request that already succeeded: an error if its topic has been deleted since.
    fn repeated(&self, kind: &'static str, name: &TopicName, request_id: &str) -> Option<Result<(), Reason>> {
        let topic = self.done.get(&(kind, name.clone(), request_id.to_owned())).filter(|_| !request_id.is_empty())?;
        let find_unless_deleted = self.topics.get(name).is_some_and(|present| present.id == *topic);
        Some(if find_unless_deleted { Ok(()) } else { Err(Reason::TopicNotFound) })
    }
}

/// Whether a dead-letter policy is valid for a subscription of the topic `own_topic`.
fn dead_letter_may_be(policy: Option<&DeadLetterPolicy>, own_topic: u64) -> bool {
    policy.is_none_or(|policy| policy.max_attempts > 0 && policy.topic.get() != own_topic)
}

pub(crate) fn plain(topic: &TopicState) -> PlainTopic {
    PlainTopic {
        id: topic.id.get(),
        etag: topic.etag,
        partitions: topic.partition_count(),
        replicas: topic.replication_factor,
        max_message_bytes: topic.max_message_bytes,
    }
}

pub(crate) fn plain_subscription(subscription: &SubscriptionInfo) -> PlainSubscription {
    PlainSubscription {
        id: subscription.id.get(),
        topic: subscription.topic.get(),
        etag: subscription.etag,
        ack_deadline_ms: subscription.ack_deadline_ms,
        dead_letter: subscription.dead_letter.as_ref().map(|policy| (policy.topic.get(), policy.max_attempts)),
    }
}
