//! Schedules that can't publish, and nodes that would compute different times for a schedule.

use std::collections::BTreeSet;

use super::{Facts, Finding, Rule, Subject};

/// A schedule that can't publish.
#[derive(Clone, Debug, Default)]
pub struct ScheduleFacts {
    /// The schedule's name.
    pub name: String,
    /// The name of its topic.
    pub topic: String,
    /// Why the schedule can't publish.
    pub problem: String,
    /// Whether its owner has lost the permission to publish.
    pub is_stopped: bool,
}

pub(super) fn failing(facts: &Facts) -> Vec<Finding> {
    let finding = |ScheduleFacts { name, topic, problem, is_stopped }: &ScheduleFacts| {
        let remedy = if *is_stopped {
            format!("grant the permission again, or become its owner with `quorate schedule update {name}`")
        } else {
            format!("remove that cause, and it continues by itself; `quorate schedule pause {name}` drops its backlog")
        };
        let cause = format!("schedule {name} can't publish to {topic}: {problem}");
        Subject::Topic(topic.clone()).found(Rule::ScheduleFailing, cause, remedy)
    };
    facts.schedules.iter().map(finding).collect()
}

pub(super) fn time_zones(facts: &Facts) -> Vec<Finding> {
    let versions = &facts.time_zone_versions;
    if BTreeSet::from_iter(versions.values()).len() < 2 {
        return Vec::new();
    }
    let nodes = Vec::from_iter(versions.iter().map(|(node, version)| format!("{version} at node {node}"))).join(", ");
    let cause = format!("the nodes use different time zone databases, so a failover can move a schedule: {nodes}");
    let remedy = "install the same versions of Quorate and of the package tzdata on all nodes";
    vec![Subject::Cluster.found(Rule::TimeZonesDiffer, cause, remedy)]
}
