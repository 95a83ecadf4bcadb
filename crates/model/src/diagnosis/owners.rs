//! The subscriptions, routes and schedules that have no owner, in a cluster that enforces access control. An *owner* is
//! the caller with whose permissions such a resource runs. Without one, no revocation stops the resource.

use super::{Facts, Finding, Rule, Subject};
use crate::meta::owned::OwnedKind;

/// The most resources that get a finding of their own. One more finding counts the others, and all of these fit into
/// one response. If the response had to omit findings, `quorate diagnose` would examine every subscription itself,
/// which can change its exit code.
const NAMED_MAX: usize = 99;

/// A resource that uses a topic without an owner.
#[derive(Clone, Debug)]
pub struct OwnerlessFacts {
    /// The kind of the resource.
    pub kind: OwnedKind,
    /// The resource's name.
    pub name: String,
    /// The name of its topic.
    pub topic: String,
}

pub(super) fn missing(facts: &Facts) -> Vec<Finding> {
    let named = facts.ownerless.iter().take(NAMED_MAX).map(|OwnerlessFacts { kind, name, topic }| {
        let subject = if kind.is_subscription() { Subject::subscription(name) } else { Subject::Topic(topic.clone()) };
        let cause = format!("{} {name} lacks an owner, so no revocation stops it", kind.noun());
        subject.found(Rule::NoOwner, cause, format!("take it over with `{}`", kind.take_over_command(name)))
    });
    let mut findings = Vec::from_iter(named);

    let others = facts.ownerless.len().saturating_sub(NAMED_MAX);
    if others > 0 {
        let cause = format!("further resources lack an owner: {others}");
        let remedy = "take over those that are named, and `quorate diagnose` names the next ones";
        findings.push(Subject::Cluster.found(Rule::NoOwner, cause, remedy));
    }
    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ownerless_resources_beyond_the_first_99_are_counted_in_one_finding() {
        let schedule = OwnerlessFacts { kind: OwnedKind::Schedule, name: "nightly".into(), topic: "reports".into() };
        let found = |count: usize| missing(&Facts { ownerless: vec![schedule.clone(); count], ..Facts::default() });
        assert_eq!([NAMED_MAX, NAMED_MAX + 1, 500].map(|count| found(count).len()), [99, 100, 100]);
        assert_eq!(found(500)[NAMED_MAX].cause, "further resources lack an owner: 401");
    }
}
