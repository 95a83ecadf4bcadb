//! A node's report on the partitions that it leads.

use std::sync::Arc;

use futures::stream::{self, StreamExt};
use quorate_consensus::RaftGroup;
use quorate_filter::time_zone_version;
use quorate_model::{ClusterMap, PartitionId, SubscriptionId, SubscriptionInfo, TopicId};
use quorate_proto::internal::{
    FetchSummariesRequest, FetchSummariesResponse, LedPartition, LedSubscription, ReachedShare,
};
use quorate_proto::v1;
use tokio::time::Instant;

use super::kafka_clients;
use crate::delivery;
use crate::features::diagnostics::engine::history::Baseline;
use crate::features::kafka::engine::coordinator::consumer_groups;
use crate::platform::limits::{PEER_CALLS_AT_ONCE, STATUS_TIMEOUT};
use crate::routing::status::offsets;
use crate::session::broker::Broker;

/// Collects this node's part of a summary or a diagnosis. The node that serves the client adds up the parts.
pub(crate) async fn report(broker: &Broker, request: &FetchSummariesRequest) -> FetchSummariesResponse {
    let map = broker.cluster.map.current();
    let baseline = broker.diagnostics.samples.baseline();
    let mut report = FetchSummariesResponse::default();
    let mut rates = broker.diagnostics.samples.rates();
    for id in &request.topic_ids {
        report.published_per_second.extend(rates.published.remove_entry(id));
        for (partition, group) in led(broker, &map, TopicId::new(*id)) {
            report.partitions.push(partition_report(broker, &map, partition, &group, baseline.as_deref()));
        }
    }

    let mut pairs = Vec::new();
    for id in &request.subscription_ids {
        report.subscription_rates.extend(rates.subscriptions.remove_entry(id));
        let Some(subscription) = map.subscription_by_id(SubscriptionId::new(*id)) else { continue };
        for (partition, group) in led(broker, &map, subscription.topic) {
            pairs.push((Arc::clone(subscription), partition, group));
        }
    }
    let until = Instant::now() + STATUS_TIMEOUT;
    report.subscriptions = stream::iter(pairs)
        .map(|(subscription, partition, group)| subscription_in(broker, subscription, partition, group, until))
        .buffered(PEER_CALLS_AT_ONCE)
        .collect()
        .await;

    if request.with_groups {
        let (groups, omitted) =
            Box::pin(consumer_groups::behind(&broker.cluster, broker.kafka.coordinators.led())).await;
        report.groups = groups;
        report.groups_without_commit = consumer_groups::without_commit(&broker.cluster);
        report.dead_letter_readers = Box::pin(kafka_clients::dead_letter_readers(broker, &map)).await;
        let reached = broker.cluster.caller_limits.reached().into_iter();
        report.reached_shares = reached.map(|(caller, limit)| ReachedShare { caller, limit }).collect();
        report.omitted_series = (omitted + delivery::dispatch::metrics::omitted(&broker.cluster)) as u64;
    }

    if request.with_metrics {
        report.metrics = Some(broker.with_uptime(broker.render_node_metrics()));
        report.earlier_metrics = baseline.map(|baseline| baseline.metrics.clone());
        report.refused_clients = broker.diagnostics.refused_clients.list();
        report.time_zone_version = time_zone_version();
    }
    report
}

fn partition_report(
    broker: &Broker,
    map: &ClusterMap,
    partition: PartitionId,
    group: &RaftGroup,
    baseline: Option<&Baseline>,
) -> LedPartition {
    let now = offsets(group);
    let earlier = baseline.and_then(|baseline| baseline.end_offsets.get(&group.id()));
    LedPartition {
        topic_id: partition.topic.get(),
        partition: partition.index,
        term: group.leadership().term,
        messages: now.end_offset.saturating_sub(now.log_start_offset).saturating_sub(now.deleted),
        bytes: now.bytes,
        stuck_sagas: broker.sagas.stuck_in(group.id()) as u64,
        cleanup: broker.cluster.cleanup.of(group, map, broker.cluster.env.wall_clock_ms()),
        growth: earlier.map(|earlier| now.end_offset.saturating_sub(*earlier)),
    }
}

/// The partitions of a topic that this node leads with a quorum.
fn led(broker: &Broker, map: &ClusterMap, topic: TopicId) -> Vec<(PartitionId, RaftGroup)> {
    let partitions = map.topic_by_id(topic).into_iter().flat_map(|topic| topic.partition_ids());
    let local = partitions.filter_map(|(id, state)| Some((id, broker.cluster.router.groups().get(state.group)?)));
    local.filter(|(_, group)| group.leadership().is_self && group.has_working_leader()).collect()
}

async fn subscription_in(
    broker: &Broker,
    subscription: Arc<SubscriptionInfo>,
    partition: PartitionId,
    group: RaftGroup,
    until: Instant,
) -> LedSubscription {
    let id = subscription.id;
    let start = subscription.start_of(partition.index);
    let status = broker.dispatch.status_until(&group, partition, id, start, until).await;
    let term = group.leadership().term;
    let summary = Some(summary(&delivery::convert::status(status)));
    LedSubscription { subscription_id: id.get(), partition: partition.index, term, summary }
}

fn summary(status: &v1::SubscriptionPartitionStatus) -> v1::SubscriptionSummary {
    let is_open = matches!(status.breaker_state(), v1::BreakerState::Open | v1::BreakerState::Probing);
    v1::SubscriptionSummary {
        backlog_messages: status.backlog_messages,
        oldest_unacknowledged_age: status.oldest_unacknowledged_age,
        in_flight_messages: status.in_flight_messages,
        longest_in_flight: status.longest_in_flight,
        waiting_for_key_messages: status.waiting_for_key_messages,
        delayed_messages: status.delayed_messages,
        scheduled_messages: status.depths.iter().map(|depth| depth.waiting).sum(),
        failing_messages: status.attempts.iter().map(|bucket| bucket.messages).sum(),
        acknowledged_total: status.acknowledged_total,
        redelivered_total: status.redelivered_total,
        dead_lettered_total: status.dead_lettered_total,
        lost_total: status.lost_total,
        subscribers: status.subscribers,
        consumer_count: status.consumer_count,
        open_breakers: is_open.into(),
        active: status.in_flight_messages > 0,
        accuracy: status.accuracy,
        reached_limit: status.reached_limit.clone(),
        filter_failed_message_id: status.filter_failed_message_id.clone(),
        recently_lost_messages: status.recently_lost_messages,
        caught_up_in: status.caught_up_in,
        loses_messages_in: status.loses_messages_in,
        ..v1::SubscriptionSummary::default()
    }
}
