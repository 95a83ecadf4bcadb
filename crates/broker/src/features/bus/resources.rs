//! Creates the missing topics and subscriptions of a bus. Several callers may create the same one at once.
//!
//! Topics need the caller's `topics.create`. For subscriptions, `buses.join` stands in for `subscriptions.create`,
//! because the broker chooses their names, topics and filters.

use std::sync::Arc;

use quorate_model::access::Permission;
use quorate_model::bus::{BusTopic, RESULT_RETENTION_DEFAULT};
use quorate_model::{Reason, SubscriptionInfo, TopicState};
use quorate_proto::v1;

use crate::platform::error::ApiError;
use crate::session::Session;

impl Session {
    /// Returns a topic of a bus, and creates it if it is missing.
    pub(crate) async fn ensure_bus_topic(
        &self,
        bus: &str,
        kind: BusTopic,
        defaults: &v1::BusDefaults,
    ) -> Result<Arc<TopicState>, ApiError> {
        let name = kind.name_in(bus);
        let topic = match self.cluster.find(|map| map.topic(&name).cloned()).await? {
            Some(topic) => topic,
            None => self.create_bus_topic(new_topic(name, kind, defaults)).await?,
        };
        if kind.is_keyed() {
            check_keyed(&topic, kind)?;
        }
        Ok(topic)
    }

    /// Creates a topic, or waits for the leaders of the one that another caller has just created.
    pub(super) async fn create_bus_topic(&self, topic: v1::Topic) -> Result<Arc<TopicState>, ApiError> {
        let name = topic.name.clone();
        match self.create_topic(v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() }).await {
            Ok(_) => self.cluster.topic(&name).await,
            Err(error) if error.reason() == Reason::TopicExists => {
                let topic = self.cluster.topic(&name).await?;
                self.wait_for_leaders(&topic, self.deadline).await?;
                Ok(topic)
            }
            Err(error) if error.reason() == Reason::PermissionDenied => {
                Err(error.with_note("or have the bus's topics created with a [[bus]] table and `quorate apply`"))
            }
            Err(error) => Err(error),
        }
    }

    /// Checks that the caller may create a subscription of a bus.
    pub(super) async fn require_to_subscribe(&self, subscription: &str, topic: &str) -> Result<(), ApiError> {
        self.require(&|needs| {
            needs.on(Permission::BusesJoin, subscription);
            needs.on(Permission::TopicsRead, topic);
        })
        .await
    }

    /// Creates a subscription of a bus. Succeeds if another caller has just created it.
    pub(crate) async fn create_bus_subscription(
        &self,
        subscription: v1::Subscription,
        start: Option<v1::position::Position>,
    ) -> Result<(), ApiError> {
        self.require_to_subscribe(&subscription.name, &subscription.topic).await?;
        let member = self.waiving(Permission::SubscriptionsCreate, &subscription.name);
        let request = v1::CreateSubscriptionRequest {
            subscription: Some(subscription),
            start: start.map(|position| v1::Position { position: Some(position) }),
            request_id: String::new(),
        };
        match member.create_subscription(request).await {
            Err(error) if error.reason() != Reason::SubscriptionExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns an existing subscription of a bus, unless its name is taken by a subscription of another topic.
    pub(crate) async fn bus_subscription(&self, name: &str, topic: &str) -> Result<Arc<SubscriptionInfo>, ApiError> {
        let subscription = self.cluster.subscription(name).await?;
        if self.cluster.map.current().topic(topic).is_none_or(|topic| topic.id != subscription.topic) {
            let text = format!("the bus needs subscription {name}, but that belongs to another topic than {topic}");
            return Err(ApiError::new(Reason::SubscriptionExists, text).with("subscription", &name));
        }
        Ok(subscription)
    }
}

fn new_topic(name: String, kind: BusTopic, defaults: &v1::BusDefaults) -> v1::Topic {
    let age = defaults.result_retention.or_else(|| RESULT_RETENTION_DEFAULT.try_into().ok());
    v1::Topic {
        name,
        partitions: Some(defaults.partitions.max(1)),
        keyed: kind.is_keyed(),
        queue: kind.is_queue(),
        acknowledged_retention: kind.kept_time().and_then(|time| time.try_into().ok()),
        compaction: kind.is_store().then(v1::Compaction::default),
        retention: kind.is_store().then_some(v1::Retention { age, bytes: None, messages: None }),
        ..v1::Topic::default()
    }
}

pub(crate) fn check_keyed(topic: &TopicState, kind: BusTopic) -> Result<(), ApiError> {
    if topic.id.is_keyed() {
        return Ok(());
    }
    let content = if kind.is_store() { "results" } else { "sagas" };
    let text = format!("topic {} isn't keyed, so it can't hold {content}", topic.name);
    Err(ApiError::new(Reason::TopicNotKeyed, text).with("topic", &topic.name))
}
