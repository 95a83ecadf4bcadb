//! Compares a subscription's settings, its totals and its backlog in each partition with the model.
//!
//! The pattern here names every field of the status, so a new field doesn't compile until it is compared, or is left
//! out with a reason.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1 as pb;

use super::Comparison;
use crate::reference::driver::expected_subscription;
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{Content, Entry, Model, Place, State, Subscription};
use crate::reference::operations::Consumer;
use crate::reference::run::Run;

/// The upper limits of the buckets in the histogram of failed attempts.
const ATTEMPT_BUCKETS: [u32; 8] = [1, 2, 5, 10, 20, 50, 100, u32::MAX];

/// A subscription's unsettled messages in one partition, without those that its filter excludes.
type Backlog<'a> = [(Place, &'a Entry, &'a Content)];

pub(super) fn compare_subscription(
    run: &Run,
    subscription: &Subscription,
    shown: &pb::Subscription,
    mismatches: &mut Vec<Mismatch>,
) {
    let model = &run.model;
    let mut it =
        Comparison { run, topic: Some(subscription.topic), subject: subscription.name.to_string(), mismatches };
    compare_settings(model, subscription, shown, &mut it);
    compare_sums(model, subscription, &shown.partition_status, &mut it);

    // The remaining figures describe the backlog, so a wrong backlog would only be reported again.
    if !it.has_mismatch_in_topic() {
        for status in &shown.partition_status {
            compare_partition(model, subscription, status, &mut it.of_partition(status.partition));
        }
    }
}

fn compare_settings(model: &Model, subscription: &Subscription, shown: &pb::Subscription, it: &mut Comparison<'_>) {
    let expected = expected_subscription(subscription);
    it.equal("a subscription's topic", &expected.topic, &shown.topic);
    it.equal("a subscription's filter", &expected.filter, &shown.filter);
    it.equal("a subscription's route", &expected.route, &shown.route);
    it.equal("a subscription's dead-letter policy", &expected.dead_letter_policy, &shown.dead_letter_policy);
    it.equal("a subscription's retry policy", &expected.retry_policy, &shown.retry_policy);
    it.equal("a subscription's labels", &expected.labels, &shown.labels);
    it.equal("a subscription's pause", expected.paused, shown.paused);
    it.equal("a subscription's stop", !model.may_send_letters(subscription), !shown.stopped.is_empty());
    let share_group = (subscription.consumer == Consumer::ShareGroup).then(|| subscription.name.to_string());
    it.equal("a subscription's share group", &share_group.unwrap_or_default(), &shown.share_group);
    if model.is_closed {
        it.equal("a subscription's lack of an owner", subscription.lacks_owner(), shown.lacks_owner);
    }
}

/// Compares the figures that the model counts over all partitions.
fn compare_sums(
    model: &Model,
    subscription: &Subscription,
    statuses: &[pb::SubscriptionPartitionStatus],
    it: &mut Comparison<'_>,
) {
    let sum = |figure: fn(&pb::SubscriptionPartitionStatus) -> u64| statuses.iter().map(figure).sum();
    let unsent_letters = subscription.unsent_letters.len() as u64;
    it.count("the backlog", model.backlog(subscription).len() as u64, sum(|it| it.backlog_messages));
    it.count("the count in flight", subscription.held(None).len() as u64, sum(|it| it.in_flight_messages));
    // A leader knows of a failed filter only once it has read the message.
    let blocked = BTreeSet::from_iter(model.failures(subscription).map(|(place, ..)| place.partition));
    let shown_blocked = sum(|it| (!it.filter_failed_message_id.is_empty()).into());
    it.within("the count of blocked partitions", 0, blocked.len() as u64, shown_blocked);

    // A lost letter behind an unsent one counts either as unsent or as lost.
    let lost_letters = subscription.lost_letters.len() as u64;
    let waiting: u64 = sum(|it| it.dead_letters_waiting);
    let not_yet_lost = waiting.saturating_sub(unsent_letters).min(lost_letters);
    it.within("the count of unsent letters", unsent_letters, unsent_letters + lost_letters, waiting);

    let totals = subscription.totals;
    it.count("the acknowledged total", totals.acknowledged, sum(|it| it.acknowledged_total));
    it.count("the redelivered total", totals.redelivered, sum(|it| it.redelivered_total));
    it.count("the dead-lettered total", totals.dead_lettered, sum(|it| it.dead_lettered_total));
    it.count("the cancelled total", totals.cancelled, sum(|it| it.cancelled_total));
    it.count("the expired total", totals.expired, sum(|it| it.expired_total));
    let lost: u64 = sum(|it| it.lost_total);
    it.within("the lost total", totals.lost, subscription.most_lost(), lost + not_yet_lost);
}

