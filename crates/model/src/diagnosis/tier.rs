//! Findings about the tier in object storage: messages that don't move there, and objects that are missing or changed.

use std::time::Duration;

use super::{Facts, Finding, Rule, Subject};

/// The tier of one partition. The fields are those of the API's `TierStatus`.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "`TierStatus` describes the fields")]
pub struct TierFacts {
    pub topic: String,
    pub partition: u32,
    pub blocked_by: String,
    pub why: String,
    pub blocked_for: Duration,
    pub damage: Vec<String>,
}

pub(super) fn blocked(facts: &Facts) -> Vec<Finding> {
    let finding = |it: &TierFacts| {
        let remedy = match it.blocked_by.as_str() {
            "store" => "check tier.store and its credentials; the leader's log has the store's error",
            "configuration" => "correct the nodes' settings, or run `quorate topic update --local-retention forever`",
            "priority" => {
                "once it is consumed, remove that message with `quorate message delete`, or wait for retention"
            }
            "transaction" => "end that transaction, or wait for its timeout",
            "paused" => "raise tier.upload_bytes_per_second",
            "rewrite" => "`quorate topic get` shows the progress of the rewrite",
            // The other obstacles, a replica's move and a deduplication window, end by themselves.
            _ => return None,
        };
        let cause = format!("the tier of {}/{} is blocked: {}", it.topic, it.partition, it.why);
        Some(Subject::Topic(it.topic.clone()).found(Rule::TierBlocked, cause, remedy))
    };
    facts.tiers.iter().filter(|it| it.blocked_for >= facts.stuck_after).filter_map(finding).collect()
}

pub(super) fn damaged(facts: &Facts) -> Vec<Finding> {
    let remedy = "put the object back from the bucket's versions, or restore the topic from a backup";
    let findings = facts.tiers.iter().flat_map(|it| {
        let causes = it.damage.iter().map(|damage| format!("{}/{}: {damage}", it.topic, it.partition));
        causes.map(|cause| Subject::Topic(it.topic.clone()).found(Rule::TierDamaged, cause, remedy))
    });
    findings.collect()
}
