//! Collects the facts about topics for `Diagnose`: their growth, cleanup, imports, settings and replicas.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::diagnosis::{self, Facts};
use quorate_model::{ClusterMap, SubscriptionInfo, TopicState};
use quorate_proto::v1;

use super::summaries::Reports;
use crate::delivery::dispatch::redrive::holder_of;
use crate::features::schemas::engine::with_deleted_schema;
use crate::log::convert;
use crate::session::Session;

impl Session {
    /// Adds the facts about `topics`. Unfinished imports are also reported for the topics of `subscriptions`.
    pub(super) fn add_topic_facts(
        &self,
        facts: &mut Facts,
        map: &ClusterMap,
        topics: &[&Arc<TopicState>],
        subscriptions: &[&Arc<SubscriptionInfo>],
        reports: &Reports,
    ) {
        for topic in topics.iter().filter(|topic| topic.partition_count() > 1) {
            facts.growth.extend(reports.growth(topic).map(|growth| (topic.name.to_string(), growth)));
        }

        facts.cleanups = topics.iter().flat_map(|topic| self.cleanup_facts(topic, reports)).collect();
        for topic in topics.iter().filter(|it| map.kafka_settings(it.id).is_compacted() && !map.cleanup(it.id).compacts)
        {
            facts.uncompacted_bytes.insert(topic.name.to_string(), reports.topic(topic).bytes);
        }

        for topic in topics.iter().copied().chain(subscriptions.iter().filter_map(|it| map.topic_by_id(it.topic))) {
            let Some(import) = map.imports.get(&topic.id).filter(|import| !import.is_finished) else { continue };
            let behind = Duration::from_millis(self.now_ms().saturating_sub(import.synced_ms));
            facts.copies.insert(topic.name.to_string(), (import.synced_ms > 0).then_some(behind));
        }

        facts.tiers = topics.iter().flat_map(|topic| tier_facts(topic, reports)).collect();
        facts.ineffective_settings =
            topics.iter().map(|it| (it.name.to_string(), map.kafka_settings(it.id).ineffective(it))).collect();
        let converting = topics.iter().filter_map(|topic| Some((topic, map.converted_settings(topic)?)));
        facts.converting_topics =
            converting.map(|(topic, new)| (topic.name.to_string(), new.retention != topic.retention)).collect();
        facts.deleted_schemas = with_deleted_schema(map, topics.iter().map(|it| it.name.as_str()));
        facts.dead_letters = dead_letters(map, topics, reports);
        facts.stuck_sagas = topics.iter().map(|it| (it.name.to_string(), reports.stuck_sagas(it.id))).collect();
    }

    fn cleanup_facts(&self, topic: &TopicState, reports: &Reports) -> Vec<diagnosis::CleanupFacts> {
        let facts = reports.partitions_of(topic.id).filter_map(|partition| {
            let it = self.visible_cleanup(topic.name.as_str(), partition.cleanup.clone()?);
            let at = it.settled_offset.map(|offset| format!(" at offset {offset}")).unwrap_or_default();
            let until = |time: prost_types::Timestamp| {
                let time_ms = u64::try_from(time.seconds).unwrap_or(0).saturating_mul(1_000);
                Duration::from_millis(time_ms.saturating_sub(self.now_ms()))
            };

            Some(diagnosis::CleanupFacts {
                unhandled: it.unhandled.filter(|it| it.reported).map_or(0, |it| it.messages),
                oldest_due_in: it.oldest_due_time.map(until),
                oldest_attempts: it.oldest_attempts,
                held_bytes: it.held_bytes,
                topic: topic.name.to_string(),
                partition: partition.partition,
                bytes: partition.bytes,
                is_full: it.full,
                has_failed: it.activity == "failed",
                is_requested: it.requested,
                why: if it.blocker.is_empty() {
                    it.why
                } else if it.blocked_by == "group" {
                    format!("consumer group {} has yet to commit its oldest message", it.blocker)
                } else {
                    format!("{} {} needs a message{at}", it.blocked_by, it.blocker)
                },
                blocked_by: it.blocked_by,
                blocked_for: it.blocked_for.and_then(convert::non_negative).unwrap_or_default(),
            })
        });
        facts.collect()
    }
}

/// Adds the facts about the number and the zones of the topics' replicas. `with_metadata` includes the zones of the
/// metadata's Raft group.
pub(super) fn add_replica_facts(facts: &mut Facts, map: &ClusterMap, topics: &[&Arc<TopicState>], with_metadata: bool) {
    facts.has_leader_zone = map.leader_zone().is_some();
    facts.zone_majorities = zone_majorities(map, topics, with_metadata);

    let with_replicas = |count| {
        let found = topics.iter().filter(|it| it.replication_factor == count && !it.name.is_of_system());
        found.map(|it| it.name.to_string()).collect()
    };
    facts.two_replicas = with_replicas(2);
    if map.nodes.len() >= 3 {
        facts.one_replica = with_replicas(1);
    }
}

fn tier_facts(topic: &TopicState, reports: &Reports) -> Vec<diagnosis::TierFacts> {
    let facts = reports.partitions_of(topic.id).filter_map(|it| {
        let v1::TierStatus { blocked_by, why, blocked_for, damage, .. } = it.cleanup.as_ref()?.tier.clone()?;
        let blocked_for = blocked_for.and_then(convert::non_negative).unwrap_or_default();
        Some(diagnosis::TierFacts {
            topic: topic.name.to_string(),
            partition: it.partition,
            blocked_by,
            why,
            blocked_for,
            damage,
        })
    });
    facts.collect()
}

/// For each zone, the names of the Raft groups that would lose their majority if that zone failed.
fn zone_majorities(
    map: &ClusterMap,
    topics: &[&Arc<TopicState>],
    with_metadata: bool,
) -> BTreeMap<String, Vec<String>> {
    let mut found = BTreeMap::<String, Vec<String>>::new();
    if let Some(zone) = map.zone_with_majority(&map.metadata.replicas).filter(|_| with_metadata) {
        found.insert(zone.to_owned(), vec!["the metadata".to_owned()]);
    }
    for topic in topics {
        for (id, state) in topic.partition_ids() {
            if let Some(zone) = map.zone_with_majority(&state.replicas) {
                found.entry(zone.to_owned()).or_default().push(format!("{}/{}", topic.name, id.index));
            }
        }
    }
    found
}

/// The number of dead letters that weren't redriven, for each of `topics` that is or was a dead-letter topic.
fn dead_letters(map: &ClusterMap, topics: &[&Arc<TopicState>], reports: &Reports) -> BTreeMap<String, u64> {
    let count = |topic: &TopicState| match holder_of(map, topic) {
        Some(holder) => Some(reports.subscription(map, holder).backlog_messages),
        None => map.subscriptions.send_dead_letters_to(topic.id).then(|| reports.topic(topic).messages),
    };
    topics.iter().filter_map(|topic| Some((topic.name.to_string(), count(topic)?))).collect()
}
