//! Kafka's consumer groups that have an old lag, don't commit, or read records again as dead letters.

use std::time::Duration;

use super::consumers::catching_up;
use super::{Facts, Finding, GroupFacts, Rule, Subject};

/// Consumers that work are expected to commit at least once in this time.
const COMMIT_INTERVAL_MAX: Duration = Duration::from_secs(30);

/// A partition that a member of a consumer group owns, and in which the group has never committed.
#[derive(Clone, Debug, Default)]
pub struct UncommittedFacts {
    /// The name of the group, which can be any text.
    pub group: String,
    /// The name of the topic.
    pub topic: String,
    /// The number of the partition.
    pub partition: u32,
    /// The time since the first record arrived for the member.
    pub age: Duration,
}

/// A consumer group that subscribes to a topic, and to the dead-letter topic that the broker has created for a share
/// group of that topic.
#[derive(Clone, Debug, Default)]
pub struct DeadLetterReaderFacts {
    /// The name of the consumer group, which can be any text.
    pub group: String,
    /// The name of the topic that the dead letters come from.
    pub topic: String,
    /// The name of the dead-letter topic.
    pub dead_letter_topic: String,
}

pub(super) fn lag(facts: &Facts) -> Vec<Finding> {
    let finding = |group: &GroupFacts| {
        let GroupFacts { name, topic, members, lag, .. } = group;
        let seconds = group.oldest.filter(|age| *age >= facts.stuck_after)?.as_secs();
        let is_stalled = group.stalled_for >= facts.stuck_after.min(COMMIT_INTERVAL_MAX);
        let argument = argument(name);
        let (rule, why, remedy) = match (is_stalled, members) {
            (_, 0) => (
                Rule::GroupWithoutMembers,
                if is_stalled { "it has no members" } else { "it has no members, unless its consumers use assign" },
                format!("start its consumers; if nobody needs it, `quorate group delete {argument}`"),
            ),
            (true, _) => (
                Rule::GroupStalled,
                "the committed offset of a partition doesn't move",
                format!("`quorate group get {argument}` names the partition's member; read its log, or restart it"),
            ),
            (false, _) => {
                (Rule::GroupBehind, "it is behind", "start or add consumers, up to one per partition".to_owned())
            }
        };
        let lag = format!("a lag of {lag} in {topic}");
        let forecast = catching_up(&group.forecast);
        let cause = format!("consumer group {name:?} has {lag}, up to {seconds} s old: {why}{forecast}");
        Some(Subject::Group(name.clone()).found(rule, cause, remedy))
    };
    facts.consumed_groups().filter_map(finding).collect()
}

/// Reports partitions in which a consumer group has never committed. This is only a notice, because some consumers keep
/// their offsets elsewhere.
pub(super) fn without_commit(facts: &Facts) -> Vec<Finding> {
    let finding = |UncommittedFacts { group, topic, partition, age }: &UncommittedFacts| {
        let seconds = age.as_secs();
        let argument = argument(group);
        let cause = format!(
            "consumer group {group:?} has never committed in {topic}/{partition}, which got a record {seconds} s ago"
        );
        let remedy =
            format!("if it should commit, read the log of the member that `quorate group get {argument}` names");
        Subject::Group(group.clone()).found(Rule::GroupWithoutCommit, cause, remedy)
    };
    facts.uncommitted.iter().filter(|it| it.age >= facts.stuck_after).map(finding).collect()
}

/// Reports consumer groups that read both a topic and its dead-letter topic, usually through a pattern. Most clients
/// resolve a pattern themselves, and send only the names of the topics. So the rule can't tell a pattern from a group
/// that names both topics on purpose, and it is only a notice.
pub(super) fn reading_dead_letters(facts: &Facts) -> Vec<Finding> {
    let finding = |DeadLetterReaderFacts { group, topic, dead_letter_topic }: &DeadLetterReaderFacts| {
        let cause = format!(
            "consumer group {group:?} reads both {topic} and its dead-letter topic {dead_letter_topic}, \
             so it gets a record twice if a share group gives up on it"
        );
        let remedy = "unless that is intended, narrow the pattern by which the group subscribes, or name another \
                      topic in the share group's errors.deadletterqueue.topic.name";
        Subject::Group(group.clone()).found(Rule::GroupReadsDeadLetters, cause, remedy)
    };
    facts.dead_letter_readers.iter().map(finding).collect()
}

/// A group's name as the argument of a command that the operator may paste into a shell. Clients choose the names of
/// groups, so a name with special characters is replaced by a placeholder.
fn argument(name: &str) -> &str {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && !name.starts_with('-') { name } else { "NAME" }
}
