//! Filtered and failed messages, lost dead letters, and a route's copies.

use std::collections::BTreeMap;

use quorate_model::level::command_level;
use quorate_model::partition::subscription::deliver::{
    DeliverySettings, DispatchLimits, Dispatcher, Exclusion, LeaseId,
};
use quorate_model::partition::subscription::{
    Accounting, ExclusionCounters, Lane, LanePosition, Lost, Position, SubscriptionState,
};
use quorate_model::partition::subscription::{Retry, Settlement, Unmatched, UnmatchedRange};
use quorate_model::partition::trace::{Event, History};
use quorate_model::partition::{Acknowledged, Payload, RouteTransaction, Transaction, TransactionRejected};
use quorate_model::{
    Offset, PartitionCommand, PartitionId, PartitionMachine, Record, RecordBatch, Reply, RetryPolicy, SubscriptionId,
    TopicId,
};

use crate::checkpoint_formats::up_to_redrives;

const SOURCE: PartitionId = PartitionId::new(TopicId::new(1), 0);
pub(crate) const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

/// A settlement of an earlier release: the filter didn't match offset 0, and failed for offset 1 with the error "no".
const SKIPS_A_FAILURE: &[u8] = &[32, 0, 7, 1, 1, 0, 0, 1, 0, 0, 0, 2, 0, 0, 0, 0, 5, 0, 1, 1, 1, 2, 110, 111, 1, 1, 2];

/// A partition with ten messages and one subscription, and its log.
pub(crate) struct Partition {
    pub(crate) machine: PartitionMachine,
    log: Vec<PartitionCommand>,
}

impl Partition {
    pub(crate) fn new() -> Self {
        let mut partition = Self { machine: PartitionMachine::new(SOURCE), log: Vec::new() };
        let batch = Payload::of(SOURCE, vec![Record::new(0, "", [], "input"); 10]).unwrap().0;
        partition.apply(&PartitionCommand::Append { time_ms: 0, batch });
        let subscription = SUBSCRIPTION;
        let start = Offset::ZERO;
        partition.apply(&PartitionCommand::BeginSubscription { subscription, start, counts_removed: true });
        partition
    }

    pub(crate) fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let command = PartitionCommand::decode(&command.encode()).unwrap();
        self.log.push(command.clone());
        self.machine.apply(self.log.len() as u64, command).reply
    }

    pub(crate) fn state(&self) -> &SubscriptionState {
        self.machine.subscriptions().get(SUBSCRIPTION).unwrap()
    }

    fn excluded(&self) -> ExclusionCounters {
        self.machine.subscriptions().excluded(SUBSCRIPTION)
    }

    /// A new leader reads the log from its start, and its filter excludes all messages that it reads.
    fn exclude(&mut self, exclusions: &[Exclusion]) -> PartitionCommand {
        let retry = RetryPolicy::Immediate;
        let rules = DeliverySettings { ack_deadline_ms: 1, retry, max_attempts: Some(1), ordered: false };
        let mut dispatcher = Dispatcher::new(SUBSCRIPTION, rules, DispatchLimits::among(1), self.state(), LeaseId(1));
        let place = |offset| LanePosition::at(Offset::new(offset));
        let excluded = (0..).map(place).zip(exclusions.iter().cloned()).collect();
        dispatcher.offer_filtered(Lane::LOG, place(0)..place(exclusions.len() as u64), &[], excluded, 5);
        let settlement = dispatcher.settlement(true).unwrap();
        let accounting = Accounting::Settle(settlement, dispatcher.notes(5), dispatcher.exclusions());
        let command = PartitionCommand::Account(accounting);
        self.apply(&command);
        command
    }

    fn trace(&self, offset: u64) -> Vec<Event> {
        let position = Position::at(Offset::new(offset));
        let redrives = self.machine.subscriptions().redrives().of_message(position);
        let mut history = History::new(SUBSCRIPTION, position, self.state(), &redrives);
        self.log.iter().for_each(|command| history.follow(command));
        history.events.into_iter().map(|(_, event)| event).collect()
    }
}

fn unmatched(offsets: std::ops::Range<u64>, generation: u32) -> PartitionCommand {
    let offsets = Offset::new(offsets.start)..Offset::new(offsets.end);
    let range = UnmatchedRange { offsets, subscriptions: vec![(SUBSCRIPTION, generation)] };
    PartitionCommand::SkipUnmatched(Unmatched { time_ms: 5, ranges: vec![range] })
}

