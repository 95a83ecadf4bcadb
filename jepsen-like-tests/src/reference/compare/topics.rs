//! Compares a topic's settings and the status of its partitions with the model.
//!
//! The patterns here name every field of a status, so a new field doesn't compile until it is compared, or is left out
//! with a reason.

use std::collections::BTreeSet;

use quorate_proto::v1 as pb;

use super::Comparison;
use crate::reference::driver::{expected_topic, ms_of};
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{Message, Model, Place, Topic};
use crate::reference::operations::TopicName;
use crate::reference::run::Run;

/// The model's side of one partition.
#[derive(Clone, Copy)]
struct Expected<'a> {
    model: &'a Model,
    name: TopicName,
    topic: &'a Topic,
    partition: u32,
}

impl<'a> Expected<'a> {
    fn messages(self) -> impl Iterator<Item = (&'a Place, &'a Message)> {
        self.topic.messages_in(self.partition)
    }

    fn oldest_owed(self) -> Option<(&'a Place, &'a Message)> {
        self.messages().find(|(place, message)| self.model.is_owed(self.name, **place, message))
    }
}

pub(super) fn compare_topic(
    run: &Run,
    name: TopicName,
    topic: &Topic,
    shown: &pb::Topic,
    mismatches: &mut Vec<Mismatch>,
) {
    let mut whole = Comparison { run, topic: Some(name), subject: name.to_string(), mismatches };
    compare_settings(name, topic, shown, &mut whole);

    whole.equal("a topic's list of partitions", topic.partitions.len(), shown.partition_status.len());
    for status in shown.partition_status.iter().filter(|status| status.partition < topic.partition_count()) {
        let expected = Expected { model: &run.model, name, topic, partition: status.partition };
        compare_partition(expected, status, &mut whole.of_partition(status.partition));
    }
}

fn compare_settings(name: TopicName, topic: &Topic, shown: &pb::Topic, it: &mut Comparison<'_>) {
    let expected = expected_topic(name, topic.settings, topic.partition_count(), &topic.label);
    it.equal("a topic's partition count", expected.partitions, shown.partitions);
    it.equal("a topic's kind", (expected.queue, expected.keyed), (shown.queue, shown.keyed));
    it.equal("a topic's retention", expected.retention.unwrap_or_default(), shown.retention.unwrap_or_default());
    it.equal("a topic's acknowledged retention", expected.acknowledged_retention, shown.acknowledged_retention);
    it.equal("a topic's compaction", expected.compaction.is_some(), shown.compaction.is_some());
    it.equal("a topic's local retention", expected.local_retention, shown.local_retention);
    it.equal("a topic's labels", &expected.labels, &shown.labels);
    if topic.settings.is_queue {
        it.equal("a queue's setting unhandled", &expected.unhandled, &shown.unhandled);
    }
}

fn compare_partition(expected: Expected<'_>, shown: &pb::PartitionStatus, it: &mut Comparison<'_>) {
    let pb::PartitionStatus {
        log_start_offset,
        end_offset,
        deleted_messages,
        removed_before_offset,
        unavailable,
        leader_node_id,
        replica_node_ids,
        cleanup,
        partition: _,
        // The model knows no sizes.
        bytes: _,
    } = shown;
    it.count("the end offset", expected.topic.partitions[expected.partition as usize].end_offset, *end_offset);
    let stored = end_offset.saturating_sub(log_start_offset + deleted_messages);
    it.count("the count of stored messages", expected.messages().count() as u64, stored);
    // No step sends Kafka's DeleteRecords.
    it.count("the offset of DeleteRecords", 0, *removed_before_offset);
    it.equal("a partition's availability", (false, true), (*unavailable, replica_node_ids.contains(leader_node_id)));

    compare_cleanup(expected, &cleanup.clone().unwrap_or_default(), it);
}

