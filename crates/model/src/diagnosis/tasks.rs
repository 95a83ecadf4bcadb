//! Background tasks that keep failing, or have panicked.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};
use crate::ids::NodeId;
use crate::period::duration_text;

/// The lasting failure of a background task, or its panic.
#[derive(Clone, Debug)]
pub struct TaskFacts {
    /// The node that runs the task.
    pub node: NodeId,
    /// The task's name.
    pub task: String,
    /// The partition or other subject that has failed the longest; empty: the task as a whole.
    pub subject: String,
    /// The number of partitions or other subjects for which the task fails.
    pub subject_count: u32,
    /// The last error, or the message of the panic.
    pub cause: String,
    /// The time since the first failure, or since the panic.
    pub age: Duration,
    /// Whether the task has panicked, instead of returning errors.
    pub panicked: bool,
}

pub(super) fn faults(facts: &Facts) -> Vec<Finding> {
    facts.tasks.iter().map(finding).collect()
}

fn finding(TaskFacts { node, task, subject, subject_count, cause, age, panicked }: &TaskFacts) -> Finding {
    let age = duration_text(Duration::from_secs(age.as_secs()));
    if *panicked {
        let cause = format!("the task {task} of node {node} panicked {age} ago, and was restarted: {cause}");
        return Subject::Node(*node).found(Rule::TaskPanicked, cause, "report this bug with the node's log");
    }
    let subjects = match subject_count {
        _ if subject.is_empty() => String::new(),
        0 | 1 => format!(" in {subject}"),
        count => format!(" in {subject} and {} more", count - 1),
    };
    let cause = format!("the task {task} of node {node} has failed for {age}{subjects}: {cause}");
    let remedy = "remove that cause, and the task continues by itself; otherwise report it with the node's log";
    Subject::Node(*node).found(Rule::TaskFailing, cause, remedy)
}
