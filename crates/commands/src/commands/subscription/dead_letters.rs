//! Changes parts of a dead-letter policy, for `create`, `update` and `quorate apply`, and warns of risky policies.
//!
//! The warnings follow a change that has succeeded, so a failed look-up only omits a warning. The look-ups list all
//! topics or subscriptions instead of getting one: a closed cluster silently leaves out of a list what the caller may
//! not see, but would record a refused `get`.

use std::collections::{BTreeMap, BTreeSet};

use quorate_client::{Client, DeadLetterPolicy, Subscription};
use quorate_model::diagnosis::dead_letter_paths::last_before;

use crate::terminal::notice;

/// Merges a new dead-letter topic and a new number of attempts, if given, into the `present` policy. Returns `None` if
/// there is neither a new topic nor a present policy.
pub(crate) fn merged(
    topic: Option<&str>,
    max_attempts: Option<u32>,
    present: Option<&DeadLetterPolicy>,
) -> Option<DeadLetterPolicy> {
    Some(DeadLetterPolicy {
        topic: topic.or(present.map(|policy| policy.topic.as_str()))?.to_owned(),
        max_delivery_attempts: max_attempts.or(present.and_then(|policy| policy.max_delivery_attempts)),
    })
}

/// Warns if a subscription's dead letters go to a compacted topic, or if other dead-letter policies can lead them back
/// to the subscription's own topic.
pub(super) async fn warn_of_policy(client: &Client, subscription: &Subscription) {
    let Some(policy) = &subscription.dead_letter_policy else { return };
    let topics = client.topics().describe_all().await.unwrap_or_default();
    if topics.iter().any(|it| it.topic.name == policy.topic && it.compaction.is_some()) {
        warn_of_compaction(&subscription.name, &policy.topic);
    }
    let all = client.subscriptions().list().await.unwrap_or_default();
    if let Some(last) = last_on_path(&all, &policy.topic, &subscription.topic) {
        let name = &last.name;
        let topic = &subscription.topic;
        notice!("warning: subscription {name} sends dead letters back to topic {topic}, so they can circulate forever");
    }
}

/// The last subscription on a path of dead-letter policies from one topic to another; `None` if there is no path.
fn last_on_path<'a>(all: &'a [Subscription], from: &'a str, to: &str) -> Option<&'a Subscription> {
    let target = |subscription: &'a Subscription| subscription.dead_letter_policy.as_ref().map(|it| it.topic.as_str());
    let mut policies = BTreeMap::<&str, BTreeSet<&str>>::new();
    for subscription in all {
        policies.entry(&subscription.topic).or_default().extend(target(subscription));
    }
    let last = last_before(&policies, from, to)?;
    all.iter().find(|it| it.topic == last && target(it) == Some(to))
}

/// Warns of each subscription whose dead letters go to this compacted topic.
pub(crate) async fn warn_of_compacted_topic(client: &Client, topic: &str) {
    for subscription in client.subscriptions().list().await.unwrap_or_default() {
        if subscription.dead_letter_policy.as_ref().is_some_and(|policy| policy.topic == topic) {
            warn_of_compaction(&subscription.name, topic);
        }
    }
}

fn warn_of_compaction(subscription: &str, topic: &str) {
    notice!("warning: topic {topic} is compacted, so it keeps only the last dead letter of {subscription} per key");
}
