//! Operations for front ends whose protocol has a resource model of its own, such as Google's Pub/Sub API.
//!
//! The catalog is a part of the cluster map that stores opaque documents by kind and name. A front end keeps in such a
//! document the properties of a resource that only its protocol knows.

use std::sync::Arc;

use futures::future::BoxFuture;
use quorate_model::access::{Caller as Identity, Permission as P, Role};
use quorate_model::controls::ControlsChange;
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::meta::details::SubscriptionCommand;
use quorate_model::{
    ClusterMap, GroupId, MetaCommand, MetaReply, Offset, Reason, SubscriptionId, SubscriptionInfo, TopicId, TopicState,
};

use crate::access::needs::Needs;
use crate::features::schemas::engine::DOCUMENT_BYTES_MAX;
use crate::features::topics::options::topic_change_needs;
use crate::features::transactions::api::pending::check_deletable;
use crate::log::read::Start;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::session::Session;

fn check_document_size(command: &CatalogCommand) -> Result<(), ApiError> {
    let Some(bytes) = command.bytes.as_ref().map(Vec::len).filter(|bytes| *bytes > DOCUMENT_BYTES_MAX) else {
        return Ok(());
    };
    let expected = format!("at most {DOCUMENT_BYTES_MAX} bytes for a snapshot, or a schema with all its revisions");
    Err(ApiError::invalid(Reason::InvalidArgument, &command.name, &format!("{bytes} bytes"), &expected))
}

impl Session {
    /// The roles that are granted on exactly this name, each with its holder. The list is empty unless the caller may
    /// change or see those grants.
    #[must_use]
    pub fn roles_on(&self, name: &str) -> Vec<(Role, Identity)> {
        let map = self.cluster.map.current();
        let mut roles = Vec::new();
        if self.may(P::AccessGrant, name) || self.may(P::AccessGet, "") {
            for (caller, grants) in &map.access.grants {
                roles
                    .extend(grants.iter().filter(|it| it.pattern.as_str() == name).map(|it| (it.role, caller.clone())));
            }
        }
        roles
    }

    /// Writes or deletes a document together with its topic or subscription, and returns a cluster map that includes
    /// the change. `controls` changes the subscription's controls, such as its pause. A new subscription of a queue
    /// also gets the jobs that no other subscription has handled.
    pub fn change_catalog(
        &self,
        command: CatalogCommand,
        controls: Option<ControlsChange>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Arc<ClusterMap>, ApiError>> {
        self.change_catalog_with_detail(command, controls, None, deadline)
    }

    /// Like [`Session::change_catalog`], with a `detail` that describes the change in the audit log. Pass no `controls`
    /// together with a `detail`: a command can carry only one of the two.
    pub(crate) fn change_catalog_with_detail(
        &self,
        mut command: CatalogCommand,
        controls: Option<ControlsChange>,
        detail: Option<String>,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<Arc<ClusterMap>, ApiError>> {
        Box::pin(async move {
            let map = self.metadata();
            self.require(&|needs| catalog_needs(needs, &map, &command)).await?;
            check_document_size(&command)?;

            let topic = match &command.change {
                Some(ResourceChange::CreateSubscription(new)) => Some(new.topic),
                _ => None,
            };
            let controls = self.checked_controls(&command.name, topic, controls.unwrap_or_default()).await?;
            let mut created = None;
            match &command.change {
                Some(ResourceChange::RetireTopic(name)) => check_deletable(&self.cluster, name, deadline).await?,
                Some(ResourceChange::DeleteSubscription(name)) => {
                    self.check_subscription_deletion(name, false, deadline).await?;
                }
                Some(ResourceChange::CreateTopic(topic)) => created = Some(topic.name.clone()),
                Some(ResourceChange::CreateSubscription(new)) => self.check_new_dead_letter_topic(new).await?,
                Some(ResourceChange::UpdateSubscription(change)) => {
                    if let Some(Some(policy)) = &change.dead_letter {
                        self.check_changed_dead_letter_topic(&change.name, policy.topic).await?;
                    }
                }
                _ => {}
            }

            Box::pin(self.apply_grants(&mut command, deadline)).await?;
            let subscription = command.name.clone();
            let settings = topic.map(|topic| self.default_start(topic)).unwrap_or_default();
            let command = match detail {
                Some(detail) => MetaCommand::CatalogWithDetail(Box::new(command), detail),
                None => SubscriptionCommand::Catalog(command).with_settings(controls, settings),
            };
            let MetaReply::Updated { version } = self.change(&command, deadline).await? else {
                return Err(ApiError::unexpected_reply());
            };

            let unapplied = || ApiError::expired_while("the change is committed, but this node hasn't applied it yet");
            let map = self.cluster.map.reaching(version, deadline).await.ok_or_else(unapplied)?;
            if let Some(topic) = created.and_then(|name| map.topic(name.as_str())) {
                self.wait_for_leaders(topic, deadline).await?;
            }
            if let Some(subscription) = topic.and_then(|_| map.subscription(&subscription)) {
                self.take_unhandled(subscription, deadline).await;
            }
            Ok(self.metadata())
        })
    }

    /// The offset that the next message gets in each partition of a topic.
    pub fn end_offsets<'a>(&'a self, topic: &'a TopicState) -> BoxFuture<'a, Result<Vec<Offset>, ApiError>> {
        Box::pin(async move {
            self.require(&|needs| needs.on(P::TopicsRead, topic.name.as_str())).await?;
            self.starts(topic, Start::Latest, self.deadline).await
        })
    }

    /// The offset in each partition to which a seek to this time would move a subscription.
    pub fn seek_offsets<'a>(
        &'a self,
        subscription: &'a SubscriptionInfo,
        time_ms: u64,
    ) -> BoxFuture<'a, Result<Vec<Offset>, ApiError>> {
        Box::pin(async move {
            self.require(&|needs| needs.on(P::SubscriptionsSeek, subscription.name.as_str())).await?;
            let topic = self.metadata().topic_by_id(subscription.topic).cloned();
            let topic = topic.ok_or_else(|| ApiError::topic_not_found(&subscription.topic))?;
            self.starts(&topic, Start::Time(time_ms), self.deadline).await
        })
    }

