//! Applies the commands that create, update and delete subscriptions. The submodules hold their types, settings, owners
//! and routes.

pub mod numbered;
pub(super) mod owners;
pub(super) mod push_secrets;
pub(super) mod route;
pub mod share_groups;
pub(super) mod subscription;
pub(super) mod subscription_rejected;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::requests::{Request, RequestKind, Requests};
use crate::ids::{SubscriptionId, TopicId};
use crate::limits::SUBSCRIPTIONS_PER_TOPIC_MAX;
use crate::meta::caller_limits::SharedLimit;
use crate::meta::catalog::Kind;
use crate::meta::maps::SubscriptionTable;
use crate::meta::{
    MetaMachine, MetaRejected, MetaReply, NewSubscription, SubscriptionChange, SubscriptionInfo, SubscriptionRejected,
};
use crate::names::SubscriptionName;

/// All subscriptions, their recent request ids, and the next subscription id.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Subscriptions {
    pub(super) table: SubscriptionTable,
    requests: Requests<SubscriptionName, SubscriptionId>,
    pub(super) next: SubscriptionId,
}

impl Default for Subscriptions {
    fn default() -> Self {
        Self { table: SubscriptionTable::default(), requests: Requests::default(), next: SubscriptionId::new(1) }
    }
}

impl Subscriptions {
    /// One of the subscriptions that send their dead letters to a topic.
    pub(super) fn with_dead_letters_to(&self, topic: TopicId) -> Option<&Arc<SubscriptionInfo>> {
        let sends_there = |it: &SubscriptionInfo| it.dead_letter.as_ref().is_some_and(|policy| policy.topic == topic);
        self.table.values().find(|subscription| sends_there(subscription))
    }

    /// Whether an earlier attempt with the same request id has already applied this update.
    pub(super) fn was_changed_by(&self, change: &SubscriptionChange) -> Result<bool, MetaRejected> {
        let request = Request::new(RequestKind::Update, &change.name, &change.request_id)?;
        Ok(self.requests.subject(&request).is_some())
    }

    /// Checks that the cluster and the topic may have one more subscription.
    fn check_count(&self, topic: TopicId, limit: u64) -> Result<(), SubscriptionRejected> {
        if self.table.len() as u64 >= limit {
            return Err(SubscriptionRejected::TooMany { limit });
        }
        if self.table.of_topic(topic).len() >= SUBSCRIPTIONS_PER_TOPIC_MAX {
            return Err(SubscriptionRejected::TooManyOfTopic { limit: SUBSCRIPTIONS_PER_TOPIC_MAX as u64 });
        }
        Ok(())
    }

    /// Checks the total size limit, with `changed` replacing the subscription of the same name.
    fn check_bytes(&self, changed: &SubscriptionInfo, limit: u64) -> Result<(), SubscriptionRejected> {
        let others = self.table.bytes() - self.table.get(&changed.name).map_or(0, |old| old.bytes());
        let bytes = changed.bytes();
        if others + bytes > limit {
            return Err(SubscriptionRejected::NoRoom { bytes, room: limit.saturating_sub(others) });
        }
        Ok(())
    }

    /// Looks up the subscription that an earlier attempt of a request affected. Fails if it has since been deleted.
    fn find_unless_deleted(
        &self,
        name: &SubscriptionName,
        id: SubscriptionId,
    ) -> Result<Arc<SubscriptionInfo>, SubscriptionRejected> {
        let of_name = self.table.get(name).filter(|present| present.id == id);
        of_name.cloned().ok_or_else(|| SubscriptionRejected::Gone { name: name.clone(), id })
    }
}

