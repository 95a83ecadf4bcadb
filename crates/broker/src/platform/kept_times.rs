//! For how long a topic keeps the messages that nobody owes (docs/design/retention.md).
//!
//! The model can't answer this, because Google's durations are in the catalog's documents, which it doesn't interpret.

use prost::Message as _;
use quorate_model::meta::catalog::Kind;
use quorate_model::meta::kept_time::{KEPT_MS_DEFAULT, KEPT_TIME_LEVEL};
use quorate_model::{ClusterMap, TopicId};
use quorate_proto::catalog::{SubscriptionSettings, TopicSettings};

/// The times after which a topic's messages go, by all settings in the cluster map.
pub trait KeptTimes {
    /// The age from which a message may be removed if nobody owes it. `None`: only a limit removes messages.
    fn kept_ms(&self, topic: TopicId) -> Option<u64>;

    /// For how long Pub/Sub subscriptions retain acknowledged messages. [`KeptTimes::kept_ms`] includes this time, but
    /// a queue that is short of space may give up only the rest.
    fn retained_by_pubsub_ms(&self, topic: TopicId) -> u64;

    /// For how long a reader that holds nothing can count on a message: the shorter of the limit on age and the kept
    /// time. `None` if there is neither, and in a queue, whose jobs stay until they are handled.
    fn lifetime_ms(&self, topic: TopicId) -> Option<u64>;
}

impl KeptTimes for ClusterMap {
    fn kept_ms(&self, topic: TopicId) -> Option<u64> {
        let cleanup = self.cleanup(topic);
        let kept_ms = cleanup.acknowledged_ms?.max(self.retained_by_pubsub_ms(topic));
        if cleanup.is_queue {
            return Some(kept_ms);
        }

        let name = self.topic_by_id(topic)?.name.as_str();
        let pubsub = self.catalog.get(Kind::Topic, name).and_then(|it| TopicSettings::decode(&it.bytes[..]).ok());
        let kept_ms = kept_ms.max(pubsub.map(|it| it.retention_ms).filter(|ms| *ms < u64::MAX).unwrap_or(0));
        if self.consumers_of(topic).next().is_some() {
            return Some(kept_ms);
        }

        // A copy may not have got its subscriptions yet, and a stream needs its first events.
        let is_incomplete = self.imports.get(&topic).is_some_and(|it| !it.is_finished && it.synced_ms == 0);
        let expires = self.level >= KEPT_TIME_LEVEL && !is_incomplete && !topic.is_keyed();
        expires.then_some(kept_ms.max(KEPT_MS_DEFAULT))
    }

    fn retained_by_pubsub_ms(&self, topic: TopicId) -> u64 {
        // Every partition asks in every period, and most clusters have no such subscription.
        if self.catalog.all(Kind::Subscription).next().is_none() {
            return 0;
        }
        let subscriptions = self.subscriptions_of(topic).iter();
        let documents = subscriptions.filter_map(|it| self.catalog.get(Kind::Subscription, it.name.as_str()));
        let settings = documents.filter_map(|it| SubscriptionSettings::decode(&it.bytes[..]).ok());
        settings.filter(|it| it.retain_acked).map(|it| it.retention_ms).max().unwrap_or(0)
    }

    fn lifetime_ms(&self, topic: TopicId) -> Option<u64> {
        if self.cleanup(topic).is_queue {
            return None;
        }
        let limit_ms = self.topic_by_id(topic)?.retention.age_ms;
        limit_ms.into_iter().chain(self.kept_ms(topic)).min()
    }
}
