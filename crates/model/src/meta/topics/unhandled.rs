//! [`Unhandled`]: what a queue does with the jobs that no subscription takes (docs/design/retention.md).

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::is_redrive;
use crate::ids::TopicId;
use crate::meta::maps::SharedMap;
use crate::meta::numbered::Setting;
use crate::meta::{ClusterMap, SubscriptionInfo};
use crate::partition::subscription::FilterVersion;
use crate::sabotage::{Bug, is_planted};

/// What happens to a job that nobody has handled, and that no subscription owes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unhandled {
    /// The stored default, which means [`Unhandled::Keep`].
    #[default]
    Report,
    /// The job is reported and kept. It counts towards the queue's limits.
    Keep,
    /// The job is removed like a handled one, provided that the queue has a subscription.
    Drop,
}

/// The [`Unhandled`] of each topic for which it differs from the default.
pub type UnhandledByTopic = SharedMap<TopicId, Unhandled>;

impl fmt::Display for Unhandled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Report | Self::Keep => "keep",
            Self::Drop => "drop",
        })
    }
}

impl FromStr for Unhandled {
    /// The error lists the valid texts.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "report" => Ok(Self::Report),
            "keep" => Ok(Self::Keep),
            "drop" => Ok(Self::Drop),
            _ => Err("keep or drop"),
        }
    }
}

impl ClusterMap {
    /// The subscriptions of a topic that deliver its messages. This leaves out the subscription in which the broker
    /// only marks the dead letters that were redriven, so that it doesn't keep a queue from removing messages.
    pub fn consumers_of(&self, topic: TopicId) -> impl Iterator<Item = &Arc<SubscriptionInfo>> {
        self.subscriptions_of(topic)
            .iter()
            .filter(|it| !is_redrive(it.name.as_str()) || is_planted(Bug::MarksAreConsumer))
    }

    /// Identifies a subscription's present filter, by its text and by whether the subscription was ever updated.
    pub fn filter_version(&self, subscription: &SubscriptionInfo) -> FilterVersion {
        FilterVersion::new(&subscription.filter, self.subscription_updated_ms(subscription) > subscription.created_ms)
    }

    /// Whether a queue keeps the jobs that nobody has handled. Without a subscription, every queue does.
    pub fn keeps_unhandled(&self, topic: TopicId) -> bool {
        self.cleanup(topic).unhandled != Unhandled::Drop || self.consumers_of(topic).next().is_none()
    }

    /// Whether a subscription gets the jobs that are unhandled when it begins.
    pub fn takes_unhandled(&self, subscription: &SubscriptionInfo) -> bool {
        self.cleanup(subscription.topic).is_queue && self.setting(subscription.id, Setting::TakesUnhandled).is_some()
    }
}
