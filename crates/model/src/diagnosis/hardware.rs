//! Causes in machines: damaged data, late scrubs and wrong clocks.

use super::{Facts, Finding, Rule, Subject};

/// A node's clock is reported if it differs by more than this from the time of most nodes. The alert
/// `QuorateClockWrong` uses the same limit.
const CLOCK_OFFSET_SECONDS_MAX: f64 = 10.0;

pub(super) fn faults(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (id, node) in &facts.metrics {
        let entries = node.value("quorate_unreadable_entries");
        let replicas = node.value("quorate_damaged_replicas");
        if entries + replicas > 0.0 {
            causes.push(Subject::Node(*id).found(
                Rule::UnrepairedDamage,
                format!("node {id} has unrepaired damage (log entries: {entries}, replicas to rebuild: {replicas})"),
                "start the nodes that are down, which may have good copies; its log says what it waits for",
            ));
        }

        // Counted from the node's start: damage is rare, and stays a warning sign after its repair.
        let entries = node.value("quorate_repaired_entries_total");
        let replicas = node.value("quorate_replica_damage_total");
        if entries + replicas > 0.0 {
            causes.push(Subject::Node(*id).found(
                Rule::DiskDamage,
                format!("the disk of node {id} has damaged data (repaired entries: {entries}, replicas: {replicas})"),
                format!("check that disk and the kernel's log; if damage recurs: `quorate node replace {id} NEW`"),
            ));
        }

        let age = node.value("quorate_scrub_age_seconds");
        if age > 2.0 * node.value("quorate_scrub_interval_seconds") {
            causes.push(Subject::Node(*id).found(
                Rule::ScrubLate,
                format!("node {id} hasn't checked a replica for damage in {:.1} hours", age / 3_600.0),
                "look for a slow disk and for failed scrubs in its log, or raise storage.scrub_interval_ms",
            ));
        }

        let offset = node.value("quorate_clock_offset_seconds");
        if offset > CLOCK_OFFSET_SECONDS_MAX {
            causes.push(Subject::Node(*id).found(
                Rule::ClockOffset,
                format!("the clock of node {id} differs by {offset} s from the time of most nodes"),
                "repair the time synchronisation of its machine",
            ));
        }
    }
    causes
}
