//! Collects the facts about Kafka clients: which clients a node has refused, and which consumer groups read dead
//! letters.

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::ClusterMap;
use quorate_model::access::Permission;
use quorate_model::coordinator::Membership;
use quorate_model::diagnosis::{ClientRefusal, DeadLetterReaderFacts, RefusedClientFacts};
use quorate_proto::internal::DeadLetterReader;

use super::summaries::Reports;
use crate::session::Session;
use crate::session::broker::Broker;

/// The most pairs of a consumer group and a dead-letter topic that one node reports.
const READERS_MAX: usize = 1_000;

/// The refused clients of all nodes. A client that several nodes have refused for one reason is listed once.
pub(super) fn refused_client_facts(reports: &Reports) -> Vec<RefusedClientFacts> {
    let mut merged = BTreeMap::new();
    for client in reports.answers.by_node.values().flat_map(|answer| &answer.refused_clients) {
        let Some(refusal) = ClientRefusal::parse(&client.refusal) else { continue };
        let facts = merged.entry((&client.address, &client.client_id, refusal)).or_insert_with(|| RefusedClientFacts {
            address: client.address.clone(),
            client_id: client.client_id.clone(),
            request: client.request.clone(),
            refusal,
            count: 0,
        });
        facts.count = facts.count.saturating_add(client.count);
    }
    merged.into_values().collect()
}

impl Session {
    /// The consumer groups that read dead letters, each with the first pair of topics that the caller may see.
    pub(super) fn dead_letter_reader_facts(&self, reports: &Reports) -> Vec<DeadLetterReaderFacts> {
        let mut by_group = BTreeMap::new();
        for reader in reports.answers.by_node.values().flat_map(|answer| &answer.dead_letter_readers) {
            let is_visible = self.may(Permission::SubscriptionsGet, &reader.group)
                && self.may(Permission::TopicsGet, &reader.topic)
                && self.may(Permission::TopicsGet, &reader.dead_letter_topic);
            if is_visible {
                by_group.entry(&reader.group).or_insert_with(|| DeadLetterReaderFacts {
                    group: reader.group.clone(),
                    topic: reader.topic.clone(),
                    dead_letter_topic: reader.dead_letter_topic.clone(),
                });
            }
        }
        by_group.into_values().collect()
    }
}

/// Finds the consumer groups of this node's coordinators that subscribe to an automatic dead-letter topic and to its
/// source.
pub(super) async fn dead_letter_readers(broker: &Broker, map: &ClusterMap) -> Vec<DeadLetterReader> {
    let sources = automatic_dead_letter_topics(map);
    let mut readers = Vec::new();
    if sources.is_empty() {
        return readers;
    }

    for led in broker.kafka.coordinators.led() {
        let groups: Vec<String> = led.look(|it| it.groups().iter().map(|(name, _)| name.to_owned()).collect());
        for group in groups {
            let membership = led.look(|it| it.groups().get(&group).map(|found| found.membership.clone()));
            let topics = membership.as_ref().map(subscribed_topics).unwrap_or_default();
            for dead_letter_topic in &topics {
                let Some(source) = sources.get(dead_letter_topic) else { continue };
                if topics.contains(source) && readers.len() < READERS_MAX {
                    readers.push(DeadLetterReader {
                        group: group.clone(),
                        topic: source.clone(),
                        dead_letter_topic: dead_letter_topic.clone(),
                    });
                }
            }
            tokio::task::consume_budget().await;
        }
    }
    readers
}

/// The dead-letter topics of share groups that have the default name `SUBSCRIPTION.dlq`, each with its source topic.
/// Topics with other names are left out: a user who has chosen the name knows that the topic exists.
fn automatic_dead_letter_topics(map: &ClusterMap) -> BTreeMap<String, String> {
    let mut sources = BTreeMap::new();
    for id in map.share_groups().values().flat_map(|group| group.subscriptions.values()) {
        let Some(subscription) = map.subscription_by_id(*id) else { continue };
        let Some(source) = map.topic_by_id(subscription.topic) else { continue };
        let topic = subscription.dead_letter.as_ref().and_then(|policy| map.topic_by_id(policy.topic));
        let default_name = format!("{}.dlq", subscription.name);
        if topic.is_some_and(|topic| topic.name.as_str() == default_name) {
            sources.insert(default_name, source.name.to_string());
        }
    }
    sources
}

/// The topics that the members of a group subscribe to, by name or by a pattern.
fn subscribed_topics(membership: &Membership) -> BTreeSet<String> {
    match membership {
        Membership::Classic(group) => group.subscribed_topics().unwrap_or_default(),
        Membership::Consumer(group) if group.is_empty() => BTreeSet::new(),
        Membership::Consumer(group) => group.topics().keys().cloned().collect(),
    }
}