#[test]
fn skip_unmatched_counts_each_message_once_and_leaves_a_message_with_a_retry_unsettled() {
    let mut partition = Partition::new();
    partition.exclude(&[Exclusion::Filtered]);
    let position = Position::at(Offset::new(3));
    let error = String::new();
    let retry = Retry { attempts: 1, due_ms: 0, first_delivered_ms: 0, bytes: 0, expires_ms: 0, key: None, error };
    let settled = Default::default();
    let dead = Vec::new();
    let retries = vec![(position, retry)];
    let subscription = SUBSCRIPTION;
    partition.apply(&PartitionCommand::Settle(Settlement {
        subscription,
        generation: 1,
        settled,
        retries,
        dead,
        acknowledged: 0,
        expired: 0,
    }));
    for (command, filtered) in
        [(unmatched(0..5, 0), 1), (unmatched(0..5, 1), 4), (unmatched(0..5, 1), 4), (unmatched(9..99, 1), 5)]
    {
        partition.apply(&command);
        assert_eq!(partition.excluded().filtered, filtered);
    }
    let settled = (0..11).filter(|offset| partition.state().is_settled(Position::at(Offset::new(*offset))));
    assert_eq!(Vec::from_iter(settled), [0, 1, 2, 4, 9]);
    assert_eq!([partition.trace(4), partition.trace(5)], [vec![Event::Skipped], vec![]]);
    assert!(!partition.trace(3).contains(&Event::Skipped));
    assert_eq!(unmatched(2..3, 1).encode()[..], [58, 5, 1, 2, 3, 1, 7, 1], "the format never changes");
}

fn destination(topic: u64) -> PartitionId {
    PartitionId::new(TopicId::new(topic), 0)
}

/// A transaction that acknowledges one message and publishes nothing.
pub(crate) fn route(offset: u64) -> RouteTransaction {
    let positions = vec![Position::at(Offset::new(offset))];
    let acknowledged = Some(Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions });
    let transaction = Transaction { id: offset.into(), time_ms: 5, acknowledged, batches: Vec::new() };
    RouteTransaction { transaction, copies: Vec::new(), failures: BTreeMap::new(), dead_letters: false }
}

fn trim(from: u64, generation: u32) -> PartitionCommand {
    let lost = vec![Lost { subscription: SUBSCRIPTION, generation, messages: 4 }];
    PartitionCommand::Account(Accounting::Trim { removed: Offset::new(from)..Offset::new(10), lost })
}

pub(crate) fn failed_route(offset: u64, dead_letters: bool) -> PartitionCommand {
    let failures = BTreeMap::from([(Position::at(Offset::new(offset)), "no".to_owned())]);
    PartitionCommand::TransactRoute(RouteTransaction { failures, dead_letters, ..route(offset) })
}

#[test]
fn excluded_messages_are_counted_once_and_traced() {
    let mut partition = Partition::new();
    partition.apply(&PartitionCommand::decode(&SKIPS_A_FAILURE.into()).unwrap());
    partition.exclude(&[Exclusion::Filtered, Exclusion::Filtered, Exclusion::DeadLetter("é".repeat(600))]);
    assert_eq!(partition.excluded(), ExclusionCounters { filtered: 1, failed: 1 });
    assert_eq!(partition.state().tally().dead_lettered, 1);
    let events = [Event::Skipped, Event::Failed("no".into()), Event::DeadLettered("é".repeat(256))];
    assert_eq!([0, 1, 2].map(|offset| partition.trace(offset)), events.map(|event| vec![event]));
}

#[test]
fn counts_of_filtered_and_failed_messages_are_in_checkpoints_until_the_subscription_is_deleted() {
    let mut partition = Partition::new();
    partition.apply(&PartitionCommand::decode(&SKIPS_A_FAILURE.into()).unwrap());
    partition.exclude(&[const { Exclusion::Filtered }; 3]);
    let checkpoint = partition.machine.checkpoint();
    assert_eq!(PartitionMachine::restore(SOURCE, &checkpoint).as_ref(), Ok(&partition.machine));
    // One subscription, its id, its filtered and failed messages, and no redrives.
    assert!(up_to_redrives(&checkpoint).ends_with(&[1, 7, 2, 1, 0, 0]), "{checkpoint:?}");
    partition.apply(&PartitionCommand::EndSubscription { subscription: SUBSCRIPTION });
    assert!(up_to_redrives(&partition.machine.checkpoint()).ends_with(&[0, 0, 0]));
}