    /// Whether this node leads the metadata's Raft group. Work that only one node of the cluster should do runs there.
    #[must_use]
    pub fn leads_metadata(&self) -> bool {
        let metadata = self.cluster.router.groups().get(GroupId::METADATA);
        metadata.is_some_and(|group| group.leadership().is_self && group.has_working_leader())
    }

    /// The subscriptions that have had consumers at this node since the last call. Empty in a client's session.
    #[must_use]
    pub fn take_used_subscriptions(&self) -> Vec<SubscriptionId> {
        if self.caller.is_system { self.broker.dispatch.take_used() } else { Vec::new() }
    }

    /// Makes the next [`Session::take_used_subscriptions`] return a subscription again.
    pub fn keep_used(&self, subscription: SubscriptionId) {
        drop(self.broker.dispatch.mark_used(subscription));
    }
}

/// Adds the permissions that a change of the catalog needs. A schema needs the permissions of a topic with the same
/// name, and a snapshot needs those of a subscription with the same name.
fn catalog_needs(needs: &mut Needs<'_>, map: &ClusterMap, command: &CatalogCommand) {
    let on_topic = |needs: &mut Needs<'_>, permission, topic: TopicId| match map.topic_by_id(topic) {
        Some(topic) => needs.on(permission, topic.name.as_str()),
        None => needs.on_topic(permission, topic.get()),
    };

    match &command.change {
        Some(ResourceChange::CreateTopic(new)) => needs.on(P::TopicsCreate, new.name.as_str()),
        Some(ResourceChange::UpdateTopic(change)) => topic_change_needs(needs, map, change),
        Some(ResourceChange::RetireTopic(name)) => needs.on(P::TopicsDelete, name.as_str()),
        Some(ResourceChange::CreateSubscription(new)) => {
            needs.on(P::SubscriptionsCreate, new.name.as_str());
            on_topic(needs, P::TopicsRead, new.topic);
            new.dead_letter.iter().for_each(|policy| on_topic(needs, P::TopicsPublish, policy.topic));
        }
        Some(ResourceChange::UpdateSubscription(change)) => {
            needs.on(P::SubscriptionsUpdate, change.name.as_str());
            let present = map.subscription(change.name.as_str()).and_then(|it| it.dead_letter.as_ref());
            let policy =
                change.dead_letter.iter().flatten().filter(|new| present.is_none_or(|it| it.topic != new.topic));
            policy.for_each(|policy| on_topic(needs, P::TopicsPublish, policy.topic));
            if change.filter.is_some() {
                needs.on_topic_of(P::TopicsRead, change.name.as_str());
            }
        }
        Some(ResourceChange::DeleteSubscription(name)) => needs.on(P::SubscriptionsDelete, name.as_str()),
        None => {
            let [create, update, delete] = match command.kind {
                Kind::Topic | Kind::Schema => [P::TopicsCreate, P::TopicsUpdate, P::TopicsDelete],
                Kind::Subscription | Kind::Snapshot => {
                    [P::SubscriptionsCreate, P::SubscriptionsUpdate, P::SubscriptionsDelete]
                }
            };
            let permission = match (&command.bytes, command.expected) {
                (None, _) => delete,
                (Some(_), None) => create,
                (Some(_), Some(_)) => update,
            };
            if command.kind == Kind::Snapshot && command.bytes.is_none() {
                return needs.on_snapshot(permission, &command.name);
            }
            needs.on(permission, &command.name);
        }
    }
}
