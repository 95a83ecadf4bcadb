//! Decides which destinations a route with `skip_unhealthy` avoids.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use quorate_model::meta::numbered::Setting;
use quorate_model::{ClusterMap, SubscriptionId, SubscriptionInfo, TopicId};

use crate::session::broker::Broker;

/// The subscriptions whose health this node must fetch: those of the destinations of each route with `skip_unhealthy`
/// whose source has a replica here. Followers fetch it too, so that a new leader knows it before its first message.
pub(crate) fn watched<'a>(broker: &Broker, map: &'a ClusterMap) -> BTreeMap<SubscriptionId, &'a SubscriptionInfo> {
    let is_here = |route: SubscriptionId| {
        let source = map.subscription_by_id(route).and_then(|it| map.topic_by_id(it.topic));
        source.is_some_and(|topic| {
            topic.partition_ids().any(|(_, it)| broker.cluster.router.groups().get(it.group).is_some())
        })
    };
    let routes =
        map.routes.iter().filter(|(id, _)| map.setting(**id, Setting::SkipUnhealthy).is_some() && is_here(**id));
    let subscriptions = routes.flat_map(|(_, route)| &route.to).flat_map(|to| map.consumers_of(to.topic));
    subscriptions.map(|it| (it.id, &**it)).collect()
}

/// The topics that have subscriptions, but no healthy one. Empty if the route doesn't skip such topics.
pub(super) fn unhealthy(
    broker: &Broker,
    route: SubscriptionId,
    topics: impl Iterator<Item = TopicId>,
) -> BTreeSet<TopicId> {
    let map = broker.cluster.map.current();
    if map.setting(route, Setting::SkipUnhealthy).is_none() {
        return BTreeSet::new();
    }
    let age_max = map.setting(route, Setting::MaxBacklogAgeMs).map_or(Duration::MAX, Duration::from_millis);
    let summaries = broker.dispatch.destinations.borrow();
    let is_unhealthy = |it: &Arc<SubscriptionInfo>| {
        map.controls(it.id).paused
            || map.delivery_revoked(it).is_some()
            || summaries.get(&it.id).is_some_and(|it| it.has_open_breaker || it.backlog_age > Some(age_max))
    };
    topics
        .filter(|topic| map.consumers_of(*topic).next().is_some() && map.consumers_of(*topic).all(is_unhealthy))
        .collect()
}
