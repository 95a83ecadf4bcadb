//! Finds or creates the subscription through which a share group consumes a topic. Every step can be repeated, so if a
//! request is cut off, the next request continues with the topic or subscription that it has created.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::access::Permission;
use quorate_model::limits::NAME_BYTES_MAX;
use quorate_model::meta::share_groups::ShareChange;
use quorate_model::{ClusterMap, Reason, SubscriptionId, SubscriptionInfo, SubscriptionName, TopicState};
use quorate_proto::v1;
use xxhash_rust::xxh3::xxh3_64;

use super::settings::GroupSettings;
use crate::platform::error::ApiError;
use crate::session::Session;

/// The end of the name of a dead-letter topic that the broker creates.
const DEAD_LETTER_SUFFIX: &str = ".dlq";

/// The most characters of a group and a topic in a name that ends with their hash.
const PREFIX_CHARS_MAX: usize = 200;

impl Session {
    /// Returns a group's subscription of a topic. If the group has none, links an existing subscription with a fitting
    /// name to it, or creates a new one.
    pub(super) fn link_topic<'a>(
        &'a self,
        group: &'a str,
        topic: &'a TopicState,
    ) -> BoxFuture<'a, Result<Arc<SubscriptionInfo>, ApiError>> {
        Box::pin(async move {
            let map = self.cluster.known_map(self.deadline).await?;
            if let Some(linked) = map.share_subscription(group, topic.id) {
                return Ok(Arc::clone(linked));
            }
            self.cluster.check_open(topic.id).await?;
            let names = subscription_names(group, topic.name.as_str());
            let settings = GroupSettings::of(&map, group);
            let id = match linkable_subscription(&map, group, topic) {
                Some(subscription) => {
                    self.require_on(Permission::SubscriptionsConsume, subscription.name.as_str()).await?;
                    self.check_consumable(subscription).await?;
                    if self.may(Permission::SubscriptionsUpdate, subscription.name.as_str()) {
                        self.apply_settings(subscription, &settings, &settings.differing(&GroupSettings::default()))
                            .await?;
                    }
                    subscription.id
                }
                None => {
                    let name = names.iter().find(|name| map.subscription(name).is_none()).ok_or_else(|| {
                        let text =
                            format!("share group {group:?} needs a subscription, and these names are taken: {names:?}");
                        ApiError::new(Reason::InvalidArgument, text)
                    })?;
                    self.create_share_subscription(name, topic, &settings).await?
                }
            };

            let map = self.change_share_group(group, ShareChange::Link(id)).await?;
            let changed = || ApiError::new(Reason::EtagMismatch, "the subscription has changed meanwhile; try again");
            let linked = map.share_subscription(group, topic.id).ok_or_else(changed)?;
            // The group's settings may have changed since they were read above. That change didn't reach this
            // subscription, which wasn't linked yet.
            let current = GroupSettings::of(&map, group);
            self.apply_settings(linked, &current, &current.differing(&settings)).await?;
            Ok(Arc::clone(linked))
        })
    }

    pub(super) async fn require_on(&self, permission: Permission, name: &str) -> Result<(), ApiError> {
        self.fork().require(&|needs| needs.on(permission, name)).await
    }

    async fn create_share_subscription(
        &self,
        name: &str,
        topic: &TopicState,
        settings: &GroupSettings,
    ) -> Result<SubscriptionId, ApiError> {
        let policy = v1::DeadLetterPolicy {
            topic: settings.dead_letter_topic().map_or_else(|| default_dead_letter_topic(name), str::to_owned),
            max_delivery_attempts: Some(settings.delivery_limit()),
        };
        let backoff = v1::retry_policy::Backoff::Immediate(v1::retry_policy::Immediate {});
        let subscription = v1::Subscription {
            name: name.to_owned(),
            topic: topic.name.to_string(),
            ack_deadline: Some(settings.lock_duration()),
            retry_policy: Some(v1::RetryPolicy { backoff: Some(backoff) }),
            dead_letter_policy: Some(policy.clone()),
            ..v1::Subscription::default()
        };
        let start = settings.start(self.now_ms());
        let request = v1::CreateSubscriptionRequest { subscription: Some(subscription), start, ..Default::default() };
        // The permissions are checked first, so that a caller who may not create the subscription leaves no dead-letter
        // topic behind.
        self.fork().admit(&request).await?;
        self.require_on(Permission::SubscriptionsConsume, name).await?;
        self.prepare_dead_letter_topic(&policy.topic, topic, settings).await?;
        let created = self.fork().create_with_stored_policy(request).await?.subscription;
        Ok(SubscriptionId::new(created.ok_or_else(ApiError::unexpected_reply)?.subscription_id))
    }

    /// Creates the dead-letter topic for the records of `source` if it is missing. Fails instead if the group's
    /// settings name the topic, because the operator must create such a topic.
    pub(super) async fn prepare_dead_letter_topic(
        &self,
        name: &str,
        source: &TopicState,
        settings: &GroupSettings,
    ) -> Result<(), ApiError> {
        if self.cluster.map.current().topic(name).is_some() {
            return Ok(());
        }
        if settings.dead_letter_topic().is_some() {
            let text = format!("the share group's errors.deadletterqueue.topic.name is {name}, which does not exist");
            return Err(ApiError::new(Reason::InvalidArgument, text));
        }
        let name = name.to_owned();
        let max_message_bytes = source.max_message_bytes;
        let topic = v1::Topic { name, partitions: Some(1), max_message_bytes, ..v1::Topic::default() };
        match self.fork().create_topic(v1::CreateTopicRequest { topic: Some(topic), ..Default::default() }).await {
            Err(error) if error.reason() != Reason::TopicExists => Err(error),
            _ => Ok(()),
        }
    }
}

