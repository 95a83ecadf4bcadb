//! The metrics of the groups that this node coordinates. They are computed for each scrape, so a group that is deleted
//! or has moved leaves no series behind.

use std::cmp::Reverse;
use std::sync::Arc;

use prometheus::Registry;
use quorate_model::ClusterMap;
use quorate_proto::v1;

use super::logs::Logs;
use super::snapshot::{Snapshot, TopicTotals};
use crate::features::kafka::engine::coordinator::LedCoordinator;
use crate::log::convert::non_negative;
use crate::platform::forecasts::Forecasts;
use crate::platform::forecasts::wire::HasForecast;
use crate::platform::metrics::forecasts::BacklogGauges;
use crate::platform::metrics::{MetricFactory, encode, gauge_value, text};
use crate::routing::cluster::Cluster;

/// The most pairs of a group and a topic that have series at one node. Groups with members come first, then the largest
/// lags.
pub(super) const SERIES_MAX: usize = 1_000;

/// Renders the series; nothing if the node coordinates no group.
pub(crate) async fn render(cluster: &Cluster, coordinated: Vec<Arc<LedCoordinator>>) -> String {
    let map = cluster.map.current();
    let (snapshots, logs) = super::snapshots(cluster, &map, coordinated).await;
    if snapshots.is_empty() {
        return String::new();
    }
    series(pairs(&snapshots, &logs, &map, &cluster.forecasts)).expect("the names and labels are valid")
}

/// A group, and its sums in one topic.
type Pair<'a> = (&'a v1::ConsumerGroup, TopicTotals);

/// All pairs of a group and a topic, sorted so that the pairs that most need a series come first.
pub(super) fn pairs<'a>(
    snapshots: &'a [Snapshot],
    logs: &Logs,
    map: &ClusterMap,
    forecasts: &Forecasts,
) -> Vec<Pair<'a>> {
    let of = |it: &'a Snapshot| it.totals(map, logs, forecasts).into_iter().map(|totals| (&it.group, totals));
    let mut pairs: Vec<_> = snapshots.iter().flat_map(of).collect();
    pairs.sort_by_key(|(group, totals)| (group.member_count == 0, Reverse(totals.sum.lag)));
    pairs
}

fn series(mut pairs: Vec<Pair<'_>>) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    let help = "Offsets that a Kafka consumer group has yet to commit in a topic.";
    let lag = make.gauges("consumer_group_lag", help, &["group", "topic"])?;
    let help = "The sum of a Kafka consumer group's committed offsets in a topic.";
    let committed = make.gauges("consumer_group_committed_offsets", help, &["group", "topic"])?;
    let members = make.gauges("consumer_group_members", "Members of a Kafka consumer group.", &["group"])?;
    let help = "Pairs of a Kafka consumer group and a topic that have no series, because the node has 1,000.";
    let omitted = make.gauge("consumer_group_series_omitted", help)?;
    let help = "Age of the oldest record that a Kafka consumer group has yet to commit; 0 if none, NaN if unknown.";
    let ages = make.float_gauges("consumer_group_oldest_seconds", help, &["group", "topic"])?;
    let help = "Offsets that retention has removed before a Kafka consumer group committed them.";
    let lost = make.gauges("consumer_group_lost_offsets", help, &["group", "topic"])?;
    let forecasts = BacklogGauges::new(&make, "consumer_group", &["group", "topic"])?;
    pairs.retain(|(_, totals)| totals.unreachable_partitions == 0);
    omitted.set(gauge_value(pairs.len().saturating_sub(SERIES_MAX)));
    for (group, totals) in pairs.iter().take(SERIES_MAX) {
        let sum = &totals.sum;
        let labels = [group.name.as_str(), totals.sum.topic.as_str()];
        lag.with_label_values(&labels).set(gauge_value(sum.lag.unwrap_or(0)));
        let age = sum.oldest_age.and_then(non_negative).map(|age| age.as_secs_f64());
        ages.with_label_values(&labels).set(age.unwrap_or(if totals.lacks_age { f64::NAN } else { 0.0 }));
        lost.with_label_values(&labels).set(gauge_value(sum.lost_offsets));
        forecasts.set(&labels, sum.forecast());
        committed.with_label_values(&labels).set(gauge_value(totals.committed));
        members.with_label_values(&[group.name.as_str()]).set(group.member_count.into());
    }
    Ok(text(encode(&registry)))
}
