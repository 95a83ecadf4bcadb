//! Tests the checkpoint size of subscription state: with one unacknowledged message, at the limit of settled intervals,
//! and with all subscriptions of a partition at all their limits.

use std::collections::BTreeMap;

use quorate_model::limits::{
    CHECKPOINT_BYTES_MAX, DELIVERY_ATTEMPTS_MAX, INTERVALS_SHARED, RETURN_ERROR_BYTES_MAX, SUBSCRIPTIONS_PER_TOPIC_MAX,
};
use quorate_model::partition::subscription::deliver::{DispatchLimits, Loans, Use};
use quorate_model::partition::subscription::{
    DeadLetter, KeyHash, Lane, LanePosition, Position, Retry, Settled, Settlement, SubscriptionState,
};
use quorate_model::{Machine, MachineKind, Offset, PartitionCommand, PartitionId, Reply, SubscriptionId, TopicId};

const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);
/// The limit of settled intervals for a partition's only subscription.
const INTERVALS: u64 = INTERVALS_SHARED as u64;
/// Maximum size of the rest of a partition's checkpoint: 10,000 producers with their last batches, 275 bytes each;
/// 10,000 deleted ranges; a 16 MiB outbox plus one entry; 8 MiB of half messages with their topics; the progress of all
/// schedules; and the outcomes of messages, whose cancelled ones are in two sets.
const OTHER_BYTES: usize = (3 + 16 + 5 + 8 + 3 + 4 + 1 + 2 * 2) << 20;
/// A realistic timestamp. The numbers in these tests are large, so that their encodings have full length.
const NOW_MS: u64 = 1_800_000_000_000;
const FAR: u64 = 1 << 40;

/// A partition with one subscription that has settled `intervals`, spread over several commands.
fn settled(lane: Lane, intervals: impl Iterator<Item = (LanePosition, LanePosition)>, at_a_time: usize) -> Machine {
    let mut machine = Machine::new(MachineKind::Partition(PartitionId::new(TopicId::new(1), 0)));
    let begin =
        PartitionCommand::BeginSubscription { subscription: SUBSCRIPTION, start: Offset::ZERO, counts_removed: false };
    machine.apply(0, &begin.encode());
    let mut intervals = intervals.peekable();
    for index in 1.. {
        if intervals.peek().is_none() {
            break;
        }
        let mut settled = Settled::default();
        intervals.by_ref().take(at_a_time).for_each(|(start, end)| settled.insert(start..end));
        let settlement = Settlement {
            subscription: SUBSCRIPTION,
            generation: 1,
            settled: BTreeMap::from([(lane, settled)]),
            retries: vec![],
            dead: vec![],
            acknowledged: 1,
            expired: 0,
        };
        let reply = machine.apply(index, &PartitionCommand::Settle(settlement).encode()).reply;
        assert!(matches!(reply, Reply::Subscription(Ok(_))), "{reply:?}");
    }
    machine
}

fn due(number: u64) -> LanePosition {
    LanePosition { due_ms: NOW_MS + number, offset: Offset::new(FAR + number) }
}

/// Returns the number of settled intervals, and the bytes that they add to the partition's checkpoint.
fn size(machine: &Machine, lane: Lane) -> (usize, usize) {
    let none = settled(Lane::LOG, std::iter::empty(), 1).checkpoint().len();
    let state: &SubscriptionState = machine.as_partition().unwrap().subscriptions().get(SUBSCRIPTION).unwrap();
    (state.lanes()[&lane].len(), machine.checkpoint().len() - none)
}

#[test]
fn ten_million_acks_after_one_unacked_message_take_a_few_bytes() {
    let at = |offset| LanePosition::at(Offset::new(offset));
    // Offset 7 is never acknowledged. Each interval in a settlement covers a thousand consecutive messages.
    let before = [(at(0), at(7))].into_iter();
    let behind = (0..10_000).map(|batch| (at(8 + batch * 1_000), at(8 + (batch + 1) * 1_000)));
    let (intervals, bytes) = size(&settled(Lane::LOG, before.chain(behind), 1), Lane::LOG);
    println!("{intervals} intervals, {bytes} bytes");
    assert_eq!(intervals, 2);
    assert!(bytes < 32, "{bytes}");
}