/// The existing subscription that a group would take for a topic in which it has none yet.
pub(super) fn linkable_subscription<'a>(
    map: &'a ClusterMap,
    group: &str,
    topic: &TopicState,
) -> Option<&'a Arc<SubscriptionInfo>> {
    let names = subscription_names(group, topic.name.as_str());
    let candidates = std::iter::once(group).chain(names.iter().map(String::as_str));
    let mut existing = candidates.filter_map(|name| map.subscription(name));

    existing.find(|it| it.topic == topic.id && map.share_group_of(it).is_none())
}

pub(super) fn default_dead_letter_topic(subscription: &str) -> String {
    format!("{subscription}{DEAD_LETTER_SUFFIX}")
}

/// The names that a new subscription may get: `GROUP.TOPIC` if that is a valid name, and then a name with a hash, which
/// always is. Existing subscriptions are found by these names, so the hash must not change.
fn subscription_names(group: &str, topic: &str) -> Vec<String> {
    let plain = format!("{group}.{topic}");
    let is_valid = SubscriptionName::parse(&plain).is_ok() && plain.len() + DEAD_LETTER_SUFFIX.len() <= NAME_BYTES_MAX;
    let valid_character = |it: char| if it.is_ascii_alphanumeric() || matches!(it, '.' | '_') { it } else { '-' };
    let prefix: String = plain.chars().take(PREFIX_CHARS_MAX).map(valid_character).collect();
    let letter = if prefix.starts_with(|it: char| it.is_ascii_alphabetic()) { "" } else { "share-" };
    let hashed = format!("{letter}{prefix}-{:016x}", xxh3_64(format!("{group}/{topic}").as_bytes()));
    is_valid.then_some(plain).into_iter().chain([hashed]).collect()
}

#[cfg(test)]
mod tests {
    use quorate_model::TopicName;

    use super::*;

    #[test]
    fn every_group_id_has_a_valid_name_for_its_subscription_and_dead_letter_topic() {
        let long = "x".repeat(NAME_BYTES_MAX);
        for (group, topic, count) in
            [("a", "b", 2), ("7f", "b", 1), ("订单 1", "b", 1), ("_a", "_b", 1), (&long, &long, 1)]
        {
            let names = subscription_names(group, topic);
            assert_eq!(names.len(), count, "{names:?}");
            assert!(names.iter().all(|name| SubscriptionName::parse(name).is_ok()), "{names:?}");
            assert!(names.iter().all(|name| TopicName::parse(&default_dead_letter_topic(name)).is_ok()), "{names:?}");
        }
        assert_ne!(subscription_names("a.b", "c")[1], subscription_names("a", "b.c")[1]);
        insta::assert_snapshot!(subscription_names("7 up", "jobs")[0], @"share-7-up.jobs-3122f3e7754c01ce");
    }
}
