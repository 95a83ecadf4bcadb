//! [`Routes`]: topics whose messages the broker publishes to other topics.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_types::{Executed, Reason};

use crate::call::call;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::message::ReceivedMessage;
use crate::reader::Start;
use crate::subscriber::received;
use crate::subscriptions::FilterFailure;
use crate::wire::{duration, request_id, wire_duration};

/// The routes of the cluster; from [`Client::routes`]. Each is also a subscription of the same name, with its backlog,
/// totals and position.
///
/// ```no_run
/// # use quorate_client::{Client, ClientError, Route};
/// # async fn example(client: Client) -> Result<(), ClientError> {
/// let route = Route { filter: "json.total > 100".to_owned(), ..Route::new("large", "orders", ["large-orders"]) };
/// client.routes().create(route, None).await?;
/// # Ok(()) }
/// ```
#[derive(Debug, Clone)]
pub struct Routes {
    client: Client,
    /// The value from [`Routes::with_skip_unhealthy`]; `None` if that wasn't called. `Some(None)` removes the setting.
    skip_unhealthy: Option<Option<SkipUnhealthy>>,
}

/// Makes a route with [`RouteStrategy::First`] also skip a destination whose subscriptions are all unhealthy: paused,
/// stopped, with an open circuit breaker, or too far behind. If all destinations are unhealthy, the first that has a
/// leader is used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SkipUnhealthy {
    /// A subscription is too far behind if its oldest unsettled message is older than this: 1 s to 7 days. `None`: the
    /// backlog doesn't matter.
    pub max_backlog_age: Option<Duration>,
}

/// Where the messages of a topic go, and how they change on the way. Expressions are in CEL, as in the filter of a
/// subscription.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Route {
    /// The route's name, which is also the name of its subscription.
    pub name: String,
    /// The topic whose messages the route takes.
    pub source: String,
    /// An expression that selects the messages to route. Empty selects all.
    pub filter: String,
    /// The destination topics, each with its weight.
    pub to: Vec<(String, u32)>,
    /// Which of the topics gets a message.
    pub strategy: RouteStrategy,
    /// The attributes to set, each with an expression for its new value.
    pub set_attributes: BTreeMap<String, String>,
    /// Attributes that are removed.
    pub remove_attributes: Vec<String>,
    /// An expression for the new ordering key. Empty: unchanged.
    pub ordering_key: String,
    /// An expression for the new data. Empty: unchanged.
    pub data: String,
    /// The topic for messages on which an expression fails. `None`: they stay in the backlog.
    pub dead_letter_topic: Option<String>,
    /// The setting for unhealthy destinations. With `None`, a destination is skipped only if it has no leader.
    pub skip_unhealthy: Option<SkipUnhealthy>,
    /// The version of the route's settings. An update fails with `ETAG_MISMATCH` unless its etag is current or empty.
    pub etag: String,
}

/// Which topic of a route gets a message.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum RouteStrategy {
    /// The first destination that has a leader. The others are fallbacks.
    #[default]
    First,
    /// Round robin.
    Turns,
    /// A weighted random choice.
    Weight,
    /// A weighted choice by ordering key: the same key always goes to the same destination.
    Key,
    /// Every destination.
    All,
}

/// The result of [`Routes::test`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct RouteTested {
    /// Messages that the route was tried on.
    pub tested: u32,
    /// Messages that the route would publish.
    pub routed: u32,
    /// Messages for which an expression fails, or that no topic accepts. Messages that are neither routed nor failed
    /// don't match the filter.
    pub failed: u32,
    /// How many messages each topic would get.
    pub destinations: BTreeMap<String, u32>,
    /// At most 10 messages as they would be published, each with its topics. Ids are those of the source; data is cut
    /// after 4 KiB.
    pub samples: Vec<(ReceivedMessage, Vec<String>)>,
    /// One example of a failure.
    pub failure: Option<FilterFailure>,
}

impl Route {
    /// Creates a route that sends all messages of the topic `source` to the first topic in `to` that has a leader.
    #[must_use]
    pub fn new(
        name: impl Into<String>,
        source: impl Into<String>,
        to: impl IntoIterator<Item = impl Into<String>>,
    ) -> Self {
        let to = to.into_iter().map(|topic| (topic.into(), 1)).collect();
        Self { name: name.into(), source: source.into(), to, ..Self::default() }
    }