#[test]
fn acking_alternate_messages_up_to_the_interval_limit_takes_a_few_megabytes() {
    let log = (0..INTERVALS)
        .map(|n| (LanePosition::at(Offset::new(FAR + 2 * n)), LanePosition::at(Offset::new(FAR + 2 * n + 1))));
    let (intervals, bytes) = size(&settled(Lane::LOG, log, 1_000), Lane::LOG);
    println!("{intervals} intervals, {bytes} bytes");
    assert!(intervals as u64 == INTERVALS && bytes <= 20 * intervals + 100, "{intervals}, {bytes}");
    // Positions of delayed messages have the longest encoding.
    let lane = Lane { priority: 9, delayed: true };
    let delayed = (0..INTERVALS).map(|n| (due(2 * n), due(2 * n).next()));
    let (intervals, bytes) = size(&settled(lane, delayed, 1_000), lane);
    println!("{intervals} intervals, {bytes} bytes");
    assert!(intervals as u64 == INTERVALS && bytes <= 36 * intervals + 100, "{intervals}, {bytes}");
}

/// The largest state allowed for one of `among` subscriptions. It exceeds the interval limit by half, for messages that
/// are skipped within one read.
fn largest_settlement(subscription: SubscriptionId, among: usize) -> Settlement {
    let DispatchLimits { unsettled, intervals, errors, dead_letters, .. } = DispatchLimits::among(among);
    let scattered = |count: usize, place: fn(u64) -> LanePosition| {
        let mut settled = Settled::default();
        (0..count as u64).for_each(|n| settled.insert(place(2 * n)..place(2 * n).next()));
        settled
    };
    let delayed = Lane { priority: 9, delayed: true };
    let others = Lane { priority: 8, delayed: true };
    let in_log = |n| LanePosition::at(Offset::new(FAR + n));

    let error = "x".repeat(RETURN_ERROR_BYTES_MAX);
    let retry = |n: usize| Retry {
        attempts: DELIVERY_ATTEMPTS_MAX,
        due_ms: NOW_MS,
        first_delivered_ms: NOW_MS,
        bytes: u32::MAX,
        expires_ms: NOW_MS,
        key: Some(KeyHash(u64::MAX)),
        error: if n < errors { error.clone() } else { String::new() },
    };
    let letter = |offset| DeadLetter {
        offset,
        attempts: DELIVERY_ATTEMPTS_MAX,
        first_delivered_ms: NOW_MS,
        returned_ms: NOW_MS,
        error: error.clone(),
    };

    let position = |n: usize| Position { lane: others, place: due(n as u64) };
    let dead = (unsettled..unsettled + dead_letters).map(position);
    Settlement {
        subscription,
        generation: 1,
        settled: BTreeMap::from([(delayed, scattered(intervals, due)), (Lane::LOG, scattered(intervals / 2, in_log))]),
        retries: (0..unsettled).map(|n| (position(n), retry(n))).collect(),
        dead: dead.map(|position| (position, letter(position.offset()))).collect(),
        acknowledged: 1,
        expired: 0,
    }
}

/// Each subscription is created and filled to its limits in turn. This is the worst case: early subscriptions get the
/// largest shares of the partition's limits, and keep them.
#[test]
fn the_largest_state_of_all_subscriptions_fits_a_partition_checkpoint() {
    let kind = MachineKind::Partition(PartitionId::new(TopicId::new(1), 0));
    let mut machine = Machine::new(kind);
    for among in 1..=SUBSCRIPTIONS_PER_TOPIC_MAX {
        let subscription = SubscriptionId::new(among as u64);
        let index = 2 * among as u64;
        machine.apply(
            index,
            &PartitionCommand::BeginSubscription { subscription, start: Offset::ZERO, counts_removed: false }.encode(),
        );
        machine.apply(index + 1, &PartitionCommand::Settle(largest_settlement(subscription, among)).encode());
    }
    let checkpoint = machine.checkpoint();
    println!("{} bytes", checkpoint.len());
    assert!(checkpoint.len() + OTHER_BYTES <= CHECKPOINT_BYTES_MAX, "{}", checkpoint.len());
    assert_eq!(Machine::restore(kind, &checkpoint).as_ref(), Ok(&machine));
}

#[test]
fn a_subscription_borrows_half_of_the_unused_limit_until_it_is_below_its_equal_part() {
    let mut machine = quorate_model::PartitionMachine::new(PartitionId::new(TopicId::new(1), 0));
    for id in 1..=100 {
        let subscription = SubscriptionId::new(id);
        let start = Offset::ZERO;
        machine.apply(id, PartitionCommand::BeginSubscription { subscription, start, counts_removed: false });
    }
    let mut loans = Loans::default();
    let mut limit = |id, unsettled| {
        loans.limits(machine.subscriptions(), SubscriptionId::new(id), Use { unsettled, intervals: 0 }).unsettled
    };
    let limits = Vec::from_iter((1..=9).map(|id| limit(id, 400)));
    assert_eq!(limits, [10_000, 10_000, 10_000, 5_000, 2_500, 1_250, 625, 400, 400]);
    assert_eq!([limit(1, 399), limit(9, 400)], [400, 5_112]);
}
