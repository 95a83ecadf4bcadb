//! `SubscriptionService`: sends commands to the metadata group, and collects status from the partitions. A
//! subscription's start offsets are resolved before it is created.

mod controls;
mod dead_letters;
mod redrive;
pub(crate) mod removal;
mod seek;
mod snapshot;
mod start;
mod status;

use std::ops::Bound;
use std::sync::Arc;

use futures::stream::{self, StreamExt, TryStreamExt};
use quorate_model::limits::{ACK_DEADLINE_MS_MAX, DELIVERY_ATTEMPTS_DEFAULT};
use quorate_model::meta::details::SubscriptionCommand;
use quorate_model::{
    DeadLetterPolicy, MetaCommand, MetaRejected, MetaReply, NewSubscription, Offset, Route, RouteCommand,
    SubscriptionChange, SubscriptionInfo, SubscriptionName, TopicName, TopicState,
};
use quorate_proto::v1;

use self::dead_letters::PolicyOrigin;
use crate::features::routes::api::Trial;
use crate::features::subscriptions;
use crate::log::convert::paging::Paging;
use crate::log::convert::{self, mask};
use crate::log::read::Start;
use crate::log::read::sample::test_filter;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::session::Session;
use crate::session::operations::unary_operations;

unary_operations! {
    /// Creates a subscription or a route.
    create_subscription(CreateSubscriptionRequest) -> CreateSubscriptionResponse = handle_create_subscription;
    /// Returns a subscription with the status of its partitions.
    get_subscription(GetSubscriptionRequest) -> GetSubscriptionResponse = handle_get_subscription;
    /// Returns a page of the subscriptions that the caller may see.
    list_subscriptions(ListSubscriptionsRequest) -> ListSubscriptionsResponse = handle_list_subscriptions;
    /// Changes a subscription.
    update_subscription(UpdateSubscriptionRequest) -> UpdateSubscriptionResponse = handle_update_subscription;
    /// Deletes a subscription.
    delete_subscription(DeleteSubscriptionRequest) -> DeleteSubscriptionResponse = handle_delete_subscription;
    /// Tests a filter on a topic's newest messages.
    test_filter(TestFilterRequest) -> TestFilterResponse = handle_test_filter;
    /// Tests a route on a topic's newest messages.
    test_route(TestRouteRequest) -> TestRouteResponse = handle_test_route;
}

