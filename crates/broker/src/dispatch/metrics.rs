//! Metrics of subscriptions in the partitions that this node leads. They are collected at every scrape, so a deleted
//! subscription or a lost leadership leaves no stale series.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use prometheus::{Opts, Registry};
use quorate_consensus::RaftGroup;
use quorate_model::partition::subscription::deliver::BreakerState;
use quorate_model::{PartitionId, SubscriptionInfo};
use tokio::time::Instant;

use super::{Dispatch, PartitionStatus};
use crate::limits::{METRIC_SUBSCRIPTIONS_MAX, PEER_CALLS_AT_ONCE, STATUS_TIMEOUT};
use crate::metrics::{MetricFactory, encode, gauge_value};
use crate::routing::cluster::Cluster;

const LABELS: [&str; 3] = ["topic", "subscription", "partition"];

/// One subscription in one partition.
struct Pair {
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
            let Pair { group, partition, topic, subscription } = pair;
            let start = subscription.start_of(partition.index);
            let status = dispatch.status(&group, partition, subscription.id, start, until).await;
            ([topic, subscription.name.to_string(), partition.index.to_string()], status)
        })
        .buffered(PEER_CALLS_AT_ONCE)
        .collect()
        .await;
    crate::metrics::text(text(&status, omitted))
}

/// Lists the subscriptions of the partitions led here, up to the series limit. Also returns how many were omitted.
fn pairs(cluster: &Cluster) -> (Vec<Pair>, usize) {
    let map = cluster.map.current();
    let mut pairs = Vec::new();
    let mut omitted = 0;
    for group in cluster.router.groups().list().into_iter().filter(|group| group.leadership().is_self) {
        let Some((partition, _)) = map.partition(group.id()) else { continue };
        let Some(topic) = map.topic_by_id(partition.topic) else { continue };
        for subscription in map.subscriptions_of(partition.topic) {
            if pairs.len() == METRIC_SUBSCRIPTIONS_MAX {
                omitted += 1;
                continue;
            }
            let (group, topic, subscription) = (group.clone(), topic.name.to_string(), Arc::clone(subscription));
            pairs.push(Pair { group, partition, topic, subscription });
        }
    }
    (pairs, omitted)
}

type Counted = (&'static str, &'static str, fn(&PartitionStatus) -> u64);

const GAUGES: [Counted; 9] = [
    ("backlog_messages", "Messages not yet settled, also if in flight or delayed.", |status| status.backlog_messages),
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

const COUNTERS: [Counted; 7] = [
    ("acknowledged_total", "Messages acknowledged.", |status| status.acknowledged_total),
    ("redelivered_total", "Messages redelivered after a nack or an expired lease.", |status| status.redelivered_total),
    ("dead_lettered_total", "Messages that became dead letters.", |status| status.dead_lettered_total),
    ("lost_total", "Messages that retention removed before they were settled.", |status| status.lost_total),
    ("filtered_total", "Messages that the filter didn't match.", |status| status.filtered_total),
    ("failed_total", "Messages for which the filter or route failed, except dead letters.", |it| it.failed_total),
    ("expired_total", "Messages that expired before they were acknowledged.", |status| status.expired_total),
];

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
    let help = "Age of the oldest message in the backlog, by its publish time (Kafka records: append time); 0 if none.";
    let ages =
        prometheus::GaugeVec::new(Opts::new("quorate_subscription_oldest_unacknowledged_seconds", help), &LABELS)?;
    make.register(&ages)?;
    let help = "Messages in the backlog by failed attempts, up to the number in the label.";
    let attempts =
        make.gauges("subscription_tried_messages", help, &["topic", "subscription", "partition", "attempts"])?;
    for (labels, status) in all {
        let age = status.oldest_unacknowledged_age;
        ages.with_label_values(labels).set(age.unwrap_or_default().as_secs_f64());
        let [topic, subscription, partition] = labels;
        for (attempts_max, messages) in &status.attempts {
            let limit = if *attempts_max == u32::MAX { "more".to_owned() } else { attempts_max.to_string() };
            attempts.with_label_values(&[topic, subscription, partition, &limit]).set(gauge_value(*messages));
        }
    }
    let help = "Pairs of subscription and partition led here that have no series, because there are too many.";
    make.gauge("subscriptions_omitted", help)?.set(gauge_value(omitted));
    encode(&registry)
}
