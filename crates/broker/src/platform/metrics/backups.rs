//! Metrics of the last backup. They are read from the cluster map at each scrape, so all nodes report the same.

use prometheus::Registry;

use super::{MetricFactory, NodeState, encode, gauge_value};
use crate::platform::last_backup::LastBackup;

pub(super) fn render(node: &NodeState<'_>) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    let last = LastBackup::of(node.map);
    // The age is at least 1, because 0 means that there is no backup.
    let age = last.map_or(0, |it| node.env.wall_clock_ms().saturating_sub(it.complete_ms).div_ceil(1_000).max(1));
    let help = "Time since the last complete backup, or since the first if none was complete; 0 if there is none.";
    make.gauge("backup_age_seconds", help)?.set(gauge_value(age));
    let help = "The age from which the last backup is late, as set by `backup create --alert-after`; 0: never.";
    make.gauge("backup_alert_after_seconds", help)?
        .set(gauge_value(last.map_or(0, |it| it.alert_after_ms.div_ceil(1_000))));
    let help = "Partitions that the last backup couldn't read.";
    make.gauge("backup_incomplete_partitions", help)?.set(gauge_value(last.map_or(0, |it| it.incomplete_partitions)));
    encode(&registry)
}