fn compare_cleanup(expected: Expected<'_>, shown: &pb::CleanupStatus, it: &mut Comparison<'_>) {
    let pb::CleanupStatus {
        full,
        unhandled,
        activity,
        compacted_offset,
        settled_offset,
        blocked_by,
        blocker,
        oldest_due_time,
        oldest_attempts,
        // The broker chooses when it rewrites a log or moves it to the tier.
        percent: _,
        requested: _,
        rewrites: _,
        tier: _,
        // The text and the duration of `blocked_by`.
        why: _,
        blocked_for: _,
        // The model knows no sizes.
        uncompacted_bytes: _,
        held_bytes: _,
    } = shown;
    it.count("a queue's fullness", expected.model.is_full(expected.name, expected.partition).into(), (*full).into());
    it.equal("the failure of a rewrite", false, activity == "failed");
    let compacted = expected.messages().filter(|(place, _)| place.offset < *compacted_offset);
    let keys = Vec::from_iter(compacted.filter_map(|(_, message)| message.content.key));
    it.count("the count of compacted keys", BTreeSet::from_iter(&keys).len() as u64, keys.len() as u64);
    if !expected.topic.settings.is_queue {
        return;
    }
    compare_unhandled(expected, &unhandled.unwrap_or_default(), it);

    // The fields below are derived from the other figures. If one of those figures is wrong, these fields would report
    // the same fault again.
    if it.has_mismatch_in_topic() {
        return;
    }
    if activity.is_empty() {
        compare_blocker(expected, blocked_by, blocker, it);
    }
    if expected.model.subscriptions_of(expected.name).next().is_some() {
        // The settled offset may be that of a deleted message, or lie in the gap of a copy.
        let at_settled = expected.messages().find(|(place, _)| Some(place.offset) >= *settled_offset);
        let offset_of = |found: Option<(&Place, &Message)>| found.map_or(u64::MAX, |(place, _)| place.offset);
        it.count("the settled offset", offset_of(expected.oldest_owed()), offset_of(at_settled));
    }
    if !it.has_mismatch_in_topic() {
        compare_oldest_job(expected, oldest_due_time.map(ms_of), *oldest_attempts, it);
    }
}

fn compare_unhandled(expected: Expected<'_>, shown: &pb::UnhandledStatus, it: &mut Comparison<'_>) {
    let pb::UnhandledStatus { messages, first_offset, reported } = shown;
    let jobs =
        expected.messages().filter(|(place, message)| expected.model.is_left_over(expected.name, **place, message));
    let offsets = Vec::from_iter(jobs.map(|(place, _)| place.offset));
    it.count("the count of reported jobs", offsets.len() as u64, *messages);

    if !offsets.is_empty() && offsets.len() as u64 == *messages {
        it.equal("the first reported job", offsets.first(), first_offset.as_ref());
        it.equal("the notice of reported jobs", true, *reported);
    }
}

/// Law 2: the status names the reason for which a queue keeps its oldest job. A queue that fills up may name the
/// subscription that owes its oldest owed job instead.
fn compare_blocker(expected: Expected<'_>, blocked_by: &str, blocker: &str, it: &mut Comparison<'_>) {
    if blocked_by == "subscription" {
        let mut named = expected.model.subscriptions_of(expected.name).filter(|it| it.name.to_string() == blocker);
        let oldest = expected.oldest_owed();
        if !oldest.is_some_and(|(place, message)| named.any(|it| it.owes(*place, &message.content))) {
            it.fail("a queue names a subscription that doesn't owe its oldest job", oldest.map(|it| it.0), blocker);
        }
        if expected.topic.settings.max_messages.is_some() {
            return;
        }
    }

    let Some((place, message)) = expected.messages().next() else { return };
    let reason = match expected.model.keeper(expected.name, *place, message) {
        Some("in a queue without a subscription") => "no_subscription",
        Some("owed") => "subscription",
        Some("unhandled") => "unhandled",
        _ => return,
    };
    it.equal("the reason why a queue keeps its oldest job", reason, blocked_by);
}

/// The status tells whether the oldest owed job is scheduled, or keeps failing.
fn compare_oldest_job(expected: Expected<'_>, due_ms: Option<u64>, attempts: u32, it: &mut Comparison<'_>) {
    let oldest = expected.oldest_owed();
    let deliver_at_ms = oldest.and_then(|(_, message)| message.content.deliver_at_ms);
    it.equal("the due time of the oldest job", deliver_at_ms.filter(|ms| *ms > expected.model.now_ms), due_ms);

    let failed_attempts = oldest.and_then(|(place, message)| {
        let owing = expected.model.subscriptions_of(expected.name).filter(|it| it.owes(*place, &message.content));
        owing.flat_map(|subscription| subscription.failed_attempts_at(*place)).max()
    });
    it.count("the count of the oldest job's attempts", failed_attempts.unwrap_or(0).into(), attempts.into());
}
