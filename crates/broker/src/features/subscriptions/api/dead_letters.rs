//! Refuses changes that would put dead letters at risk. In a compacted topic, dead letters with the same key replace
//! each other. In a cycle of dead-letter policies, a message that always fails is copied without end.
//!
//! Only a change that adds such a risk is refused. A stored policy stays valid, and `quorate diagnose` reports it. The
//! metadata's state machine must accept these policies, because its log may hold them, and restores and mirrors copy
//! them. So the checks run before a proposal, and two simultaneous changes can pass them both.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use quorate_model::limits::NAME_BYTES_MAX;
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::names::REDRIVE_PREFIX;
use quorate_model::{ClusterMap, NewSubscription, Reason, SubscriptionInfo, SubscriptionName, TopicId, TopicName};
use quorate_proto::v1;

use crate::platform::error::ApiError;
use crate::session::Session;

/// The longest name of a dead-letter topic. It is part of the name of the subscription that holds the letters.
const TOPIC_NAME_BYTES_MAX: usize = NAME_BYTES_MAX - REDRIVE_PREFIX.len();

/// Where the dead-letter policy of a subscription's creation or update comes from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum PolicyOrigin {
    Request,
    /// The stored settings of a share group. They are checked when they change, and never when they are applied.
    StoredSettings,
}

impl Session {
    /// Like [`Session::create_subscription`], with a dead-letter policy from the stored settings of a share group.
    pub(crate) fn create_with_stored_policy(
        &self,
        request: v1::CreateSubscriptionRequest,
    ) -> BoxFuture<'_, Result<v1::CreateSubscriptionResponse, ApiError>> {
        Box::pin(async move {
            self.admit(&request).await?;
            self.add_subscription(request, PolicyOrigin::StoredSettings, self.deadline).await
        })
    }

    /// Like [`Session::update_subscription`], with a dead-letter policy from the stored settings of a share group.
    pub(crate) fn update_with_stored_policy(
        &self,
        request: v1::UpdateSubscriptionRequest,
    ) -> BoxFuture<'_, Result<v1::UpdateSubscriptionResponse, ApiError>> {
        Box::pin(async move {
            self.admit(&request).await?;
            self.change_subscription(request, PolicyOrigin::StoredSettings, self.deadline).await
        })
    }

    /// Checks the dead-letter topic of a subscription that is to be created.
    pub(crate) async fn check_new_dead_letter_topic(&self, new: &NewSubscription) -> Result<(), ApiError> {
        let Some(policy) = &new.dead_letter else { return Ok(()) };
        let map = self.cluster.fresh_map(self.deadline).await;
        // A client that creates its subscriptions at every start must learn that this one exists.
        if map.subscription(new.name.as_str()).is_some() {
            return Ok(());
        }
        self.check_dead_letter_path(&map, new.topic, policy.topic)
    }

    /// Checks the dead-letter topic that an update gives to a subscription.
    pub(crate) async fn check_changed_dead_letter_topic(
        &self,
        name: &SubscriptionName,
        to: TopicId,
    ) -> Result<(), ApiError> {
        let map = self.cluster.fresh_map(self.deadline).await;
        match map.subscription(name.as_str()) {
            Some(present) if dead_letter_topic(present) != Some(to) => {
                self.check_dead_letter_path(&map, present.topic, to)
            }
            _ => Ok(()),
        }
    }

    /// Refuses a change that would start the compaction of a dead-letter topic.
    pub(crate) async fn check_compaction_of_dead_letters(
        &self,
        name: &TopicName,
        change: Option<CleanupChange>,
    ) -> Result<(), ApiError> {
        if change.and_then(|change| change.compacts) != Some(true) {
            return Ok(());
        }
        let map = self.cluster.fresh_map(self.deadline).await;
        let Some(topic) = map.topic(name.as_str()).filter(|topic| !map.cleanup(topic.id).compacts) else {
            return Ok(());
        };
        let mut subscriptions = map.subscriptions.values();
        let Some(sender) = subscriptions.find(|subscription| dead_letter_topic(subscription) == Some(topic.id)) else {
            return Ok(());
        };

        let sender = self.subscription_label(&map, sender);
        let text = format!(
            "topic.compaction: {sender} sends its dead letters to topic {name}, and compaction would keep only the \
             last one of each key; give it another dead-letter topic first"
        );
        Err(ApiError::new(Reason::InvalidArgument, text).with("field", &"topic.compaction").with("topic", name))
    }

    fn check_dead_letter_path(&self, map: &ClusterMap, from: TopicId, to: TopicId) -> Result<(), ApiError> {
        const FIELD: &str = "dead_letter_policy.topic";
        // The state machine has errors of its own for a missing topic, and for the subscription's own topic.
        let Some(topic) = map.topic_by_id(to).filter(|_| to != from) else { return Ok(()) };

        let length = topic.name.as_str().len();
        let why = if map.cleanup(to).compacts {
            "is compacted, so it would keep only the last dead letter of each key".to_owned()
        } else if length > TOPIC_NAME_BYTES_MAX {
            format!(
                "has a name of {length} characters, and the limit for a dead-letter topic is {TOPIC_NAME_BYTES_MAX}"
            )
        } else if let Some(last) = last_on_path(map, to, from) {
            let last = self.subscription_label(map, last);
            format!("would close a cycle: {last} sends dead letters back to this subscription's topic")
        } else {
            return Ok(());
        };
        let text = format!("{FIELD}: topic {} {why}; choose another topic", topic.name);
        Err(ApiError::new(Reason::InvalidArgument, text).with("field", &FIELD).with("value", &topic.name))
    }

    /// Names a subscription in an error, if the caller may see it.
    fn subscription_label(&self, map: &ClusterMap, subscription: &SubscriptionInfo) -> String {
        if self.caller.sees_subscription(map, subscription) {
            format!("subscription {}", subscription.name)
        } else {
            "another caller's subscription".to_owned()
        }
    }
}

fn dead_letter_topic(subscription: &SubscriptionInfo) -> Option<TopicId> {
    subscription.dead_letter.as_ref().map(|policy| policy.topic)
}

/// The last subscription on a path of dead-letter policies from one topic to another; `None` if there is no path.
fn last_on_path(map: &ClusterMap, from: TopicId, to: TopicId) -> Option<&SubscriptionInfo> {
    let mut seen = BTreeSet::from([from]);
    let mut rest = vec![from];
    while let Some(topic) = rest.pop() {
        for subscription in map.subscriptions_of(topic) {
            match dead_letter_topic(subscription) {
                Some(next) if next == to => return Some(subscription),
                Some(next) if seen.insert(next) => rest.push(next),
                _ => {}
            }
        }
    }
    None
}
