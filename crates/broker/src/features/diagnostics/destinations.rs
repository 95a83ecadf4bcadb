//! Fetches the summaries of the subscriptions that read a route's destination topics. A route with the setting
//! `SkipUnhealthy` judges the health of its destinations by those summaries.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use quorate_model::meta::numbered::Setting;
use quorate_proto::internal::FetchSummariesRequest;
use tokio::time::Instant;

use crate::delivery::dispatch::SubscriptionHealth;
use crate::platform::background::{Background, Wake};
use crate::platform::deadline::Deadline;
use crate::session::Session;
use crate::session::broker::Broker;
use crate::session::reports::REPORT_TIMEOUT;

const INTERVAL: Duration = Duration::from_secs(1);

pub(crate) fn start(tasks: &Background, broker: &Arc<Broker>) {
    tasks.follow("route_destinations", broker.cluster.map.watch(), Arc::clone(broker), |broker, (): &mut ()| {
        Box::pin(fetch(broker))
    });
}

async fn fetch(broker: &Arc<Broker>) -> Wake {
    let map = broker.cluster.map.current();
    let watched = crate::features::routes::task::health::watched(broker, &map);
    let mut summaries = BTreeMap::new();
    if !watched.is_empty() {
        let subscription_ids = watched.keys().map(|id| id.get()).collect();
        let deadline = Deadline::after(REPORT_TIMEOUT);
        let request = FetchSummariesRequest { subscription_ids, ..Default::default() };
        let reports = Session::system(broker, deadline).reports(&map, request, deadline).await;
        for (id, subscription) in watched {
            let sum = reports.subscription(&map, subscription);
            let backlog_age = sum.oldest_unacknowledged_age.and_then(crate::log::convert::non_negative);
            summaries.insert(id, SubscriptionHealth { has_open_breaker: sum.open_breakers > 0, backlog_age });
        }
    }
    broker.dispatch.destinations.send_replace(summaries);

    let is_needed = map.routes.keys().any(|route| map.setting(*route, Setting::SkipUnhealthy).is_some());
    if is_needed { Wake::At(Instant::now() + INTERVAL) } else { Wake::OnChange }
}
