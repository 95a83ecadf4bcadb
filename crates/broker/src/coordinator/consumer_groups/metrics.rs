//! The metrics of the groups that this node coordinates. They are computed for each scrape, so a group that is deleted
//! or has moved leaves no series behind.

use std::cmp::Reverse;
use std::sync::Arc;

use prometheus::Registry;
use quorate_model::ClusterMap;

use super::logs::{self, Logs};
use super::snapshot::Snapshot;
use crate::coordinator::Led;
use crate::metrics::{MetricFactory, encode, gauge_value, text};
use crate::routing::cluster::Cluster;

/// Pairs of a group and a topic that have series at one node. Groups with members come first, then the largest lags.
const SERIES_MAX: usize = 1_000;

/// Renders the series; nothing if the node coordinates no group.
pub(crate) async fn render(cluster: &Cluster, coordinated: Vec<Arc<Led>>) -> String {
    let (map, mut snapshots) = (cluster.map.current(), Vec::new());
    for led in coordinated {
        let names: Vec<String> = led.look(|it| it.groups().iter().map(|(name, _)| name.to_owned()).collect());
        for name in names {
            snapshots.extend(Snapshot::of(&led, &name, &map));
            tokio::task::consume_budget().await;
        }
    }
    if snapshots.is_empty() {
        return String::new();
    }
    let logs = logs::ranges(cluster, &map, snapshots.iter().flat_map(Snapshot::partitions).collect()).await;
    series(&snapshots, &logs, &map).expect("the names and labels are valid")
}

fn series(snapshots: &[Snapshot], logs: &Logs, map: &ClusterMap) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    let help = "Offsets that a Kafka consumer group has yet to commit in a topic.";
    let lag = make.gauges("consumer_group_lag", help, &["group", "topic"])?;
    let help = "The sum of a Kafka consumer group's committed offsets in a topic.";
    let committed = make.gauges("consumer_group_committed_offsets", help, &["group", "topic"])?;
    let members = make.gauges("consumer_group_members", "Members of a Kafka consumer group.", &["group"])?;
    let help = "Pairs of a Kafka consumer group and a topic that have no series, because the node has 1,000.";
    let omitted = make.gauge("consumer_group_series_omitted", help)?;
    let mut pairs = Vec::new();
    for snapshot in snapshots {
        let (group, totals) = (&snapshot.group, snapshot.totals(logs));
        // A running group keeps its offsets in a topic that it no longer consumes.
        let has_all_owners = group.state == "Stable" && totals.values().any(|it| it.has_owner);
        let known = totals.into_iter().filter(|(_, it)| it.has_offset && it.unreachable_partitions == 0);
        pairs.extend(known.filter(|(_, it)| it.has_owner || !has_all_owners).map(|(topic, it)| (group, topic, it)));
    }
    pairs.sort_by_key(|(group, _, totals)| (group.member_count == 0, Reverse(totals.lag)));
    omitted.set(gauge_value(pairs.len().saturating_sub(SERIES_MAX)));
    for (group, topic, totals) in pairs.into_iter().take(SERIES_MAX) {
        let Some(topic) = map.topic_by_id(topic) else { continue };
        let labels = [group.name.as_str(), topic.name.as_str()];
        lag.with_label_values(&labels).set(gauge_value(totals.lag));
        committed.with_label_values(&labels).set(gauge_value(totals.committed));
        members.with_label_values(&[group.name.as_str()]).set(group.member_count.into());
    }
    Ok(text(encode(&registry)))
}