/// The fields that an update can change, each with whether the request has a value for it.
fn updatable_fields(given: &v1::Subscription) -> [(&'static str, bool); 9] {
    [
        ("ack_deadline", given.ack_deadline.is_some()),
        ("retry_policy", given.retry_policy.is_some()),
        ("dead_letter_policy", given.dead_letter_policy.is_some()),
        ("filter", !given.filter.is_empty()),
        ("labels", !given.labels.is_empty()),
        ("route", given.route.is_some()),
        ("circuit_breaker", given.circuit_breaker.is_some()),
        ("push", given.push.is_some()),
        ("max_deliveries_per_second", given.max_deliveries_per_second > 0),
    ]
}

impl Session {
    async fn handle_create_subscription(
        &self,
        request: v1::CreateSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::CreateSubscriptionResponse, ApiError> {
        self.add_subscription(request, PolicyOrigin::Request, deadline).await
    }

    /// Validates the request before asking any partition for its start offset.
    async fn add_subscription(
        &self,
        request: v1::CreateSubscriptionRequest,
        origin: PolicyOrigin,
        deadline: Deadline,
    ) -> Result<v1::CreateSubscriptionResponse, ApiError> {
        let v1::CreateSubscriptionRequest { subscription, start, request_id } = request;
        let subscription = subscription.ok_or_else(|| ApiError::missing("subscription"))?;
        let name = SubscriptionName::parse(&subscription.name)?;
        let has_start = start.is_some();
        let start = subscriptions::convert::start(start)?;
        let topic = self.named_topic(&subscription.topic, "topic").await?;

        let mut controls = controls::change_of(&subscription, |_| true)?;
        controls.paused = subscription.paused.then_some(true);
        let controls = self.checked_controls(name.as_str(), Some(topic.id), controls).await?;
        let mut settings = controls::settings_of(&subscription, |_| true)?;
        settings.retain(|_, value| value.is_some());
        settings.extend(self.default_start(topic.id).into_iter().filter(|_| !has_start));
        let stored = subscriptions::convert::stored_expressions(&self.cluster.map.current(), name.as_str());
        let route = self.route(subscription.route, &stored).await?;

        let mut new = NewSubscription {
            time_ms: self.cluster.env.wall_clock_ms(),
            request_id,
            name,
            topic: topic.id,
            start: Vec::new(),
            ack_deadline_ms: match (&route, subscription.ack_deadline) {
                // The broker itself nacks what a route can't forward, so a short ack deadline would serve no purpose.
                (Some(_), None) => ACK_DEADLINE_MS_MAX,
                (_, deadline) => subscriptions::convert::ack_deadline_ms(deadline)?,
            },
            retry: subscriptions::convert::retry_policy(subscription.retry_policy)?,
            dead_letter: self.dead_letter(subscription.dead_letter_policy).await?,
            ordered: subscription.ordered,
            filter: subscriptions::convert::filter(subscription.filter, &stored)?,
            labels: subscription.labels,
        };
        new.check()?;
        if origin == PolicyOrigin::Request {
            self.check_new_dead_letter_topic(&new).await?;
        }
        new.start = self.starts(&topic, start, deadline).await?;

        let command = match route {
            Some(route) => SubscriptionCommand::Route(RouteCommand::Create { subscription: new, route }),
            None => SubscriptionCommand::Create(new),
        };
        let command = command.with_settings(controls, settings);
        let MetaReply::SubscriptionCreated { subscription, .. } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };

        let shown = self.shown_subscription(&subscription, deadline).await?;
        self.take_unhandled(&subscription, deadline).await;
        Ok(v1::CreateSubscriptionResponse { subscription: Some(shown) })
    }

    async fn handle_get_subscription(
        &self,
        request: v1::GetSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::GetSubscriptionResponse, ApiError> {
        let v1::GetSubscriptionRequest { name, without_status } = request;
        let name = SubscriptionName::parse(&name)?;
        self.cluster.known_map(deadline).await?;
        let shown = self.cluster.find(|map| {
            let info = map.subscription(name.as_str())?;
            Some((Arc::clone(info), self.wire_subscription(info, map)?))
        });
        let (info, mut subscription) = shown.await?.ok_or_else(|| ApiError::subscription_not_found(&name))?;
        subscription.share_group = self.cluster.map.current().share_group_of(&info).unwrap_or_default().to_owned();
        if !without_status {
            subscription.partition_status = self.subscription_status(&info, deadline).await?;
        }
        Ok(v1::GetSubscriptionResponse { subscription: Some(subscription) })
    }

    async fn handle_list_subscriptions(
        &self,
        request: v1::ListSubscriptionsRequest,
        deadline: Deadline,
    ) -> Result<v1::ListSubscriptionsResponse, ApiError> {
        let caller = &self.caller;
        let v1::ListSubscriptionsRequest { topic, page_size, page_token } = request;
        let asked = Paging::<SubscriptionName>::of(page_size, &page_token)?;
        let map = self.cluster.known_map(deadline).await?;
        let of_topic = if topic.is_empty() { None } else { Some(self.named_topic(&topic, "topic").await?.id) };
        let name = |subscription: &Arc<SubscriptionInfo>| subscription.name.clone();
        let is_shown = |it: &&Arc<SubscriptionInfo>| caller.sees_subscription(&map, it);
        let (page, next_page_token) = match of_topic {
            Some(topic) => {
                let all = map.subscriptions_of(topic);
                let seen = match asked.from() {
                    Bound::Excluded(last) => all.partition_point(|subscription| subscription.name <= *last),
                    _ => 0,
                };
                asked.cut(all.iter().skip(seen).filter(is_shown), name)
            }
            None => {
                let rest = map.subscriptions.starting_at(asked.from());
                asked.cut(rest.map(|(_, subscription)| subscription).filter(is_shown), name)
            }
        };
        let shown = page.into_iter().filter_map(|subscription| self.wire_subscription(subscription, &map));
        Ok(v1::ListSubscriptionsResponse { subscriptions: shown.collect(), next_page_token })
    }

    async fn handle_update_subscription(
        &self,
        request: v1::UpdateSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::UpdateSubscriptionResponse, ApiError> {
        self.change_subscription(request, PolicyOrigin::Request, deadline).await
    }

    async fn change_subscription(
        &self,
        request: v1::UpdateSubscriptionRequest,
        origin: PolicyOrigin,
        deadline: Deadline,
    ) -> Result<v1::UpdateSubscriptionResponse, ApiError> {
        let v1::UpdateSubscriptionRequest { subscription, update_mask, request_id, adopt } = request;
        let given = subscription.ok_or_else(|| ApiError::missing("subscription"))?;
        let fields = updatable_fields(&given);
        let meant = mask::meant(update_mask.as_ref(), &fields)?;
        let is_meant = |field| meant.contains(field);

        let name = SubscriptionName::parse(&given.name)?;
        let etag = convert::etag(&given.etag, "subscription.etag")?;
        let controls = self.checked_controls(name.as_str(), None, controls::change_of(&given, is_meant)?).await?;
        let mut settings = controls::settings_of(&given, is_meant)?;

        let ack_deadline =
            is_meant("ack_deadline").then(|| subscriptions::convert::ack_deadline_ms(given.ack_deadline));
        let has_retry = given.retry_policy.is_some();
        let retry = is_meant("retry_policy").then(|| subscriptions::convert::retry_policy(given.retry_policy));
        let retry = retry.transpose()?;
        if let Some(retry) = &retry {
            settings.extend(self.step_retries(&name, has_retry.then_some(retry), meant.len() == 1).await?);
        }
        let dead_letter =
            if is_meant("dead_letter_policy") { Some(self.dead_letter(given.dead_letter_policy).await?) } else { None };
        if let (Some(Some(policy)), PolicyOrigin::Request) = (&dead_letter, origin) {
            self.check_changed_dead_letter_topic(&name, policy.topic).await?;
        }
        let stored = subscriptions::convert::stored_expressions(&self.cluster.map.current(), name.as_str());
        let route = if is_meant("route") { self.route(given.route, &stored).await? } else { None };

        let change = SubscriptionChange {
            request_id,
            name,
            etag,
            ack_deadline_ms: ack_deadline.transpose()?,
            retry,
            dead_letter,
            filter: is_meant("filter").then(|| subscriptions::convert::filter(given.filter, &stored)).transpose()?,
            labels: is_meant("labels").then_some(given.labels),
        };
        let command = match route {
            Some(route) => SubscriptionCommand::Route(RouteCommand::Update { change, route }),
            None if is_meant("route") => return Err(ApiError::missing("route")),
            None => SubscriptionCommand::Update(change),
        };

        let command = command.with_settings(controls, settings);
        let MetaReply::SubscriptionUpdated { subscription } = self.change_as_owner(&command, adopt, deadline).await?
        else {
            return Err(ApiError::unexpected_reply());
        };

        let shown = self.shown_subscription(&subscription, deadline).await?;
        Ok(v1::UpdateSubscriptionResponse { subscription: Some(shown) })
    }

    async fn handle_delete_subscription(
        &self,
        request: v1::DeleteSubscriptionRequest,
        deadline: Deadline,
    ) -> Result<v1::DeleteSubscriptionResponse, ApiError> {
        let v1::DeleteSubscriptionRequest { name, request_id, force } = request;
        let name = SubscriptionName::parse(&name)?;
        self.check_subscription_deletion(&name, force, deadline).await?;
        let command = MetaCommand::DeleteSubscription { request_id, name };
        let MetaReply::SubscriptionDeleted { version, .. } = self.change(&command, deadline).await? else {
            return Err(ApiError::unexpected_reply());
        };
        // The deletion is committed, even if this node's map still lists the subscription for a moment.
        let _ = self.cluster.map.reaching(version, deadline).await;
        Ok(v1::DeleteSubscriptionResponse {})
    }

    async fn handle_test_filter(
        &self,
        request: v1::TestFilterRequest,
        deadline: Deadline,
    ) -> Result<v1::TestFilterResponse, ApiError> {
        test_filter(&self.cluster, request, deadline).await
    }

    async fn handle_test_route(
        &self,
        request: v1::TestRouteRequest,
        deadline: Deadline,
    ) -> Result<v1::TestRouteResponse, ApiError> {
        let source = self.named_topic(&request.topic, "topic").await?;
        let route = self.route(request.route, &[]).await?.ok_or_else(|| ApiError::missing("route"))?;
        Trial::new(&self.cluster, &request.filter, &route)?.run(&source, request.last, deadline).await
    }

    /// The topic that a field names.
    async fn named_topic(&self, name: &str, field: &str) -> Result<Arc<TopicState>, ApiError> {
        let name = TopicName::parse(name).map_err(|error| ApiError::from(error).with("field", &field))?;
        self.cluster.topic(name.as_str()).await.map_err(|error| error.with("field", &field))
    }

    async fn dead_letter(&self, wire: Option<v1::DeadLetterPolicy>) -> Result<Option<DeadLetterPolicy>, ApiError> {
        let Some(policy) = wire else { return Ok(None) };
        let topic = self.named_topic(&policy.topic, "dead_letter_policy.topic").await?.id;
        let max_attempts = policy.max_delivery_attempts.unwrap_or(DELIVERY_ATTEMPTS_DEFAULT);
        Ok(Some(DeadLetterPolicy { topic, max_attempts }))
    }

    async fn route(&self, wire: Option<v1::Route>, stored: &[String]) -> Result<Option<Route>, ApiError> {
        let Some(wire) = wire else { return Ok(None) };
        let mut topics = Vec::with_capacity(wire.to.len());
        for to in &wire.to {
            topics.push(self.named_topic(&to.topic, "route.to").await?.id);
        }
        let route = subscriptions::convert::route(wire, topics, stored)?;
        route.check().map_err(MetaRejected::from)?;
        Ok(Some(route))
    }

    /// Asks each partition's leader for the subscription's start offset, so that messages published after the response
    /// are included. Fails if a partition has no leader, because a guess could lose messages.
    pub(crate) async fn starts(
        &self,
        topic: &TopicState,
        start: Start,
        deadline: Deadline,
    ) -> Result<Vec<Offset>, ApiError> {
        stream::iter(Partition::all(topic)?)
            .map(|partition| async move { self.cluster.offset_in(&partition, start, "start", deadline).await })
            .buffered(PEER_CALLS_AT_ONCE)
            .try_collect()
            .await
    }

    /// Returns a created or updated subscription once this node's map includes the change, so that the next request to
    /// this node sees it.
    async fn shown_subscription(
        &self,
        info: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<v1::Subscription, ApiError> {
        let map = self.cluster.map.reaching(info.etag, deadline).await.ok_or_else(|| {
            ApiError::expired_while(format!("subscription {} is there, but this node hasn't heard of it", info.name))
        })?;
        self.wire_subscription(info, &map).ok_or_else(|| ApiError::subscription_not_found(&info.name))
    }
}