    fn into_wire(self) -> pb::Subscription {
        let strategy = match self.strategy {
            RouteStrategy::First => pb::RouteStrategy::First,
            RouteStrategy::Turns => pb::RouteStrategy::Turns,
            RouteStrategy::Weight => pb::RouteStrategy::Weight,
            RouteStrategy::Key => pb::RouteStrategy::Key,
            RouteStrategy::All => pb::RouteStrategy::All,
        };
        let route = pb::Route {
            to: self.to.into_iter().map(|(topic, weight)| pb::RouteDestination { topic, weight }).collect(),
            strategy: strategy.into(),
            set_attributes: self.set_attributes,
            remove_attributes: self.remove_attributes,
            ordering_key: self.ordering_key,
            data: self.data,
            skip_unhealthy: self
                .skip_unhealthy
                .map(|skip| pb::SkipUnhealthy { max_backlog_age: skip.max_backlog_age.map(wire_duration) }),
        };
        let dead_letters = |topic| pb::DeadLetterPolicy { topic, max_delivery_attempts: None };
        pb::Subscription {
            name: self.name,
            topic: self.source,
            filter: self.filter,
            dead_letter_policy: self.dead_letter_topic.map(dead_letters),
            etag: self.etag,
            route: Some(route),
            ..pb::Subscription::default()
        }
    }

    /// Converts a subscription to its route. Returns `None` if the subscription isn't a route.
    fn from_wire(subscription: pb::Subscription) -> Option<Self> {
        let route = subscription.route?;
        Some(Self {
            name: subscription.name,
            source: subscription.topic,
            filter: subscription.filter,
            to: route.to.into_iter().map(|to| (to.topic, to.weight)).collect(),
            strategy: match pb::RouteStrategy::try_from(route.strategy) {
                Ok(pb::RouteStrategy::Turns) => RouteStrategy::Turns,
                Ok(pb::RouteStrategy::Weight) => RouteStrategy::Weight,
                Ok(pb::RouteStrategy::Key) => RouteStrategy::Key,
                Ok(pb::RouteStrategy::All) => RouteStrategy::All,
                Ok(pb::RouteStrategy::First | pb::RouteStrategy::Unspecified) | Err(_) => RouteStrategy::First,
            },
            set_attributes: route.set_attributes,
            remove_attributes: route.remove_attributes,
            ordering_key: route.ordering_key,
            data: route.data,
            dead_letter_topic: subscription.dead_letter_policy.map(|policy| policy.topic),
            skip_unhealthy: route.skip_unhealthy.map(|skip| SkipUnhealthy::new(skip.max_backlog_age.map(duration))),
            etag: subscription.etag,
        })
    }
}

impl SkipUnhealthy {
    /// Creates the setting with this [`max_backlog_age`](Self::max_backlog_age).
    #[must_use]
    pub fn new(max_backlog_age: Option<Duration>) -> Self {
        Self { max_backlog_age }
    }
}

impl Routes {
    pub(crate) fn new(client: Client) -> Self {
        Self { client, skip_unhealthy: None }
    }

    /// Makes later creations and updates through the returned handle set [`SkipUnhealthy`], or remove it with `None`,
    /// whatever their [`Route::skip_unhealthy`] is.
    #[must_use]
    pub fn with_skip_unhealthy(mut self, skip: Option<SkipUnhealthy>) -> Self {
        self.skip_unhealthy = Some(skip);
        self
    }

