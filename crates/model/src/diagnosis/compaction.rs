//! Topics that grow because compaction isn't started or has to wait, queues that are full, and unhandled jobs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};
use crate::period::duration_text;

/// The size from which a topic is reported if its compaction isn't started. Most compacted topics hold settings or
/// offsets, and stay small.
const LARGE_BYTES: u64 = 1 << 30;
/// The size from which a partition is reported if its cleanup is blocked. A single delayed message that blocks a small
/// partition is no fault.
const BLOCKED_BYTES: u64 = 64 << 20;

/// The cleanup of one partition.
#[derive(Clone, Debug, Default)]
pub struct CleanupFacts {
    /// The topic.
    pub topic: String,
    /// The partition's index.
    pub partition: u32,
    /// The partition's size.
    pub bytes: u64,
    /// Whether the partition belongs to a queue, has reached its size limit, and refuses publishers.
    pub is_full: bool,
    /// Whether the partition has stopped rewriting its log, because the rewritten copies were wrong.
    pub has_failed: bool,
    /// Whether an operator has requested a compaction or an erasure that isn't finished.
    pub is_requested: bool,
    /// The kind of obstacle that the cleanup waits for, as in the API's `CleanupStatus.blocked_by`. Empty: there is
    /// none.
    pub blocked_by: String,
    /// A description of that obstacle for the finding's text, with its name and offset if they are known.
    pub why: String,
    /// For how long the cleanup has waited for that obstacle.
    pub blocked_for: Duration,
    /// The time until the oldest needed message is due, if it is scheduled.
    pub oldest_due_in: Option<Duration>,
    /// The failed attempts of that message.
    pub oldest_attempts: u32,
    /// The bytes of later messages that nobody needs, but that stay on disk because of that message.
    pub held_bytes: u64,
    /// The jobs of a queue that nobody has handled, and that no subscription takes.
    pub unhandled: u64,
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
    let blocked = facts.cleanups.iter().filter_map(|it| blocked(it, facts.stuck_after));
    large.map(finding).chain(blocked).chain(unhandled(&facts.cleanups)).collect()
}

/// Sums the unhandled jobs of each queue's partitions, and reports one finding for each queue.
fn unhandled(cleanups: &[CleanupFacts]) -> impl Iterator<Item = Finding> {
    let mut by_topic = BTreeMap::<&str, u64>::new();
    for partition in cleanups.iter().filter(|partition| partition.unhandled > 0) {
        let jobs = by_topic.entry(&partition.topic).or_default();
        *jobs = jobs.saturating_add(partition.unhandled);
    }

    by_topic.into_iter().map(|(topic, jobs)| {
        Subject::Topic(topic.to_owned()).found(
            Rule::MessagesUnhandled,
            format!("queue {topic} has jobs that no subscription takes: {jobs}"),
            format!(
                "`quorate subscription create NAME --topic {topic}` gets them, and a seek to the earliest job delivers \
                 all stored jobs again; if they aren't wanted, run `quorate topic update {topic} --unhandled drop`"
            ),
        )
    })
}

fn whole_seconds(time: Duration) -> String {
    duration_text(Duration::from_secs(time.as_secs()))
}

/// If the oldest needed message is scheduled or keeps failing, returns a description of it, and a remedy that doesn't
/// delete it.
fn oldest_job(it: &CleanupFacts) -> Option<(String, &'static str)> {
    let scheduled = it.oldest_due_in.map(|time| {
        let remedy = "publish jobs with long delays to a queue of their own, and route them to this one";
        (format!("{}, which is scheduled in {}", it.why, whole_seconds(time)), remedy)
    });
    scheduled.or((it.oldest_attempts > 0).then(|| {
        let remedy = "fix the handler, or give the subscription a dead-letter topic, which keeps the job";
        (format!("{}, whose failed attempts are {}", it.why, it.oldest_attempts), remedy)
    }))
}

/// Reports the most serious problem of one partition's cleanup, if it has any.
fn blocked(it: &CleanupFacts, stuck_after: Duration) -> Option<Finding> {
    let subject = Subject::Topic(it.topic.clone());
    let name = format!("{}/{}", it.topic, it.partition);
    let remedy = match it.blocked_by.as_str() {
        "subscription" => "consume, seek or delete that subscription",
        "snapshot" => "delete that snapshot, or wait until it expires",
        "group" => "let that group commit, or stop its members",
        "tier" => "`quorate topic get` shows what blocks the tier",
        "no_subscription" => "create a subscription",
        "transaction" => "end that transaction, or wait for its timeout",
        "disk" => "free space on that node, or move replicas off it",
        "paused" => "raise that setting",
        "failure" => "remove that cause, and the rewrite continues by itself",
        "unhandled" if it.is_full => "create a subscription for such jobs",
        _ => "",
    };
    let (why, remedy) = oldest_job(it).filter(|_| it.blocked_by == "subscription").unwrap_or((it.why.clone(), remedy));

    if it.has_failed {
        let cause = format!("{name} no longer rewrites its log: the copies were wrong twice, and were discarded");
        let remedy = "report it with the leader's log; `quorate topic compact` or `quorate cluster erase` tries again";
        return Some(subject.found(Rule::RewriteFailed, cause, remedy));
    }
    if it.is_full {
        let why = if why.is_empty() { why } else { format!(": {why}") };
        let remedy = format!("{remedy}{}raise the limit", if remedy.is_empty() { "" } else { ", or " });
        return Some(subject.found(
            Rule::QueueFull,
            format!("queue {name} is full, and refuses publishers{why}"),
            remedy,
        ));
    }

    let matters = it.bytes >= BLOCKED_BYTES || it.is_requested;
    if matters && !remedy.is_empty() && it.blocked_for >= stuck_after {
        let cause = format!("{name} has freed no space for {}: {why}", whole_seconds(it.blocked_for));
        return Some(subject.found(Rule::CleanupBlocked, cause, remedy));
    }
    (it.held_bytes > 0).then(|| {
        let cause = format!("queue {name} keeps {} bytes of acknowledged jobs on disk: {why}", it.held_bytes);
        let general = "a queue frees such jobs at once if it is neither keyed nor has a tier";
        subject.found(Rule::QueueSpaceHeld, cause, if remedy.is_empty() { general } else { remedy })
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
    fn a_blocked_cleanup_is_reported_if_it_lasts_holds_much_space_and_has_a_remedy() {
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
