//! Checks that a run exercised everything it planned to. Otherwise, finding no violation proves nothing.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{Delivery, Operations, Publish, Read};
use crate::history::{Action, Event, History, Phase, Purpose, TopicOperation};
use crate::workload::queue::SHARE_CONSUMERS;

/// The coverage that a run must reach.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Expected {
    /// Faults that must have taken effect at least once.
    pub faults: Vec<String>,
    /// Partitions that must have acknowledged messages, also after the faults.
    pub partitions: u32,
    /// Number of complete reads after the faults have ended.
    pub final_reads: usize,
    /// Messages must have been trimmed.
    pub trimmed: bool,
    /// A queue must have freed messages before the subscribers stopped.
    #[serde(default)]
    pub freed: bool,
    /// Batches must have been sent again.
    pub repeats: bool,
    /// Topics must have been made, changed, removed, and found in the end.
    pub topics: bool,
    /// Number of subscriptions that must have had acks, nacks and expired leases, including acks after the faults.
    #[serde(default)]
    pub subscriptions: usize,
    /// A member of a share group must have acknowledged a message.
    #[serde(default)]
    pub share_groups: bool,
    /// Messages must have expired before they were acknowledged.
    #[serde(default)]
    pub expiries: bool,
    /// Replicas must have been moved, or nodes drained.
    #[serde(default)]
    pub moves: bool,
    /// Transactions must have been committed, and inputs copied.
    #[serde(default)]
    pub transactions: bool,
    /// Inputs must have been published, and read where routes took them.
    #[serde(default)]
    pub routes: bool,
    /// Writers must have raced for versions of streams.
    #[serde(default)]
    pub streams: bool,
    /// A store must have been compacted, and its writers must have raced.
    #[serde(default)]
    pub store: bool,
    /// Schedules must have published, and reminders must have been cancelled and delivered.
    #[serde(default)]
    pub schedules: bool,
    /// Sagas must have been both completed and compensated.
    #[serde(default)]
    pub sagas: bool,
    /// Kafka clients must have committed and aborted transactions, and committed offsets in several generations.
    #[serde(default)]
    pub kafka: bool,
    /// Nodes must have responded to the misbehaving client.
    #[serde(default)]
    pub misbehaving: bool,
    /// Groups whose replicas must have been compared.
    pub groups: usize,
}

/// A predicate on actions.
type Wanted = fn(&Action) -> bool;

/// Among this many requests to move replicas, one must succeed.
const MOVE_REQUESTS_ENOUGH: usize = 10;

/// The topic operations that the `metadata` workload must cover.
const TOPIC_OPERATIONS: [(&str, Wanted); 5] = [
    ("made", |action| matches!(action, Action::Topic { operation: TopicOperation::Create { .. }, .. })),
    ("changed", |action| matches!(action, Action::Topic { operation: TopicOperation::Write { .. }, .. })),
    ("removed", |action| matches!(action, Action::Topic { operation: TopicOperation::Delete, .. })),
    ("looked at in the end", |action| matches!(action, Action::Topic { operation: TopicOperation::Look { .. }, .. })),
    ("published to", |action| matches!(action, Action::PublishTo { .. })),
];

/// The operations that the `transactions` workload must cover.
const TRANSACTIONS: [(&str, Wanted); 3] = [
    ("transaction that was committed", |action| matches!(action, Action::Commit { .. })),
    ("input that was published", |action| matches!(action, Action::Input { .. })),
    ("read of the results", |action| matches!(action, Action::Results { .. })),
];

/// Lists the coverage that a run lacks.
pub(super) fn missing(history: &History, operations: &Operations<'_>) -> Vec<String> {
    let mut plans = history.events.iter().rev().filter_map(|event| match &event.action {
        Action::Plan(expected) => Some(expected),
        _ => None,
    });
    let Some(expected) = plans.next() else { return vec!["nobody said what should be covered".to_owned()] };

    let mut missing = missing_of_faults(expected, history, operations);
    missing.extend(missing_of_reads(expected, operations));
    missing.extend(missing_of_operations(expected, history));
    missing.extend(missing_of_workloads(expected, history));
    missing.extend(missing_of_subscriptions(expected, operations));

    let compared = |event: &&Event| matches!(event.action, Action::Compared { replicas: 2.., .. });
    let compared = history.events.iter().filter(compared).count();
    if compared < expected.groups {
        missing.push(format!("replicas of {compared} groups were compared, not of {}", expected.groups));
    }
    missing
}

/// Whether an operation of the wanted kind has succeeded.
fn happened(history: &History, wanted: Wanted) -> bool {
    history.events.iter().any(|event| event.phase == Phase::Ok && wanted(&event.action))
}

