//! Metrics of subscriptions in the partitions that this node leads. They are collected at every scrape, so a deleted
//! subscription or a lost leadership leaves no stale series.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use prometheus::Registry;
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::deliver::BreakerState;
use quorate_model::{PartitionId, SubscriptionInfo};
use tokio::time::Instant;

use super::{Dispatch, PartitionStatus};
use crate::platform::limits::{METRIC_SUBSCRIPTIONS_MAX, PEER_CALLS_AT_ONCE, STATUS_TIMEOUT};
use crate::platform::metrics::forecasts::BacklogGauges;
use crate::platform::metrics::{MetricFactory, encode, gauge_value};
use crate::routing::cluster::Cluster;

const LABELS: [&str; 3] = ["topic", "subscription", "partition"];

/// One subscription in one partition.
struct LedSubscription {
    group: RaftGroup,
    partition: PartitionId,
    topic: String,
    subscription: Arc<SubscriptionInfo>,
}

/// Renders the subscription metrics in the text format of Prometheus.
pub(crate) async fn render(dispatch: &Dispatch) -> String {
    let (pairs, omitted) = pairs(&dispatch.cluster);
    let until = Instant::now() + STATUS_TIMEOUT;
    let status: Vec<_> = stream::iter(pairs)
        .map(|pair| async move {
            let LedSubscription { group, partition, topic, subscription } = pair;
            let start = subscription.start_of(partition.index);
            let status = dispatch.status_until(&group, partition, subscription.id, start, until).await;
            ([topic, subscription.name.to_string(), partition.index.to_string()], status)
        })
        .buffered(PEER_CALLS_AT_ONCE)
        .collect()
        .await;
    crate::platform::metrics::text(text(&status, omitted))
}

/// Lists the subscriptions of the partitions led here, up to the series limit. Also returns how many were omitted.
fn pairs(cluster: &Cluster) -> (Vec<LedSubscription>, usize) {
    let map = cluster.map.current();
    let mut pairs = Vec::new();
    for group in cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self) {
        let Some((partition, _)) = map.partition(group.id()) else { continue };
        let Some(topic) = map.topic_by_id(partition.topic) else { continue };
        for subscription in map.subscriptions_of(partition.topic) {
            let group = group.clone();
            let topic = topic.name.to_string();
            let subscription = Arc::clone(subscription);
            pairs.push(LedSubscription { group, partition, topic, subscription });
        }
    }
    let omitted = pairs.len().saturating_sub(METRIC_SUBSCRIPTIONS_MAX);
    if omitted > 0 {
        // Prefer the subscriptions that have had a backlog lately, because alerts need their series.
        pairs.sort_by_cached_key(|it| !cluster.forecasts.subscriptions.contains(&(it.group.id(), it.subscription.id)));
        pairs.truncate(METRIC_SUBSCRIPTIONS_MAX);
    }
    (pairs, omitted)
}

/// The number of pairs of subscription and partition that have no series, because they exceed the limit.
pub(crate) fn omitted(cluster: &Cluster) -> usize {
    pairs(cluster).1
}

/// A metric's name without its prefix, its help text, and the function that reads its value.
type MetricSpec = (&'static str, &'static str, fn(&PartitionStatus) -> u64);

const GAUGES: [MetricSpec; 13] = [
    ("backlog_messages", "Unsettled messages, also if in flight, retrying or scheduled.", |it| it.backlog_messages),
    ("backlog_inexact", "1 while the backlog or its age is a limit or an estimate.", |it| {
        (!it.accuracy.is_exact()).into()
    }),
    ("scheduled_messages", "Messages that wait for their delivery time.", scheduled),
    ("limit_reached", "1 while a limit holds back messages.", |status| status.reached_limit.is_some().into()),
    ("filter_failed", "1 while a message for which the filter fails holds up the later ones.", |status| {
        status.filter_failed_message.is_some().into()
    }),
    ("in_flight_messages", "Messages in flight: delivered and not yet settled.", |status| status.in_flight_messages),
    ("delayed_messages", "Failed messages that wait for their next attempt.", |status| status.delayed_messages),
    ("dead_letters_waiting", "Dead letters not yet published to their topic.", |status| status.dead_letters_waiting),
    ("subscribers", "Open streams of subscribers.", |status| status.subscribers.into()),
    ("consumers", "Open streams, and workers that pulled in the last minute.", |status| status.consumers.len() as u64),
    ("position_offset", "Offset of the oldest unsettled message, or the log's end.", |status| status.position_offset),
    ("paused", "1 while the subscription is paused.", |status| status.is_paused.into()),
    ("breaker_open", "1 while the circuit breaker is open.", |it| {
        matches!(it.breaker, BreakerState::Open { .. }).into()
    }),
];

const COUNTERS: [MetricSpec; 7] = [
    ("acknowledged_total", "Messages acknowledged.", |status| status.acknowledged_total),
    ("redelivered_total", "Messages redelivered after a nack or an expired lease.", |status| status.redelivered_total),
    ("dead_lettered_total", "Messages that became dead letters.", |status| status.dead_lettered_total),
    ("lost_total", "Messages that retention removed before they were settled.", |status| status.lost_total),
    ("filtered_total", "Messages that the filter didn't match.", |status| status.filtered_total),
    ("expired_total", "Messages that expired before they were acknowledged.", |status| status.expired_total),
    ("cancelled_total", "Messages that were cancelled.", |status| status.cancelled_total),
];

fn scheduled(status: &PartitionStatus) -> u64 {
    status.depths.iter().map(|depth| depth.waiting).sum()
}

fn text(all: &[([String; 3], PartitionStatus)], omitted: usize) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };

    for (name, help, number) in GAUGES {
        let gauges = make.gauges(&format!("subscription_{name}"), help, &LABELS)?;
        for (labels, status) in all {
            gauges.with_label_values(labels).set(gauge_value(number(status)));
        }
    }
    for (name, help, number) in COUNTERS {
        let counters = make.counters(&format!("subscription_{name}"), help, &LABELS)?;
        for (labels, status) in all {
            counters.with_label_values(labels).inc_by(number(status));
        }
    }

    let help = "How long the oldest due message has waited; 0 if there is none, NaN if unknown.";
    let ages = make.float_gauges("subscription_oldest_unacknowledged_seconds", help, &LABELS)?;
    let forecasts = BacklogGauges::new(&make, "subscription", &LABELS)?;
    let help = "Messages in the backlog by failed attempts, up to the number in the label.";
    let attempts =
        make.gauges("subscription_tried_messages", help, &["topic", "subscription", "partition", "attempts"])?;
    for (labels, status) in all {
        let without_age = if status.backlog_messages > scheduled(status) { f64::NAN } else { 0.0 };
        ages.with_label_values(labels).set(status.oldest_unacknowledged_age.map_or(without_age, |it| it.as_secs_f64()));
        let [topic, subscription, partition] = labels;
        forecasts.set(&[topic, subscription, partition], status.forecast);
        for (attempts_max, messages) in &status.attempts {
            let limit = if *attempts_max == u32::MAX { "more".to_owned() } else { attempts_max.to_string() };
            attempts.with_label_values(&[topic, subscription, partition, &limit]).set(gauge_value(*messages));
        }
    }

    let help = "Pairs of subscription and partition led here that have no series, because there are too many.";
    make.gauge("subscriptions_omitted", help)?.set(gauge_value(omitted));
    encode(&registry)
}
