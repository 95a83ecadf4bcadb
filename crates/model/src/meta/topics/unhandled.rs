//! [`Unhandled`]: what a queue does with the jobs that no subscription takes (ADR 0104).

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::ids::{SubscriptionId, TopicId};
use crate::level::JOBS_LEVEL;
use crate::meta::cleanup::{Cleanup, QUEUE_ACKNOWLEDGED_MS};
use crate::meta::numbered::Setting;
use crate::meta::{ClusterMap, SubscriptionInfo};

/// For how long an announced message stays.
pub const UNHANDLED_MS: u64 = 86_400_000;

/// What happens to a message that nobody has handled, and that no subscription needs. Its removal is always counted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Unhandled {
    /// It is reported, and removed after [`Cleanup::unhandled_ms`].
    #[default]
    Report,
    /// It is reported, stays, and counts towards the queue's limits.
    Keep,
    /// It is removed like an acknowledged message.
    Drop,
}

/// The [`Unhandled`] of each topic that has another than the default.
pub type UnhandledByTopic = BTreeMap<TopicId, Unhandled>;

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
    /// The valid texts.
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        [Self::Report, Self::Keep, Self::Drop]
            .into_iter()
            .find(|it| it.to_string() == text)
            .ok_or("report, keep or drop")
    }
}

impl Cleanup {
    /// For how long a queue keeps an announced job; `None`: for good.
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
    /// The topics that record their handled messages: queues, and the dead-letter topics of their subscriptions. A
    /// topic may come more than once.
    pub fn recording_topics(&self) -> impl Iterator<Item = TopicId> {
        let queues = self.parts.cleanup.iter().filter(|(_, cleanup)| cleanup.is_queue).map(|(id, _)| *id);
        let subscriptions = queues.clone().flat_map(|queue| self.subscriptions_of(queue));
        let dead_letters = subscriptions.filter_map(|it| Some(it.dead_letter.as_ref()?.topic));
        queues.chain(dead_letters).filter(|_| self.writable_level() >= JOBS_LEVEL)
    }

    /// Whether a subscription of this topic that names no start gets the unhandled jobs.
    pub fn starts_at_unhandled(&self, topic: TopicId) -> bool {
        self.cleanup(topic).is_queue && self.writable_level() >= JOBS_LEVEL
    }

    /// If a subscription gets the jobs that were unhandled at its creation, returns the older subscriptions that take
    /// all its messages too. The jobs that those need are left to them.
    pub fn takes_unhandled(&self, subscription: &SubscriptionInfo) -> Option<Vec<SubscriptionId>> {
        self.setting(subscription.id, Setting::TakesUnhandled)?;
        let older = self.subscriptions_of(subscription.topic).iter().filter(|it| it.id < subscription.id);
        Some(older.filter(|it| it.filter.is_empty() || it.filter == subscription.filter).map(|it| it.id).collect())
    }
}