    /// Creates a route, which begins with what is published from now on unless `start` says otherwise.
    ///
    /// # Errors
    /// `SUBSCRIPTION_EXISTS`, `TOPIC_NOT_FOUND`, `INVALID_FILTER` for an expression that can't be read, `ROUTE_LOOP` if
    /// messages could come back.
    pub async fn create(&self, route: Route, start: Option<Start>) -> Result<Route, ClientError> {
        let skip_unhealthy = self.skip_unhealthy.unwrap_or(route.skip_unhealthy);
        let subscription = Some(Route { skip_unhealthy, ..route }.into_wire());
        let start = start.map(Start::to_wire);
        let request = pb::CreateSubscriptionRequest { subscription, start, request_id: request_id() };
        let response = call(self.client.router(), "CreateSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).create_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// A route by its name.
    ///
    /// # Errors
    /// `SUBSCRIPTION_NOT_FOUND`, also if the subscription of that name isn't a route.
    pub async fn get(&self, name: impl Into<String>) -> Result<Route, ClientError> {
        let request = pb::GetSubscriptionRequest { name: name.into(), without_status: true };
        let response = call(self.client.router(), "GetSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).get_subscription(request).await })
        });
        let subscription = response.await.into_result()?.subscription;
        subscription.and_then(Route::from_wire).ok_or_else(|| {
            let text = format!("subscription {:?} isn't a route", request.name);
            ClientError::known(Reason::SubscriptionNotFound, text)
        })
    }

    /// Lists all routes, by name.
    ///
    /// # Errors
    /// If the cluster can't be reached.
    pub async fn list(&self) -> Result<Vec<Route>, ClientError> {
        let all = self.client.subscriptions().wire_pages(String::new()).await?;
        Ok(all.into_iter().filter_map(Route::from_wire).collect())
    }

    /// Replaces a route's settings for the messages that it hasn't reached yet. Its source can't change.
    ///
    /// A route without [`skip_unhealthy`](Route::skip_unhealthy) keeps its stored value, provided that the caller may
    /// look the route up. [`with_skip_unhealthy`](Self::with_skip_unhealthy) removes that setting, and so does any
    /// strategy other than [`RouteStrategy::First`].
    ///
    /// # Errors
    /// As [`create`](Self::create); `SUBSCRIPTION_NOT_FOUND`; `ETAG_MISMATCH`.
    pub async fn update(&self, route: Route) -> Result<Route, ClientError> {
        let paths = ["route", "filter", "dead_letter_policy"].map(str::to_owned).to_vec();
        let update_mask = Some(prost_types::FieldMask { paths });
        let skip_unhealthy = self.skip_after_update(&route).await?;
        let subscription = Some(Route { skip_unhealthy, ..route }.into_wire());
        let request =
            pb::UpdateSubscriptionRequest { subscription, update_mask, request_id: request_id(), adopt: false };
        let response = call(self.client.router(), "UpdateSubscription", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).update_subscription(request).await })
        });
        present(response.await.into_result()?.subscription)
    }

    /// An update replaces the whole route, so a setting that is to stay must be read and sent back.
    async fn skip_after_update(&self, route: &Route) -> Result<Option<SkipUnhealthy>, ClientError> {
        match (self.skip_unhealthy, route.skip_unhealthy) {
            (Some(chosen), _) => Ok(chosen),
            (None, _) if route.strategy != RouteStrategy::First => Ok(None),
            (None, Some(given)) => Ok(Some(given)),
            (None, None) => match self.get(&route.name).await {
                Ok(stored) => Ok(stored.skip_unhealthy),
                Err(error) if error.is(Reason::PermissionDenied) || error.is(Reason::SubscriptionNotFound) => Ok(None),
                Err(error) => Err(error.with_executed(Executed::No)),
            },
        }
    }

    /// Tries a route on the `last` newest messages of its source, 1 to 1,000. Publishes nothing, and the route needn't
    /// exist.
    ///
    /// # Errors
    /// `TOPIC_NOT_FOUND`, `INVALID_FILTER` for an expression that can't be read.
    pub async fn test(&self, route: Route, last: u32) -> Result<RouteTested, ClientError> {
        let pb::Subscription { topic, filter, route, .. } = route.into_wire();
        let request = pb::TestRouteRequest { topic, filter, route, last };
        let response = call(self.client.router(), "TestRoute", |channel| {
            let request = request.clone();
            Box::pin(async move { SubscriptionServiceClient::new(channel).test_route(request).await })
        });
        let pb::TestRouteResponse { tested, routed, failed, destinations, samples, failure } =
            response.await.into_result()?;
        let source = request.topic.into();
        let samples =
            samples.into_iter().map(|sample| Ok((received(&source, sample.message.unwrap_or_default())?, sample.to)));
        let samples = samples.collect::<Result<_, ClientError>>()?;
        let failure = failure.map(|pb::FilterFailure { message_id, error }| FilterFailure { message_id, error });
        Ok(RouteTested { tested, routed, failed, destinations, samples, failure })
    }

    /// Deletes a route. Messages that are on their way still arrive.
    ///
    /// # Errors
    /// As [`Subscriptions::delete`](crate::Subscriptions::delete), which can also force the deletion of a route.
    pub async fn delete(&self, name: impl Into<String>) -> Result<(), ClientError> {
        self.client.subscriptions().delete(name).await
    }
}

fn present(subscription: Option<pb::Subscription>) -> Result<Route, ClientError> {
    let missing = || ClientError::new(Cause::Protocol, "the node answered without a route");
    subscription.and_then(Route::from_wire).ok_or_else(missing)
}