fn compare_partition(
    model: &Model,
    subscription: &Subscription,
    shown: &pb::SubscriptionPartitionStatus,
    it: &mut Comparison<'_>,
) {
    let pb::SubscriptionPartitionStatus {
        partition,
        unavailable,
        depths_partial,
        end_offset,
        position_offset,
        lowest_owed_offset,
        oldest_unacknowledged_age,
        delayed_messages,
        attempts,
        depths,
        breaker_state,
        breaker_open_time,
        reached_limit,
        // `compare_sums` compares these.
        filter_failed_message_id: _,
        backlog_messages: _,
        in_flight_messages: _,
        dead_letters_waiting: _,
        acknowledged_total: _,
        redelivered_total: _,
        dead_lettered_total: _,
        cancelled_total: _,
        expired_total: _,
        lost_total: _,
        // The number of filtered messages depends on how far the leader has read ahead.
        filtered_total: _,
        // The consumers are connections, which the driver opens and closes as it needs them.
        subscribers: _,
        consumers: _,
        consumer_count: _,
        has_native_consumers: _,
        // These depend on the time, and on how far the leader has read ahead.
        longest_in_flight: _,
        waiting_for_key_messages: _,
        // Only the present leader remembers the last error.
        last_error: _,
        // Recent losses and forecasts are estimates from recent rates.
        recently_lost_messages: _,
        caught_up_in: _,
        loses_messages_in: _,
        // A sequence has so few messages that the figures must be right even if they aren't called exact.
        accuracy: _,
    } = shown;
    let Some(log) = model.topics[&subscription.topic].partitions.get(*partition as usize) else {
        return it.fail("a subscription has an unknown partition", (), partition);
    };
    it.equal("the completeness of a subscription's status", (false, false), (*unavailable, *depths_partial));
    // No step sets a circuit breaker, or reaches a limit of deliveries.
    it.equal("the breaker and the limit", (0, None, &None), (*breaker_state, *breaker_open_time, reached_limit));
    it.count("a subscription's end offset", log.end_offset, *end_offset);

    let entries = model.entries_of(subscription).filter(|(place, ..)| place.partition == *partition);
    let backlog = Vec::from_iter(entries.filter(|(_, entry, content)| subscription.is_in_backlog(entry, content)));
    compare_position(&backlog, log.end_offset, position_offset.unwrap_or(0), it);
    compare_lowest_owed(&backlog, log.end_offset, lowest_owed_offset.unwrap_or(0), it);
    compare_depths(&backlog, model.now_ms, depths, it);
    compare_retries(&backlog, model.now_ms, *delayed_messages, attempts, it);
    compare_oldest_age(&backlog, model.now_ms, oldest_unacknowledged_age.is_some(), it);
}

/// The position is the offset of the oldest unsettled message. One with a priority or a delay needn't hold it back.
fn compare_position(backlog: &Backlog<'_>, end_offset: u64, position: u64, it: &mut Comparison<'_>) {
    let oldest = backlog.first().map_or(end_offset, |(place, ..)| place.offset);
    let mut ordinary = backlog.iter().filter(|(.., content)| content.priority == 0 && content.deliver_at_ms.is_none());
    let oldest_ordinary = ordinary.next().map_or(end_offset, |(place, ..)| place.offset);
    it.within("a subscription's position", oldest, oldest_ordinary, position);
}

fn compare_lowest_owed(backlog: &Backlog<'_>, end_offset: u64, shown: u64, it: &mut Comparison<'_>) {
    let lowest = backlog.first().map_or(end_offset, |(place, ..)| place.offset);
    it.count("the lowest owed offset", lowest, shown);
}

/// The status shows the age of the oldest message exactly if some message of the backlog is due.
fn compare_oldest_age(backlog: &Backlog<'_>, now_ms: u64, is_shown: bool, it: &mut Comparison<'_>) {
    let has_due = backlog.iter().any(|(.., content)| content.is_due(now_ms));
    it.equal("the presence of the oldest message's age", has_due, is_shown);
}

fn compare_depths(backlog: &Backlog<'_>, now_ms: u64, shown: &[pb::PriorityDepth], it: &mut Comparison<'_>) {
    let mut depths = BTreeMap::new();
    for (.., content) in backlog {
        let priority = content.priority;
        let depth = depths.entry(priority).or_insert(pb::PriorityDepth { priority, ready: 0, waiting: 0 });
        depth.ready += u64::from(content.is_due(now_ms));
        depth.waiting += u64::from(!content.is_due(now_ms));
    }
    it.equal("the backlog by priority", &Vec::from_iter(depths.into_values().rev())[..], shown);
}

fn compare_retries(
    backlog: &Backlog<'_>,
    now_ms: u64,
    delayed: u64,
    buckets: &[pb::AttemptsBucket],
    it: &mut Comparison<'_>,
) {
    let entries = || backlog.iter().map(|(_, entry, _)| *entry);
    let paused = entries().filter(|entry| entry.state == State::Open && entry.retry_at_ms > now_ms);
    it.count("the count of delayed messages", paused.count() as u64, delayed);

    let mut histogram = BTreeMap::new();
    for entry in entries().filter(|entry| entry.failed_attempts > 0) {
        let limit = ATTEMPT_BUCKETS.into_iter().find(|limit| entry.failed_attempts <= *limit).unwrap_or(u32::MAX);
        *histogram.entry(limit).or_insert(0) += 1;
    }
    let shown = buckets.iter().filter(|bucket| bucket.messages > 0).map(|it| (it.attempts_max, it.messages));
    it.equal("the histogram of attempts", histogram, shown.collect());
}
