//! Causes in nodes and partitions: failed publishing, latency and bottlenecks.

use std::collections::BTreeSet;

use bytesize::ByteSize;

use super::{Facts, Finding, NodeFacts, NodeMetrics, Rule, Subject};
use crate::ids::NodeId;
use crate::names::is_managed_topic;
use crate::reason::Reason;

/// A node is reported if more than this percentage of its fsyncs or appends are slow. The alerts use the same number.
const SLOW_PERCENT: f64 = 5.0;

/// Utilisation above which a processor or disk is reported as the bottleneck.
const BUSY_PERCENT: f64 = 85.0;

/// A busy disk is reported only if it writes more than this for each fsync. With less it isn't saturated, because more
/// writes would just share each fsync.
const LARGE_COMMIT_BYTES: f64 = 262_144.0;

/// Minimum number of messages in a partition to report it as hot.
const SKEW_MESSAGES: u64 = 1_000;

/// Maximum number of partitions that one finding lists.
const NAMED_PARTITIONS_MAX: usize = 5;

pub(super) fn publishing(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::from_iter(leaderless_partitions(facts));
    causes.extend(unfinished_imports(facts));
    causes.extend(facts.nodes.iter().filter_map(|node| down_or_full(facts, node)));
    causes.extend(stalled_disks(facts));
    causes.extend(failed_attempts(facts));
    causes
}

/// One finding for all partitions without a leader. It names the users' own topics before the broker's.
fn leaderless_partitions(facts: &Facts) -> Option<Finding> {
    if facts.leaderless.is_empty() {
        return None;
    }
    let mut leaderless = Vec::from_iter(&facts.leaderless);
    leaderless.sort_by_key(|(topic, _)| topic.as_deref().is_some_and(is_managed_topic));
    let names = leaderless.into_iter().take(NAMED_PARTITIONS_MAX).map(|(topic, partition)| {
        topic.as_ref().map_or("the metadata".to_owned(), |topic| format!("{topic}/{partition}"))
    });

    let cause = format!("no leader for {} ({} in all)", Vec::from_iter(names).join(", "), facts.leaderless.len());
    let remedy = "bring back a majority of their replicas; `quorate cluster status` names the nodes. If their \
                  disks are lost: stop the other nodes, run `quorate backup salvage` on their data directories, \
                  and `quorate restore` into a new cluster. After a start with cluster.accept_older_data, all \
                  their nodes must run, or be named in cluster.waived_nodes";
    Some(Subject::Cluster.found(Rule::NoLeader, cause, remedy))
}

fn unfinished_imports(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (topic, _) in facts.copies.iter().filter(|(_, behind)| behind.is_none()) {
        let cause = format!("topic {topic} is closed: its restore or first mirror sync hasn't finished");
        let remedy = "wait for that command, run it again, or delete the topic";
        causes.push(Subject::Topic(topic.clone()).found(Rule::ImportUnfinished, cause, remedy));
    }
    causes
}

/// Reports a node that doesn't answer, or else one whose disk is nearly full or is forecast to be full soon.
fn down_or_full(facts: &Facts, node: &NodeFacts) -> Option<Finding> {
    let id = node.id;
    if !node.answers {
        let mut remedy = "start it; `quorate diagnose start` on its machine says why that fails".to_owned();
        // Replacing a node moves its replicas, which needs their leaders.
        if facts.leaderless.is_empty() {
            remedy = format!("{remedy}. If it is lost: `quorate node replace {id} NEW`");
        }
        let cause = format!("node {id} at {} doesn't answer", node.address);
        return Some(Subject::Node(id).found(Rule::NodeDown, cause, remedy));
    }

    // Only the metrics have the configured reserve. Without them, assume twice the default.
    let is_near_default = node.disk_free_bytes < (node.disk_bytes / 10).min(4 << 30);
    if facts.metrics.get(&id).and_then(is_near_reserve).unwrap_or(is_near_default) {
        let cause = format!("node {id} has only {} of disk left", ByteSize(node.disk_free_bytes));
        return Some(Subject::Node(id).found(Rule::DiskFull, cause, Reason::DiskFull.advice()));
    }

    let forecast = facts.disk_full_in.get(&id).filter(|it| it.warning)?;
    let cause = format!("the disk of node {id} is full {forecast}");
    let remedy = "enlarge the disk, or limit the largest topics: `quorate topic update NAME --retention-bytes SIZE`";
    Some(Subject::Node(id).found(Rule::DiskFilling, cause, remedy))
}