impl MetaMachine {
    pub(super) fn create_subscription(&mut self, new: NewSubscription) -> Result<MetaReply, MetaRejected> {
        let request = Request::new(RequestKind::Create, &new.name, &new.request_id)?;
        if let Some(made) = self.subscriptions.requests.subject(&request) {
            let subscription = self.subscriptions.find_unless_deleted(&new.name, made)?;
            return Ok(MetaReply::SubscriptionCreated { subscription, existing: true });
        }
        if self.subscriptions.table.contains_key(&new.name) {
            return Err(SubscriptionRejected::Exists { name: new.name }.into());
        }
        new.check()?;
        let topic = self.topics.with_id(new.topic);
        let topic = topic.ok_or(SubscriptionRejected::TopicMissing { topic: new.topic })?;
        let starts = new.start.len() as u64;
        let partitions = topic.partition_count();
        if starts > u64::from(partitions) {
            return Err(SubscriptionRejected::TooManyStarts { starts, partitions }.into());
        }
        self.check_dead_letter_topic(new.topic, new.dead_letter.as_ref().map(|policy| policy.topic))?;
        self.subscriptions.check_count(new.topic, self.total(SharedLimit::Subscriptions))?;
        let id = self.subscriptions.next;
        let created = Arc::new(new.into_info(id, self.version + 1));
        self.subscriptions.check_bytes(&created, self.total(SharedLimit::SubscriptionBytes))?;

        self.version += 1;
        self.subscriptions.next = SubscriptionId::new(id.get() + 1);
        self.subscriptions.requests.remember(request, id);
        self.subscriptions.table.insert(created.name.clone(), Arc::clone(&created));
        // A subscription that was detached through the Pub/Sub API is deleted, but its document stays in the catalog.
        // The new subscription takes over the name, so that document must be pruned.
        if self.catalog.get(Kind::Subscription, created.name.as_str()).is_some() {
            self.pruning.request();
        }
        Ok(MetaReply::SubscriptionCreated { subscription: created, existing: false })
    }

    pub(super) fn update_subscription(&mut self, change: SubscriptionChange) -> Result<MetaReply, MetaRejected> {
        let name = change.name.clone();
        let request = Request::new(RequestKind::Update, &name, &change.request_id)?;
        if let Some(changed) = self.subscriptions.requests.subject(&request) {
            let subscription = self.subscriptions.find_unless_deleted(&name, changed)?;
            return Ok(MetaReply::SubscriptionUpdated { subscription });
        }
        let Some(present) = self.subscriptions.table.get(&name).map(Arc::clone) else {
            return Err(SubscriptionRejected::NotFound { name }.into());
        };
        if let Some(presented) = change.etag.filter(|presented| *presented != present.etag) {
            return Err(SubscriptionRejected::EtagMismatch { name, current: present.etag, presented }.into());
        }
        let mut changed = change.applied_to(&present)?;
        self.check_dead_letter_topic(present.topic, changed.dead_letter.as_ref().map(|policy| policy.topic))?;
        self.subscriptions.check_bytes(&changed, self.total(SharedLimit::SubscriptionBytes))?;
        self.subscriptions.requests.remember(request, present.id);
        // An update that changes nothing leaves the etag alone, so that repeating one is harmless.
        if changed == *present {
            return Ok(MetaReply::SubscriptionUpdated { subscription: present });
        }
        self.version += 1;
        changed.etag = self.version;
        // Pruning drops the owner of the access to the earlier dead-letter topic. It also deletes that topic if it is
        // retired, and was kept only for this subscription.
        if present.dead_letter.is_some() && changed.dead_letter != present.dead_letter {
            self.pruning.request();
        }
        let changed = Arc::new(changed);
        self.subscriptions.table.insert(name, Arc::clone(&changed));
        Ok(MetaReply::SubscriptionUpdated { subscription: changed })
    }

    pub(super) fn delete_subscription(
        &mut self,
        request_id: &str,
        name: &SubscriptionName,
    ) -> Result<MetaReply, MetaRejected> {
        let request = Request::new(RequestKind::Delete, name, request_id)?;
        if let Some(subscription) = self.subscriptions.requests.subject(&request) {
            return Ok(MetaReply::SubscriptionDeleted { subscription, version: self.version });
        }
        let Some(removed) = self.subscriptions.table.remove(name) else {
            return Err(SubscriptionRejected::NotFound { name: name.clone() }.into());
        };
        self.version += 1;
        self.subscriptions.requests.remember(request, removed.id);
        self.pruning.request();
        Ok(MetaReply::SubscriptionDeleted { subscription: removed.id, version: self.version })
    }

    fn check_dead_letter_topic(&self, from: TopicId, to: Option<TopicId>) -> Result<(), SubscriptionRejected> {
        match to {
            Some(topic) if !self.topics.contains(&topic) => Err(SubscriptionRejected::DeadLetterTopicMissing { topic }),
            Some(topic) => self.check_dead_letter_route(from, topic),
            None => Ok(()),
        }
    }
}