/// Each planned fault must have taken effect, and each partition must have worked again after the faults.
fn missing_of_faults(expected: &Expected, history: &History, operations: &Operations<'_>) -> Vec<String> {
    let mut missing = Vec::new();
    let faults = faults(history);
    for fault in &expected.faults {
        let (begun, effective) = faults.get(fault.as_str()).copied().unwrap_or_default();
        if begun == 0 {
            missing.push(format!("fault {fault} never happened"));
        } else if effective == 0 {
            missing.push(format!("fault {fault} happened {begun} times and never took effect"));
        }
    }

    let healed_at = operations.healed.map(|(at, _)| at);
    if healed_at.is_none() {
        missing.push("the faults never ended".to_owned());
    }
    for partition in 0..expected.partitions {
        let mut acknowledged = operations.acknowledged().filter(|(_, publish, _)| publish.partition == partition);
        let later = |at: usize| healed_at.is_some_and(|healed_at| at > healed_at);
        if !acknowledged.any(|(_, publish, _)| later(publish.began)) {
            missing.push(format!("no message that partition {partition} took and acknowledged after the faults"));
        }
    }
    missing
}

/// The log must have been read in each planned way, and the final reads must show the planned retention.
fn missing_of_reads(expected: &Expected, operations: &Operations<'_>) -> Vec<String> {
    let mut missing = Vec::new();
    let is_read = expected.partitions > 0 && expected.subscriptions == 0;
    let of_log = usize::from(is_read);
    for (purpose, least) in [(Purpose::Snapshot, of_log), (Purpose::Final, expected.final_reads)] {
        let reads = operations.reads.iter().filter(|read| read.purpose == purpose && read.is_complete());
        let with_content = reads.filter(|read| !read.seen.is_empty()).count();
        if with_content < least {
            missing.push(format!("{with_content} complete reads with content for purpose {purpose:?}, not {least}"));
        }
    }
    let followed = operations.reads.iter().any(|read| read.purpose == Purpose::Tail && !read.seen.is_empty());
    if is_read && !followed {
        missing.push("no reader that followed the log".to_owned());
    }

    let begins_later = |read: &Read<'_>| {
        (0..expected.partitions).any(|partition| read.log_start(partition, operations.keep_messages) > 0)
    };
    // Retention deletes whole segments, so it is certain to act only once the log has twice the retained messages.
    let has_enough = |read: &Read<'_>| {
        read.seen.iter().any(|seen| seen.offset + 1 >= 2 * operations.keep_messages.unwrap_or_default())
    };
    let mut finals = operations.reads.iter().filter(|read| read.is_final());
    if expected.trimmed && finals.clone().any(has_enough) && !finals.any(begins_later) {
        missing.push("retention removed nothing".to_owned());
    }
    missing
}

/// Each planned kind of operation must have succeeded at least once.
fn missing_of_operations(expected: &Expected, history: &History) -> Vec<String> {
    let mut missing = Vec::new();
    if expected.freed && !happened(history, |action| matches!(action, Action::Counted { log, .. } if log.start > 0)) {
        missing.push("the queue freed nothing".to_owned());
    }
    if expected.repeats && !happened(history, |action| matches!(action, Action::Repeated { batches: 1.., .. })) {
        missing.push("no batch was sent again".to_owned());
    }

    // Most requests to move replicas are rightly refused or time out, so in a short run all of them may be.
    let is_order = |event: &&Event| event.phase == Phase::Invoke && matches!(event.action, Action::Operate { .. });
    let were_few = (1..MOVE_REQUESTS_ENOUGH).contains(&history.events.iter().filter(is_order).count());
    if expected.moves && !were_few && !happened(history, |action| matches!(action, Action::Operate { .. })) {
        missing.push("no order to move anything was carried out".to_owned());
    }

    for (operation, wanted) in TOPIC_OPERATIONS {
        if expected.topics && !happened(history, wanted) {
            missing.push(format!("no topic was {operation}"));
        }
    }
    // Clients of routes commit no transactions of their own.
    for (what, wanted) in TRANSACTIONS.into_iter().skip(usize::from(expected.routes)) {
        if (expected.transactions || expected.routes) && !happened(history, wanted) {
            missing.push(format!("no {what}"));
        }
    }
    missing
}

/// The coverage that the misbehaving client and the workloads with checkers of their own lack.
fn missing_of_workloads(expected: &Expected, history: &History) -> Vec<String> {
    let mut missing = Vec::new();
    if expected.schedules {
        missing.extend(super::schedules::missing(history));
    }
    if expected.store {
        missing.extend(super::store::missing(history));
    }
    if expected.misbehaving && !happened(history, |action| matches!(action, Action::Misbehave { .. })) {
        missing.push("no response to the misbehaving client".to_owned());
    }
    if expected.streams {
        missing.extend(super::streams::missing(history));
    }
    if expected.kafka {
        missing.extend(super::kafka::missing(history));
    }
    if expected.sagas {
        missing.extend(super::sagas::missing(history));
    }
    missing
}

