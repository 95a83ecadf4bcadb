//! Topics that grow because compaction isn't started or has to wait, and queues that are full.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};
use crate::period::duration_text;

/// The size from which a topic is reported. Most compacted topics hold settings or offsets, and stay small.
const LARGE_BYTES: u64 = 1 << 30;
/// The size from which a partition is reported whose cleanup waits. A single delayed message is no fault.
const BLOCKED_BYTES: u64 = 64 << 20;

/// The cleanup of one partition.
#[derive(Clone, Debug, Default)]
pub struct CleanupFacts {
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub partition: u32,
    /// Its size.
    pub bytes: u64,
    /// Whether it is part of a queue, and refuses publishers.
    pub is_full: bool,
    /// Whether it has stopped rewriting its log.
    pub has_failed: bool,
    /// Whether an operator waits for its rewrite.
    pub is_requested: bool,
    /// The kind of what the cleanup waits for, as in `CleanupStatus.blocked_by`; empty: nothing.
    pub blocked_by: String,
    /// The blocker as a clause, with its name and offset if they are known.
    pub why: String,
    /// For how long it has waited for that.
    pub blocked_for: Duration,
}

pub(super) fn growing(facts: &Facts) -> Vec<Finding> {
    let large = facts.uncompacted_bytes.iter().filter(|(_, bytes)| **bytes >= LARGE_BYTES);
    let finding = |(topic, bytes): (&String, &u64)| {
        let mib = bytes >> 20;
        Subject::Topic(topic.clone()).found(
            Rule::NotCompacted,
            format!("topic {topic} holds {mib} MiB and keeps every record: its compaction hasn't been started"),
            format!("if only the last record of each key is needed, run `quorate topic compact {topic}`"),
        )
    };
    large.map(finding).chain(facts.cleanups.iter().filter_map(|it| blocked(it, facts.stuck_after))).collect()
}

fn blocked(it: &CleanupFacts, stuck_after: Duration) -> Option<Finding> {
    let (subject, name) = (Subject::Topic(it.topic.clone()), format!("{}/{}", it.topic, it.partition));
    let remedy = match it.blocked_by.as_str() {
        "subscription" => "consume, seek or delete that subscription",
        "snapshot" => "delete that snapshot, or wait until it expires",
        "tier" => "`quorate topic get` shows what blocks the tier",
        "no_subscription" => "create a subscription",
        "transaction" => "end that transaction, or wait for its timeout",
        "disk" => "free space on that node, or move replicas off it",
        "paused" => "raise that setting",
        "failure" => "remove that cause, and the rewrite continues by itself",
        _ => "",
    };
    if it.has_failed {
        let cause = format!("{name} no longer rewrites its log: the copies were wrong twice, and were discarded");
        let remedy = "report it with the leader's log; `quorate topic compact` or `quorate cluster erase` tries again";
        return Some(subject.found(Rule::RewriteFailed, cause, remedy));
    }
    if it.is_full {
        let why = if it.why.is_empty() { String::new() } else { format!(": {}", it.why) };
        let remedy = format!("{remedy}{}raise the limit", if remedy.is_empty() { "" } else { ", or " });
        return Some(subject.found(
            Rule::QueueFull,
            format!("queue {name} is full, and refuses publishers{why}"),
            remedy,
        ));
    }
    let matters = it.bytes >= BLOCKED_BYTES || it.is_requested;
    (matters && !remedy.is_empty() && it.blocked_for >= stuck_after).then(|| {
        let time = duration_text(Duration::from_secs(it.blocked_for.as_secs()));
        subject.found(Rule::CleanupBlocked, format!("{name} has freed no space for {time}: {}", it.why), remedy)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diagnosis::Symptom;

    #[test]
    fn a_topic_whose_compaction_is_not_started_is_reported_once_it_is_large() {
        let uncompacted_bytes = [("large".to_owned(), LARGE_BYTES), ("small".to_owned(), LARGE_BYTES - 1)].into();
        let found = Symptom::Backlog.causes(&Facts { uncompacted_bytes, ..Facts::default() });
        let found: Vec<_> = found.into_iter().map(|it| (it.rule.info().kind, it.subject)).collect();
        assert_eq!(found, [("not_compacted", Subject::Topic("large".to_owned()))]);
    }

    #[test]
    fn a_wait_is_reported_if_it_is_long_costs_space_and_has_a_remedy() {
        let minute = Duration::from_secs(60);
        let is_reported = |kind: &str, bytes, blocked_for| {
            blocked(&CleanupFacts { blocked_by: kind.to_owned(), bytes, blocked_for, ..Default::default() }, minute)
                .is_some()
        };
        assert!(is_reported("subscription", BLOCKED_BYTES, minute));
        assert!(!is_reported("subscription", BLOCKED_BYTES, minute / 2));
        assert!(!is_reported("subscription", BLOCKED_BYTES - 1, minute));
        assert!(!is_reported("lag", BLOCKED_BYTES, minute));
    }
}
