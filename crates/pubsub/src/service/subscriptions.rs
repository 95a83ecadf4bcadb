//! Creates, changes, detaches and deletes subscriptions for Google's clients.

use std::collections::BTreeSet;
use std::sync::Arc;

use quorate_broker::{ApiError, Deadline};
use quorate_model::access::{Permission, is_redrive};
use quorate_model::meta::catalog::{CatalogCommand, Kind, ResourceChange};
use quorate_model::{
    ClusterMap, NewSubscription, Reason, SubscriptionChange, SubscriptionInfo, SubscriptionName, TopicId,
};

use super::documents::{Stored, commit};
use super::{PubSub, Result, fields, push, settings, topics};
use crate::google as g;
use crate::stored::SubscriptionSettings;

impl PubSub {
    pub(super) async fn create_subscription(
        &self,
        given: g::Subscription,
        deadline: Deadline,
    ) -> Result<g::Subscription> {
        let topic = fields::name(Kind::Topic, "topic", &given.topic)?;
        let name = fields::new_name(Kind::Subscription, &given.name)?;
        settings::check_supported(&given)?;

        let map = self.session.newest_metadata(deadline).await?;
        let time_ms = self.session.now_ms();
        if settings::of(&map, &name.local).is_ok() {
            return Err(ApiError::new(Reason::SubscriptionExists, format!("{} exists", given.name)));
        }
        let topic = topics::find(&map, &topic.local)?;

        let stored = SubscriptionSettings {
            exactly_once: given.enable_exactly_once_delivery,
            retain_acked: given.retain_acked_messages,
            retention_ms: settings::retention_ms(&given)?,
            ttl_ms: settings::ttl_ms(&given)?,
            active_ms: time_ms,
            filter: given.filter.clone(),
            detached_from: String::new(),
            restored_ms: 0,
        };
        let push = push::change(given.push_config.as_ref(), None)?;
        let new = NewSubscription {
            time_ms,
            request_id: String::new(),
            name: SubscriptionName::parse(&name.local)?,
            topic: topic.id,
            ack_deadline_ms: settings::ack_deadline_ms(&given)?,
            retry: settings::retry(given.retry_policy)?,
            dead_letter: settings::dead_letter(&map, given.dead_letter_policy.as_ref())?,
            ordered: given.enable_message_ordering,
            filter: settings::cel(&given.filter)?,
            labels: given.labels,
            start: self.session.end_offsets(topic).await?,
        };
        new.check()?;
        settings::check_ttl(&stored)?;

        if given.message_retention_duration.is_some() {
            self.retain(&map, topic.id, stored.retention_ms).await?;
        }
        let command = stored.write(&map, &name.local, Some(ResourceChange::CreateSubscription(new)));
        settings::shown(
            &self.session,
            &*self.session.change_catalog(command, Some(push), deadline).await?,
            &name.project,
            &name.local,
        )
    }

