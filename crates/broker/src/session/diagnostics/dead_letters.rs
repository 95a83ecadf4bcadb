//! Finds the dead-letter policies that can lose or circulate dead letters. They are accepted, as in 0.3.0.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use quorate_model::diagnosis::Facts;
use quorate_model::{ClusterMap, SubscriptionInfo, TopicId};

/// The most policies that the search for one subscription's cycle follows.
const POLICIES_MAX: usize = 64;

/// For each topic, the dead-letter topics of its subscriptions.
type Policies = BTreeMap<TopicId, BTreeSet<TopicId>>;

pub(super) fn add_risks(facts: &mut Facts, map: &ClusterMap, subscriptions: &[&Arc<SubscriptionInfo>]) {
    let mut policies = Policies::new();
    for subscription in map.subscriptions.values() {
        policies.entry(subscription.topic).or_default().extend(subscription.dead_letter.as_ref().map(|it| it.topic));
    }
    for subscription in subscriptions {
        let Some(topic) = subscription.dead_letter.as_ref().and_then(|it| map.topic_by_id(it.topic)) else { continue };
        if map.cleanup(topic.id).compacts {
            facts.compacted_dead_letters.push((subscription.name.to_string(), topic.name.to_string()));
        }
        if leads_to(&policies, topic.id, subscription.topic) {
            facts.circulating_dead_letters.push(subscription.name.to_string());
        }
    }
}

fn leads_to(policies: &Policies, from: TopicId, to: TopicId) -> bool {
    let mut reached = vec![from];
    for searched in 0..POLICIES_MAX {
        let Some(topic) = reached.get(searched) else { break };
        let Some(next) = policies.get(topic) else { continue };
        if next.contains(&to) {
            return true;
        }
        reached.extend(next.iter().take(POLICIES_MAX.saturating_sub(reached.len())));
    }
    false
}
