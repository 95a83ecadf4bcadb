//! Metrics of damaged data, the scrubber and the clock. They are read from their sources at each scrape.

use prometheus::Registry;

use super::{MetricFactory, NodeState, encode, gauge_value};

pub(super) fn render(node: &NodeState<'_>) -> Result<String, prometheus::Error> {
    let registry = Registry::new();
    let make = MetricFactory { registry: &registry };
    let damage = node.storage.damage_counts();
    let help = "Damaged log entries that this node has replaced by copies from other replicas.";
    make.counter("repaired_entries_total", help)?.inc_by(damage.repaired_entries);
    let help = "Replicas on this node that were found to need a rebuild.";
    make.counter("replica_damage_total", help)?.inc_by(damage.found_replicas);
    let help = "Damaged log entries on this node that wait for a copy from another replica.";
    make.gauge("unreadable_entries", help)?.set(gauge_value(damage.unreadable_entries));
    let help = "Replicas on this node that wait for a rebuild.";
    make.gauge("damaged_replicas", help)?.set(gauge_value(damage.damaged_replicas));
    let help = "Replicas on this node that differ from the others of their partition, and aren't rebuilt yet.";
    make.gauge("differing_replicas", help)?
        .set(gauge_value(node.groups.list().iter().filter(|it| it.differs()).count()));
    let help = "Old copies of diverged replicas that this node keeps until an operator deletes them.";
    make.gauge("diverged_copies", help)?.set(gauge_value(node.storage.diverged_copies().len()));
    let help = "1 while this node's disk hangs or is far slower than those of most nodes, so that it doesn't lead.";
    make.gauge("disk_slow", help)?.set(node.groups.has_slow_disk(node.groups.node()).into());

    let help = "Longest time since a replica on this node was read completely to find damage.";
    make.gauge("scrub_age_seconds", help)?.set(gauge_value(node.scrubber.age().as_secs()));
    let help = "The setting storage.scrub_interval_ms, in seconds.";
    make.gauge("scrub_interval_seconds", help)?.set(gauge_value(node.scrubber.interval().as_secs()));

    let offset_ms = node.env.agreed_time_ms().map_or(0, |agreed_ms| agreed_ms.abs_diff(node.env.own_clock_ms()));
    let help = "Difference between this node's clock and the time of most nodes; 0 until that time is known.";
    make.gauge("clock_offset_seconds", help)?.set(gauge_value(offset_ms / 1_000));
    encode(&registry)
}
