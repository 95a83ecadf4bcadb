//! Causes in replicas: those that differ or are behind, and topics with too few of them.

use super::{Facts, Finding, Rule, Subject};
use crate::ids::NodeId;

/// The warning for a topic with two replicas.
pub const TWO_REPLICAS_WARNING: &str =
    "replication factor 2 survives no failure, because a majority needs both replicas; 3 survives one";

pub(super) fn differences(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (id, node) in &facts.metrics {
        let replicas = node.value("quorate_differing_replicas");
        if replicas > 0.0 {
            causes.push(Subject::Node(*id).found(
                Rule::ReplicasDiffer,
                format!("node {id} has replicas that differ from the others ({replicas} in all)"),
                "`quorate cluster verify` names them, and says how to rebuild them",
            ));
        }
        let copies = node.value("quorate_diverged_copies");
        if copies > 0.0 {
            causes.push(Subject::Node(*id).found(
                Rule::DivergedCopies,
                format!(
                    "node {id} keeps diverged copies ({copies} in all), which may hold messages that no replica has"
                ),
                format!(
                    "`quorate node diverged {id}` lists them. Save what you need with `quorate backup salvage \
                     --diverged`, then run `quorate node diverged {id} --delete`"
                ),
            ));
        }
    }
    causes
}

pub(super) fn without_tolerance(facts: &Facts) -> Vec<Finding> {
    let finding = |topic: &String| {
        Subject::Topic(topic.clone()).found(
            Rule::TwoReplicas,
            format!("topic {topic} has two replicas: a majority needs both, so it stops when either node fails"),
            format!("with at least three nodes: `quorate topic update {topic} --replication-factor 3`"),
        )
    };
    let single = |topic: &String| {
        Subject::Topic(topic.clone()).found(
            Rule::OneReplica,
            format!("topic {topic} has one replica: it stops with its node, and is lost with that node's disk"),
            format!("unless that is intended: `quorate topic update {topic} --replication-factor 3`"),
        )
    };
    facts.two_replicas.iter().map(finding).chain(facts.one_replica.iter().map(single)).collect()
}

pub(super) fn behind(facts: &Facts) -> Vec<Finding> {
    let finding = |(id, count): (&NodeId, &u64)| {
        Subject::Node(*id).found(
            Rule::ReplicaBehind,
            format!("node {id} has replicas that are behind ({count} in all)"),
            "it catches up by itself. If it doesn't, check its disk and its log",
        )
    };
    facts.lagging_replicas.iter().map(finding).collect()
}

pub(super) fn in_one_zone(facts: &Facts) -> Vec<Finding> {
    let finding = |(zone, groups): (&String, &Vec<String>)| {
        let (named, others) = groups.split_at(groups.len().min(3));
        let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
        Subject::Cluster.found(
            Rule::ZoneMajority,
            format!("without zone {zone:?}, there is no majority for {}{more}", named.join(", ")),
            "use nodes in three zones and an odd replication factor, and run `quorate cluster rebalance`",
        )
    };
    facts.zone_majorities.iter().map(finding).collect()
}