fn stalled_disks(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (id, _) in facts.metrics.iter().filter(|(_, node)| node.value("quorate_disk_slow") > 0.0) {
        causes.push(Subject::Node(*id).found(
            Rule::DiskStalled,
            format!(
                "the disk of node {id} hangs or is far slower than the others, so the node gives up its leaderships"
            ),
            format!(
                "check that disk and the kernel's log; the node leads again once it is well. If the disk is broken: \
                 `quorate node replace {id} NEW`"
            ),
        ));
    }
    causes
}

/// One finding for each reason with which attempts to publish have failed, the most frequent first.
fn failed_attempts(facts: &Facts) -> Vec<Finding> {
    let mut outcomes = Vec::from_iter(facts.grown("quorate_published_total{outcome="));
    outcomes.sort_by(|one, other| other.1.total_cmp(&one.1));

    let mut causes = Vec::new();
    for (outcome, count) in outcomes {
        // These errors occur in every leader change, and the SDK retries them.
        let is_routine = |reason: &Reason| matches!(reason, Reason::NotLeader | Reason::Draining | Reason::SequenceGap);
        if let Some(reason) = Reason::parse(outcome).filter(|reason| !is_routine(reason)) {
            let cause = format!("{count} attempts to publish failed with {reason}");
            causes.push(Subject::Cluster.found(Rule::PublishFailed, cause, reason.advice()));
        }
    }
    causes
}

/// Whether a node's free space is below twice its reserve. The alert `QuorateDiskFull` uses the same threshold.
fn is_near_reserve(node: &NodeMetrics) -> Option<bool> {
    let reserve = node.value("quorate_disk_reserve_bytes");
    (reserve > 0.0).then(|| node.value("quorate_disk_free_bytes") < 2.0 * reserve)
}

pub(super) fn latency(facts: &Facts) -> Vec<Finding> {
    let slow = |histogram, limit| {
        let shares = facts.metrics.iter().map(move |(id, node)| (id, node.percent_above(histogram, limit)));
        shares.filter(|(_, percent)| *percent > SLOW_PERCENT)
    };
    let mut causes = Vec::new();
    for (id, percent) in slow("quorate_wal_sync_seconds", "0.1") {
        causes.push(Subject::Node(*id).found(
            Rule::SlowDisk,
            format!("the disk of node {id} took over 100 ms for {percent:.0} % of its fsyncs"),
            format!("find what else uses that disk (`iostat -x 1`), or empty the node: `quorate node drain {id}`"),
        ));
    }
    let has_slow_disk = !causes.is_empty();
    for (id, percent) in slow("quorate_append_seconds", "0.5") {
        causes.extend(busy_processors(*id, &facts.metrics[id]));
        let remedy = if has_slow_disk {
            "start with the slow disk"
        } else {
            "no disk is slow: check the network between the nodes, and look for paused or overloaded followers"
        };
        let cause = format!("{percent:.0} % of the batches at node {id} waited over 500 ms for a quorum");
        causes.push(Subject::Node(*id).found(Rule::SlowQuorum, cause, remedy));
    }
    causes
}

