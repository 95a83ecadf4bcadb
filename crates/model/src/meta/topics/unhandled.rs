//! [`Unhandled`]: what a queue does with the jobs that no subscription takes (docs/design/retention.md).

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::access::is_redrive;
use crate::ids::{SubscriptionId, TopicId};
use crate::meta::cleanup::{Cleanup, QUEUE_ACKNOWLEDGED_MS};
use crate::meta::maps::SharedMap;
use crate::meta::numbered::Setting;
use crate::meta::{ClusterMap, SubscriptionInfo};
use crate::partition::subscription::FilterVersion;
use crate::sabotage::{Bug, is_planted};

/// For how long a queue keeps a job after it has reported that job as unhandled.
pub const UNHANDLED_MS: u64 = 86_400_000;

/// What happens to a message that nobody has handled, and that no subscription needs. Its removal is always counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unhandled {
    /// The message is reported, and removed after [`Cleanup::unhandled_ms`].
    #[default]
    Report,
    /// The message is reported and kept. It counts towards the queue's limits.
    Keep,
    /// The message is removed like an acknowledged one.
    Drop,
}

/// The [`Unhandled`] of each topic for which it differs from the default.
pub type UnhandledByTopic = SharedMap<TopicId, Unhandled>;

impl fmt::Display for Unhandled {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Report => "report",
            Self::Keep => "keep",
            Self::Drop => "drop",
        })
    }
}

impl FromStr for Unhandled {
    /// The error lists the valid texts.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Report, Self::Keep, Self::Drop]
            .into_iter()
            .find(|it| it.to_string() == text)
            .ok_or("report, keep or drop")
    }
}

impl Cleanup {
    /// See [`ClusterMap::reports_abandoned`].
    pub fn reports_abandoned(self) -> bool {
        self.is_queue && self.unhandled != Unhandled::Drop
    }

    /// For how long a queue keeps a job after it has reported that job as unhandled; `None`: forever.
    pub fn unhandled_ms(self) -> Option<u64> {
        match self.unhandled {
            Unhandled::Report => {
                Some(self.acknowledged_ms.filter(|ms| *ms < QUEUE_ACKNOWLEDGED_MS).unwrap_or(UNHANDLED_MS))
            }
            Unhandled::Keep => None,
            Unhandled::Drop => Some(0),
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

    /// Whether the jobs that a deleted subscription of this topic leaves unfinished are reported, even if another
    /// consumer has handled them.
    pub fn reports_abandoned(&self, topic: TopicId) -> bool {
        self.cleanup(topic).reports_abandoned()
    }

    /// The topics whose partitions record which messages were handled: queues, and the dead-letter topics of their
    /// subscriptions. A topic may be listed more than once.
    pub fn recording_topics(&self) -> impl Iterator<Item = TopicId> {
        let queues = || self.parts.cleanup.iter().filter(|(_, cleanup)| cleanup.is_queue).map(|(id, _)| *id);
        let subscriptions = queues().flat_map(|queue| self.subscriptions_of(queue));
        let dead_letters = subscriptions.filter_map(|it| Some(it.dead_letter.as_ref()?.topic));
        queues().chain(dead_letters)
    }

    /// Whether a subscription of this topic that names no start gets the unhandled jobs.
    pub fn starts_at_unhandled(&self, topic: TopicId) -> bool {
        self.cleanup(topic).is_queue
    }

    /// Whether only a partition's leader may begin this subscription, because it must first know the unhandled jobs.
    pub fn waits_for_unhandled(&self, subscription: &SubscriptionInfo) -> bool {
        let topic = subscription.topic;
        self.setting(subscription.id, Setting::TakesUnhandled).is_some()
            && !self.is_importing(topic)
            && (self.starts_at_unhandled(topic) || self.recording_topics().any(|other| other == topic))
    }

    /// If a subscription gets the jobs that were unhandled at its creation, returns the older subscriptions that match
    /// all its messages too. A job that one of those still needs is left to that subscription. `None` if the
    /// subscription doesn't get unhandled jobs.
    pub fn takes_unhandled(&self, subscription: &SubscriptionInfo) -> Option<Vec<SubscriptionId>> {
        self.setting(subscription.id, Setting::TakesUnhandled)?;
        let older = self.consumers_of(subscription.topic).filter(|it| it.id < subscription.id);
        Some(older.filter(|it| it.filter.is_empty() || it.filter == subscription.filter).map(|it| it.id).collect())
    }
}
