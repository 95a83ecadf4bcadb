//! The golden bytes of a whole partition checkpoint, with something in every section.

use std::collections::BTreeMap;

use quorate_model::partition::commit::{CheckBack, HalfMessage, Lookup, Plan, Request};
use quorate_model::partition::import::ImportStep;
use quorate_model::partition::subscription::deliver::MessageMeta;
use quorate_model::partition::subscription::{KeyHash, Position, Redrive, RedriveMessage};
use quorate_model::partition::{Acknowledged, Payload, RouteTransaction, Transaction};
use quorate_model::{Offset, PartitionCommand, PartitionId, PartitionMachine, Record, SubscriptionId, TopicId};

const KEYED: PartitionId = PartitionId::new(TopicId::new(1).keyed(), 0);
const OTHER: PartitionId = PartitionId::new(TopicId::new(2), 3);
const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

fn messages(partition: PartitionId, count: usize) -> Payload {
    Payload::of(partition, vec![Record::new(0, "k", [], "data"); count]).unwrap()
}

fn at(offset: u64) -> Position {
    Position::at(Offset::new(offset))
}

/// A route's transaction with one output, whose input has failed.
fn failed_route(offset: u64, dead_letters: bool) -> PartitionCommand {
    let acknowledged = Some(Acknowledged { subscription: SUBSCRIPTION, generation: 1, positions: vec![at(offset)] });
    let batches = vec![(OTHER, messages(OTHER, 1))];
    let transaction = Transaction { id: offset.into(), time_ms: 5, acknowledged, batches };
    let failures = BTreeMap::from([(at(offset), "no".to_owned())]);
    PartitionCommand::TransactRoute(RouteTransaction { transaction, copies: Vec::new(), failures, dead_letters })
}

/// A group commit with a deduplicated message and a half message.
fn group_commit(machine: &PartitionMachine) -> PartitionCommand {
    let held = HalfMessage {
        name: "n".to_owned(),
        topics: vec!["a".parse().unwrap()],
        time_ms: 6,
        expire_after_ms: 60,
        check: Some(CheckBack { topic: TopicId::new(4), after_ms: 30 }),
        batches: vec![(OTHER, messages(OTHER, 1))],
    };
    let requests = [&Request::publish(vec![Some(8)], messages(KEYED, 1)).unwrap(), &Request::Hold { id: 9, held }];
    let known = Lookup { end: machine.next_offset(), ..Lookup::default() };
    PartitionCommand::GroupCommit(Plan::new(machine, known, &requests, 6).finish(9).unwrap().0.unwrap())
}

#[test]
fn the_bytes_of_a_partition_checkpoint_of_format_9_never_change() {
    let redriven = RedriveMessage::new(5, at(3), MessageMeta::default(), Some(KeyHash(7)));
    let commands = [
        PartitionCommand::ImportStep(ImportStep::StartAt(Offset::new(2))),
        PartitionCommand::ImportStep(ImportStep::Finish { series: 1, time_ms: 2 }),
        PartitionCommand::Append { time_ms: 3, batch: messages(KEYED, 4).0 },
        PartitionCommand::CloseSegment,
        PartitionCommand::BeginSubscription { subscription: SUBSCRIPTION, start: Offset::new(2), counts_removed: true },
        failed_route(2, false),
        failed_route(3, true),
        PartitionCommand::Redrive(Redrive { subscription: SUBSCRIPTION, retries_max: 2, messages: vec![redriven] }),
    ];
    let mut machine = PartitionMachine::new(KEYED);
    (1..).zip(commands).for_each(|(index, command)| _ = machine.apply(index, command));
    machine.apply(9, group_commit(&machine));
    assert!(machine.is_imported());
    assert_eq!((machine.next_offset().get(), machine.outgoing().staged().count()), (7, 2));
    let subscriptions = machine.subscriptions();
    assert_eq!((subscriptions.excluded(SUBSCRIPTION).failed, subscriptions.redrives().count()), (1, 1));

    let checkpoint = machine.checkpoint();
    assert_eq!(checkpoint[0], 9);
    insta::assert_snapshot!(format!("{checkpoint:x}"));
    assert_eq!(PartitionMachine::restore(KEYED, &checkpoint), Ok(machine));
}