fn missing_of_subscriptions(plan: &Expected, operations: &Operations<'_>) -> Vec<String> {
    let deliveries = &operations.deliveries;
    let expected = plan.subscriptions;
    let mut missing = Vec::new();
    if deliveries.subscriptions.len() < expected {
        missing.push(format!("{} subscriptions, not {expected}", deliveries.subscriptions.len()));
    }
    let letters = deliveries.letters_by_place();
    let is_of_share_group = |taken: &&Delivery<'_>| SHARE_CONSUMERS.iter().any(|it| taken.subscriber.starts_with(it));
    if plan.share_groups && !deliveries.taken.iter().filter(is_of_share_group).any(|taken| taken.confirmed().is_some())
    {
        missing.push("no message that a member of a share group has acknowledged".to_owned());
    }

    for (subscription, made) in &deliveries.subscriptions {
        if made.max_attempts.is_some() && !letters.keys().any(|place| place.subscription == *subscription) {
            missing.push(format!("no message of {subscription} that became a dead letter"));
        }
        if made.max_attempts.is_some() && deliveries.letters_read != Some(Phase::Ok) {
            missing.push(format!("no complete read of the dead letters of {subscription}"));
        }
        let regions = || operations.acknowledged().map(|(_, publish, _)| publish.terms.region.as_deref());
        if made.region.is_some() && regions().all(|region| made.wants(region)) {
            missing.push(format!("no message that {subscription} doesn't want"));
        }
        missing.extend(missing_of_deliveries(subscription, operations));
    }

    if expected > 0 && deliveries.left.is_none() {
        missing.push("nobody waited until everything was settled".to_owned());
    }
    let ends_ms = deliveries.taken.iter().map(|delivery| delivery.at_ms).max().unwrap_or(0);
    let is_over = |publish: &Publish<'_>| publish.expires_ms().is_some_and(|expires_ms| expires_ms < ends_ms);
    let was_taken: BTreeSet<&str> = deliveries.taken.iter().map(|delivery| delivery.message).collect();
    let skipped = |(message, publish, _): (&str, &Publish<'_>, u64)| is_over(publish) && !was_taken.contains(message);
    if plan.expiries && !operations.acknowledged().any(skipped) {
        missing.push("no message that expired before anybody took it".to_owned());
    }
    missing
}

/// A subscription must have had an ack after the faults, a nack, and a lease that expired.
fn missing_of_deliveries(subscription: &str, operations: &Operations<'_>) -> Vec<String> {
    let deliveries = &operations.deliveries;
    let mut missing = Vec::new();
    let taken = || deliveries.taken.iter().filter(|delivery| delivery.place.subscription == subscription);
    let later = |at: usize| operations.healed.is_some_and(|(healed_at, _)| at > healed_at);
    if !taken().any(|delivery| delivery.confirmed().is_some_and(|end| later(end.at))) {
        missing.push(format!("no message of {subscription} that was acknowledged after the faults"));
    }
    if !taken().any(|delivery| delivery.returned().is_some()) {
        missing.push(format!("no message of {subscription} that was returned"));
    }

    let mut silent: BTreeMap<_, u32> = BTreeMap::new();
    for delivery in taken().filter(|delivery| delivery.reply.is_none()) {
        let first = silent.entry(delivery.place).or_insert(delivery.attempt);
        *first = delivery.attempt.min(*first);
    }
    let came_again =
        |delivery: &Delivery<'_>| silent.get(&delivery.place).is_some_and(|before| delivery.attempt > *before);
    if !taken().any(came_again) {
        missing.push(format!("no message of {subscription} that was kept for too long, and came again"));
    }
    missing
}

/// By fault: how often it began, and how often it took effect.
fn faults(history: &History) -> BTreeMap<&str, (usize, usize)> {
    let mut counts: BTreeMap<&str, (usize, usize)> = BTreeMap::new();
    for event in &history.events {
        if let Action::Fault { fault, .. } = &event.action {
            let (begun, effective) = counts.entry(fault).or_default();
            *begun += usize::from(event.phase == Phase::Invoke);
            *effective += usize::from(event.phase == Phase::Ok);
        }
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::{Expected, missing};
    use crate::checker::script::{Script, record};
    use crate::checker::{Operations, Verdict, judge};
    use crate::history::{Action, Counters, DeliveryOptions, Phase, Purpose, Settled};

    fn expected() -> Expected {
        Expected { faults: vec!["crash".to_owned()], partitions: 1, final_reads: 1, ..Expected::default() }
    }

    fn complete(expected: Expected) -> Script {
        let seen = [(0, "m1"), (1, "m2")];
        Script::new()
            .remark(Action::Plan(expected))
            .published("m1", 0)
            .fault("crash", Phase::Ok)
            .remark(Action::Healed)
            .published("m2", 1)
            .snapshot(&seen)
            .read(Purpose::Tail, Phase::Ok, &seen)
            .finally(&seen)
    }

    fn lacks(script: &Script) -> usize {
        let history = script.history();
        missing(&history, &Operations::of(&history)).len()
    }

    #[test]
    fn a_run_that_covered_everything_passes() {
        assert_eq!(judge(&complete(expected()).history()), Verdict::Pass);
    }

    #[test]
    fn a_run_with_incomplete_coverage_gets_the_verdict_unknown() {
        assert!(matches!(judge(&Script::new().history()), Verdict::Unknown(_)), "without a plan nothing is covered");
        let more = Expected { faults: vec!["crash".to_owned(), "power".to_owned()], ..expected() };
        assert_eq!(lacks(&complete(more)), 1, "a fault that was asked for");
        assert_eq!(lacks(&complete(Expected { final_reads: 2, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { trimmed: true, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { trimmed: true, ..expected() }).keeping(2)), 0, "too little to trim");
        assert_eq!(lacks(&complete(Expected { groups: 1, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { partitions: 2, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { repeats: true, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { moves: true, ..expected() })), 1);
        assert_eq!(lacks(&complete(Expected { topics: true, ..expected() })), 5);
    }

    #[test]
    fn a_queue_must_have_freed_messages() {
        let lacks_with = |log| {
            let subscription = "s".to_owned();
            let counters = Counters::default();
            let counted = Action::Counted { subscription, partition: 0, log, counters, expected: None };
            lacks(&complete(Expected { freed: true, ..expected() }).remark(counted))
        };
        assert_eq!(lacks_with(0..2), 1);
        assert_eq!(lacks_with(1..2), 0);
    }

    #[test]
    fn subscriptions_must_cover_acks_nacks_and_expired_leases() {
        let expected = || Expected { subscriptions: 1, ..expected() };
        assert_eq!(lacks(&complete(expected())), 2, "there is none");
        let served = complete(expected()).subscription("s", false);
        assert_eq!(lacks(&served), 4, "nothing came of it");
        let m1 = record(0, "m1");
        let m2 = record(1, "m2");
        let (script, returned) = served.deliver("c", "s", m1, 1);
        let (script, _) = script.nack(returned, Phase::Ok, Some(Settled::Done)).deliver("c", "s", m2, 1);
        let (script, _) = script.deliver("c", "s", m2, 2);
        let (script, delivery) = script.deliver("c", "s", m1, 2);
        let script = script.acknowledge(delivery, Phase::Ok, Some(Settled::Done));
        assert_eq!(lacks(&script.remark(Action::Emptied { left: 0 })), 0);
    }

    #[test]
    fn subscriptions_must_cover_dead_letters_and_filters() {
        let subscribed = complete(expected()).filtered("s", false, "eu");
        let before = lacks(&subscribed);
        let regions = |region: &str| DeliveryOptions { region: Some(region.to_owned()), ..DeliveryOptions::default() };
        let letters = Action::DeadLetters { seen: Vec::new(), why: String::new() };
        let served = subscribed.published_on("m3", 2, regions("eu")).dead(0, "s", record(2, "m3"), 3).remark(letters);
        assert_eq!(before - lacks(&served), 2, "a dead letter, and a read of them all");
        let all_wanted = Script::new().remark(Action::Plan(Expected::default())).filtered("s", false, "eu");
        let all_wanted = all_wanted.published_on("m1", 0, regions("eu"));
        let before = lacks(&all_wanted);
        assert_eq!(before - lacks(&all_wanted.published_on("m2", 1, regions("us"))), 1);
    }

    #[test]
    fn a_run_must_cover_expired_messages() {
        let plan = || Script::new().remark(Action::Plan(Expected { expiries: true, ..Expected::default() }));
        let expired = |taken: &'static str| {
            let terms = DeliveryOptions { expiry_ms: Some(1_000), ..DeliveryOptions::default() };
            let script = plan().published_on("m1", 0, terms).published("m2", 1).at(5_000);
            lacks(&script.deliver("c", "s", record(0, taken), 1).0)
        };
        assert_eq!(expired("m1") - expired("m2"), 1);
    }

    #[test]
    fn a_fault_that_failed_to_apply_does_not_count_as_coverage() {
        let hold = Expected { faults: vec!["hold".to_owned()], ..expected() };
        assert_eq!(lacks(&complete(hold).fault("hold", Phase::Fail)), 1);
    }

    #[test]
    fn a_violation_is_a_failure_with_or_without_coverage() {
        let script = Script::new().published("m1", 0).finally(&[]);
        assert!(matches!(judge(&script.history()), Verdict::Fail(_)));
    }
}