    pub(super) async fn get_subscription(
        &self,
        request: g::GetSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<g::Subscription> {
        let name = fields::name(Kind::Subscription, "subscription", &request.subscription)?;
        settings::shown(&self.session, &*self.session.newest_metadata(deadline).await?, &name.project, &name.local)
    }

    pub(super) async fn update_subscription(
        &self,
        request: g::UpdateSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<g::Subscription> {
        let given = request.subscription.ok_or_else(|| ApiError::missing("subscription"))?;
        let name = fields::name(Kind::Subscription, "subscription.name", &given.name)?;
        settings::check_supported(&given)?;

        let map = self.session.newest_metadata(deadline).await?;
        let (info, before) = attached(&map, &name.local)?;
        let mut stored = SubscriptionSettings { active_ms: self.session.now_ms(), ..before };
        let paths = fields::paths(request.update_mask)?;
        let mut merged = settings::shown(&self.session, &map, &name.project, &name.local)?;
        paths.iter().try_for_each(|path| merge(path, &given, &mut merged, &mut stored))?;
        settings::check_ttl(&stored)?;

        // Only the settings that the mask names are converted. The others stay as they are, and may be outside Google's
        // ranges if they were set through `quorate.v1`.
        let is_named = |field| paths.iter().any(|path| path.starts_with(field));
        let present = map.controls(info.id).push.as_ref();
        let push = is_named("push_config").then(|| push::change(merged.push_config.as_ref(), present)).transpose()?;
        let change = SubscriptionChange {
            request_id: String::new(),
            name: info.name.clone(),
            etag: Some(info.etag),
            ack_deadline_ms: is_named("ack_deadline_seconds").then(|| settings::ack_deadline_ms(&given)).transpose()?,
            retry: is_named("retry_policy").then(|| settings::retry(merged.retry_policy)).transpose()?,
            dead_letter: is_named("dead_letter_policy")
                .then(|| settings::dead_letter(&map, merged.dead_letter_policy.as_ref()))
                .transpose()?,
            filter: None,
            labels: is_named("labels").then_some(given.labels),
        };

        if is_named("message_retention_duration") {
            self.retain(&map, info.topic, stored.retention_ms).await?;
        }
        let command = stored.write(&map, &name.local, Some(ResourceChange::UpdateSubscription(change)));
        settings::shown(
            &self.session,
            &*self.session.change_catalog(command, push, deadline).await?,
            &name.project,
            &name.local,
        )
    }

    /// Lengthens a topic's retention to that of a subscription, if it is shorter. That needs the right to update the
    /// topic.
    async fn retain(&self, map: &ClusterMap, topic: TopicId, ms: u64) -> Result<()> {
        let change = map.topic_by_id(topic).map(|topic| topics::retaining(topic, ms));
        let Some(change) = change.filter(|change| change.retention.is_some()) else { return Ok(()) };
        self.session.change_topic(change).await
    }

    pub(super) async fn delete_subscription(
        &self,
        request: g::DeleteSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<()> {
        let name = fields::name(Kind::Subscription, "subscription", &request.subscription)?;
        let map = self.session.newest_metadata(deadline).await?;
        settings::of(&map, &name.local)?;
        commit(&self.session, deletion(&map, &name.local), deadline).await.map(drop)
    }

    /// Deletes the native subscription but keeps its catalog document, so that Google's clients still see it as
    /// detached.
    pub(super) async fn detach_subscription(
        &self,
        request: g::DetachSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<g::DetachSubscriptionResponse> {
        let name = fields::name(Kind::Subscription, "subscription", &request.subscription)?;
        let map = self.session.newest_metadata(deadline).await?;
        let mut stored = settings::of(&map, &name.local)?;
        if let Some(topic) = map.subscription(&name.local).and_then(|info| map.topic_by_id(info.topic)) {
            stored.detached_from = topic.name.to_string();
            let command = stored.write(&map, &name.local, deletion(&map, &name.local).change);
            commit(&self.session, CatalogCommand { owner: None, ..command }, deadline).await?;
        }
        Ok(g::DetachSubscriptionResponse {})
    }

    pub(super) async fn modify_push_config(
        &self,
        request: g::ModifyPushConfigRequest,
        deadline: Deadline,
    ) -> Result<()> {
        let g::ModifyPushConfigRequest { subscription: name, push_config } = request;
        fields::name(Kind::Subscription, "subscription", &name)?;
        let subscription = Some(g::Subscription { name, push_config, ..Default::default() });
        let update_mask = Some(prost_types::FieldMask { paths: vec!["push_config".to_owned()] });
        self.update_subscription(g::UpdateSubscriptionRequest { subscription, update_mask }, deadline).await.map(drop)
    }

    pub(super) async fn list_subscriptions(
        &self,
        request: g::ListSubscriptionsRequest,
        deadline: Deadline,
    ) -> Result<g::ListSubscriptionsResponse> {
        let project = fields::project(&request.project)?;
        let map = self.session.newest_metadata(deadline).await?;
        let documented = map.catalog.all(Kind::Subscription).map(|(name, _)| name);
        let all =
            map.subscriptions.keys().map(SubscriptionName::as_str).filter(|name| !is_redrive(name)).chain(documented);
        let names = BTreeSet::from_iter(all.filter(|name| project.contains(name))).into_iter();
        let (names, next_page_token) =
            fields::page(&self.session, Permission::SubscriptionsGet, names, request.page_size, &request.page_token)?;
        let subscriptions = names
            .into_iter()
            .map(|name| settings::shown(&self.session, &map, &project, name))
            .collect::<Result<_>>()?;
        Ok(g::ListSubscriptionsResponse { subscriptions, next_page_token })
    }

    pub(super) async fn list_topic_subscriptions(
        &self,
        request: g::ListTopicSubscriptionsRequest,
        deadline: Deadline,
    ) -> Result<g::ListTopicSubscriptionsResponse> {
        let topic = fields::name(Kind::Topic, "topic", &request.topic)?;
        let map = self.session.newest_metadata(deadline).await?;
        let names = map.consumers_of(topics::find(&map, &topic.local)?.id).map(|info| info.name.as_str());
        let (names, next_page_token) =
            fields::page(&self.session, Permission::SubscriptionsGet, names, request.page_size, &request.page_token)?;
        let subscriptions = names.into_iter().map(|name| topic.project.full(Kind::Subscription, name)).collect();
        Ok(g::ListTopicSubscriptionsResponse { subscriptions, next_page_token })
    }
}

/// Looks up a subscription that isn't detached.
pub(super) fn attached(map: &ClusterMap, name: &str) -> Result<(Arc<SubscriptionInfo>, SubscriptionSettings)> {
    let settings = settings::of(map, name)?;
    let detached =
        || ApiError::new(Reason::ResourceUnusable, format!("subscription {name} is detached from its topic"));
    Ok((map.subscription(name).cloned().ok_or_else(detached)?, settings))
}

/// The command that deletes a subscription, detached or not.
pub(super) fn deletion(map: &ClusterMap, name: &str) -> CatalogCommand {
    let change = map.subscription(name).map(|info| ResourceChange::DeleteSubscription(info.name.clone()));
    SubscriptionSettings::delete(map, name, change)
}

/// Applies one path of an update mask. Policies go into `merged`, Pub/Sub-only settings into `stored`.
fn merge(
    path: &str,
    given: &g::Subscription,
    merged: &mut g::Subscription,
    stored: &mut SubscriptionSettings,
) -> Result<()> {
    if let Some(field) = path.strip_prefix("push_config") {
        let given = given.push_config.clone().unwrap_or_default();
        let merged = merged.push_config.get_or_insert_default();
        return if push::merge(field, given, merged) { Ok(()) } else { Err(fields::immutable(path)) };
    }
    let retry = &mut merged.retry_policy;
    let dead = &mut merged.dead_letter_policy;
    let new_retry = given.retry_policy.unwrap_or_default();
    let new_dead = given.dead_letter_policy.clone().unwrap_or_default();
    match path {
        "retry_policy" => *retry = given.retry_policy,
        "retry_policy.minimum_backoff" => retry.get_or_insert_default().minimum_backoff = new_retry.minimum_backoff,
        "retry_policy.maximum_backoff" => retry.get_or_insert_default().maximum_backoff = new_retry.maximum_backoff,
        "dead_letter_policy" => *dead = Some(new_dead),
        "dead_letter_policy.dead_letter_topic" => {
            dead.get_or_insert_default().dead_letter_topic = new_dead.dead_letter_topic
        }
        "dead_letter_policy.max_delivery_attempts" => {
            dead.get_or_insert_default().max_delivery_attempts = new_dead.max_delivery_attempts
        }
        "enable_exactly_once_delivery" => stored.exactly_once = given.enable_exactly_once_delivery,
        "retain_acked_messages" => stored.retain_acked = given.retain_acked_messages,
        "message_retention_duration" => stored.retention_ms = settings::retention_ms(given)?,
        "expiration_policy" | "expiration_policy.ttl" => stored.ttl_ms = settings::ttl_ms(given)?,
        "ack_deadline_seconds" | "labels" | "bigquery_config" | "cloud_storage_config" | "message_transforms" => {}
        _ => return Err(fields::immutable(path)),
    }
    Ok(())
}