pub(super) fn bottleneck(facts: &Facts) -> Vec<Finding> {
    let mut causes = Vec::new();
    for (limit, count) in facts.grown("quorate_refused_total{limit=") {
        let cause = format!("{count} requests or connections were refused at {limit}");
        causes.push(Subject::Cluster.found(Rule::LimitReached, cause, format!("raise {limit}, or add nodes")));
    }

    for (topic, growth) in facts.growth.iter().filter(|(topic, _)| !is_managed_topic(topic)) {
        let all = growth.iter().sum::<u64>();
        let hottest = growth.iter().zip(0_u32..).max();
        // A partition is hot with four fifths of its topic's new messages, or with four times the average of the
        // partitions.
        let is_hot = |most: u64| most >= SKEW_MESSAGES && most * growth.len().max(5) as u64 >= all * 4;
        if let Some((most, index)) = hottest.filter(|(most, _)| is_hot(**most)) {
            let cause = format!("hot partition {topic}/{index} got {most} of the topic's {all} messages");
            let remedy = "use ordering keys with more distinct values, or none";
            causes.push(Subject::Topic(topic.clone()).found(Rule::HotPartition, cause, remedy));
        }
    }

    for (id, node) in &facts.metrics {
        causes.extend(busy_processors(*id, node));
        let percent = 100.0 * node.increase("quorate_wal_sync_seconds_sum") / node.seconds.max(1.0);
        let commit_bytes =
            node.increase("quorate_wal_batch_bytes_sum") / node.increase("quorate_wal_batch_bytes_count").max(1.0);
        if percent > BUSY_PERCENT && commit_bytes > LARGE_COMMIT_BYTES {
            let cause = format!("the disk of node {id} was writing {percent:.0} % of the time");
            let remedy = "use faster disks or more nodes, or publish with zstd";
            causes.push(Subject::Node(*id).found(Rule::BusyDisk, cause, remedy));
        }
    }

    let serving = || facts.nodes.iter().filter(|node| node.answers && !node.draining);
    let fewest = serving().map(|node| node.leads).min().unwrap_or_default();
    for node in serving().filter(|node| node.leads > 2 * fewest + 4 && !facts.has_leader_zone) {
        let cause = format!("node {} leads {} partitions, another only {fewest}", node.id, node.leads);
        causes.push(Subject::Node(node.id).found(Rule::UnbalancedLeaders, cause, "`quorate cluster rebalance`"));
    }
    causes
}

fn busy_processors(id: NodeId, node: &NodeMetrics) -> Option<Finding> {
    // The counter has whole seconds, so it may have grown by almost one too many.
    let seconds = node.processor_seconds()? - 1.0;
    let percent = 100.0 * seconds / (node.seconds * f64::from(node.processors) - 1.0).max(1.0);
    let cause = format!("node {id} kept its {} processors busy", node.processors);
    let remedy = "add processors or nodes, or publish in larger batches";
    (percent > BUSY_PERCENT).then(|| Subject::Node(id).found(Rule::BusyProcessors, cause, remedy))
}

pub(super) fn versions(facts: &Facts) -> Vec<Finding> {
    let series = facts.metrics.values().flat_map(|node| node.values().keys());
    let builds = series.filter_map(|series| series.strip_prefix("quorate_build_info{")?.split_once("version=\""));
    let versions: BTreeSet<&str> = builds.filter_map(|(_, rest)| rest.split('"').next()).collect();
    if versions.len() < 2 {
        return Vec::new();
    }
    let cause = format!("the nodes run different versions: {}", Vec::from_iter(versions).join(", "));
    let remedy = "install the same version on all nodes, then run `quorate cluster roll`";
    vec![Subject::Cluster.found(Rule::VersionsDiffer, cause, remedy)]
}

pub(super) fn held_upgrade(facts: &Facts) -> Vec<Finding> {
    let finding = |level| {
        Subject::Cluster.found(
            Rule::UpgradeHeld,
            format!("the upgrade is held at feature level {level}, so every node can still go back"),
            "once all nodes run the new version and you trust it, `quorate cluster finish-upgrade` enables its features",
        )
    };
    Vec::from_iter(facts.held_level.map(finding))
}

pub(super) fn omitted_series(facts: &Facts) -> Vec<Finding> {
    let finding = |(id, count): (&NodeId, &u64)| {
        Subject::Node(*id).found(
            Rule::SeriesOmitted,
            format!(
                "the metrics of node {id} leave out {count} subscription partitions or groups, so no alert sees them"
            ),
            "delete unused subscriptions and groups, or add nodes. Those with a backlog are left out last",
        )
    };
    facts.omitted_series.iter().filter(|(_, count)| **count > 0).map(finding).collect()
}