#[test]
fn a_dead_letter_that_retention_removed_is_counted_as_lost_once() {
    let mut partition = Partition::new();
    partition.exclude(&[Exclusion::DeadLetter(String::new()), Exclusion::DeadLetter(String::new())]);
    for _ in 0..2 {
        partition
            .apply(&PartitionCommand::Account(Accounting::DeadLetterLost { subscription: SUBSCRIPTION, number: 0 }));
    }
    assert_eq!((partition.state().tally().lost, partition.state().outbox().len()), (1, 1));
}

#[test]
fn a_trim_takes_the_leaders_count_of_lost_messages_unless_it_is_outdated() {
    for (from, generation, expected) in [(0, 1, 4), (0, 2, 10), (1, 1, 10)] {
        let mut partition = Partition::new();
        partition.apply(&PartitionCommand::CloseSegment);
        for _ in 0..2 {
            assert_eq!(partition.apply(&trim(from, generation)), Reply::LogStart(Offset::new(10)));
        }
        assert_eq!(partition.state().tally().lost, expected);
    }
}

#[test]
fn a_failed_message_of_a_route_does_not_count_as_acknowledged() {
    let mut partition = Partition::new();
    for command in [failed_route(0, false), failed_route(0, false), failed_route(1, true), failed_route(1, true)] {
        assert!(matches!(partition.apply(&command), Reply::Transacted(Ok(_))));
    }
    let tally = partition.state().tally();
    assert_eq!((tally.acknowledged, tally.dead_lettered, partition.excluded().failed), (0, 1, 1));
    assert_eq!(partition.trace(0), [Event::Failed("no".into())]);
    assert_eq!(partition.trace(1), [Event::DeadLettered("no".into())]);
}

#[test]
fn a_routes_copies_of_a_batch_are_logged_once_and_rejected_while_the_outbox_is_full() {
    // Hashes can't be compressed.
    let data: Vec<u8> =
        (0..1_u32 << 17).flat_map(|n| xxhash_rust::xxh3::xxh3_64(&n.to_le_bytes()).to_le_bytes()).collect();
    let batch = Payload::of(destination(2), [Record::new(0, "", [], data)]).unwrap();
    let copied = |offset| {
        let mut route = RouteTransaction { copies: (3..18).map(destination).collect(), ..route(offset) };
        route.transaction.batches.push((destination(2), batch.clone()));
        PartitionCommand::TransactRoute(route)
    };
    assert!(copied(0).encode().len() < 2 << 20 && PartitionCommand::is_append(&copied(0).encode()));
    let mut partition = Partition::new();
    assert!(matches!(partition.apply(&copied(0)), Reply::Transacted(Ok(_))));
    let valid = |(_, entry): (u64, &quorate_model::partition::OutboxEntry)| {
        RecordBatch::decode(entry.batch.0.clone(), entry.to).map(|_| entry.to).unwrap()
    };
    assert!(partition.machine.outgoing().staged().map(valid).eq((2..18).map(destination)));

    partition.apply(&PartitionCommand::OutboxEntriesSent { numbers: (0..10).collect() });
    assert!(matches!(partition.apply(&copied(1)), Reply::Transacted(Err(TransactionRejected::Full { .. }))));
    assert_eq!(partition.state().tally().acknowledged, 1);
    partition.apply(&PartitionCommand::OutboxEntriesSent { numbers: vec![10, 11] });
    assert!(matches!(partition.apply(&copied(1)), Reply::Transacted(Ok(_))));
}

#[test]
fn commands_that_count_filtered_failed_and_lost_messages_keep_their_encoding_and_need_level_3() {
    let settled = PartitionCommand::decode(&SKIPS_A_FAILURE.into()).unwrap();
    let lost = PartitionCommand::Account(Accounting::DeadLetterLost { subscription: SUBSCRIPTION, number: 4 });
    let encoded = [settled, lost, trim(0, 1), failed_route(3, true)].map(|command| command.encode().to_vec());
    assert!(encoded.iter().all(|command| command_level(command) == 3));
    let expected: [&[u8]; 4] = [
        SKIPS_A_FAILURE,
        &[32, 1, 7, 4],
        &[32, 2, 0, 10, 1, 7, 1, 4],
        &[33, 3, 5, 1, 7, 1, 1, 0, 0, 0, 3, 0, 0, 1, 0, 0, 0, 3, 2, 110, 111, 1],
    ];
    assert_eq!(encoded, expected);
}
