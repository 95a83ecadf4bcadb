//! Kafka's consumer groups that have an old lag, or don't commit.

use std::time::Duration;

use super::consumers::catching_up;
use super::{Facts, Finding, GroupFacts, Rule, Subject};

/// Working consumers commit within this time.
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
        let (lag, forecast) = (format!("a lag of {lag} in {topic}"), catching_up(&group.forecast));
        let cause = format!("consumer group {name:?} has {lag}, up to {seconds} s old: {why}{forecast}");
        Some(Subject::Group(name.clone()).found(rule, cause, remedy))
    };
    facts.consumed_groups().filter_map(finding).collect()
}

/// Only a notice, because some consumers keep their offsets elsewhere.
pub(super) fn without_commit(facts: &Facts) -> Vec<Finding> {
    let finding = |UncommittedFacts { group, topic, partition, age }: &UncommittedFacts| {
        let (seconds, argument) = (age.as_secs(), argument(group));
        let cause = format!(
            "consumer group {group:?} has never committed in {topic}/{partition}, which got a record {seconds} s ago"
        );
        let remedy =
            format!("if it should commit, read the log of the member that `quorate group get {argument}` names");
        Subject::Group(group.clone()).found(Rule::GroupWithoutCommit, cause, remedy)
    };
    facts.uncommitted.iter().filter(|it| it.age >= facts.stuck_after).map(finding).collect()
}

/// The name for a command that the operator may paste into a shell. Clients choose the names of groups.
fn argument(name: &str) -> &str {
    let is_plain = name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte));
    if is_plain && !name.starts_with('-') { name } else { "NAME" }
}
