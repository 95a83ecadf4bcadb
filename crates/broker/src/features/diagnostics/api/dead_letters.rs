//! Finds the dead-letter policies that can lose dead letters (their topic is compacted) or send them in a circle. The
//! broker refuses new ones, but stored or copied policies may have these risks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_model::diagnosis::Facts;
use quorate_model::diagnosis::dead_letter_paths::last_before;
use quorate_model::{ClusterMap, SubscriptionInfo, TopicId};

pub(super) fn add_risks(facts: &mut Facts, map: &ClusterMap, subscriptions: &[&Arc<SubscriptionInfo>]) {
    let mut policies = BTreeMap::<TopicId, BTreeSet<TopicId>>::new();
    for subscription in map.subscriptions.values() {
        policies.entry(subscription.topic).or_default().extend(subscription.dead_letter.as_ref().map(|it| it.topic));
    }
    for subscription in subscriptions {
        let Some(topic) = subscription.dead_letter.as_ref().and_then(|it| map.topic_by_id(it.topic)) else { continue };
        if map.cleanup(topic.id).compacts {
            facts.compacted_dead_letters.push((subscription.name.to_string(), topic.name.to_string()));
        }
        if last_before(&policies, topic.id, subscription.topic).is_some() {
            facts.circulating_dead_letters.push(subscription.name.to_string());
        }
    }
}
