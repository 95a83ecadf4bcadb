//! The golden bytes of a whole partition checkpoint, and those of the formats that are no longer written.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_model::partition::commit::{CheckBack, GroupCommit, HalfMessage, Lookup, Plan, Request};
use quorate_model::partition::import::ImportStep;
use quorate_model::partition::subscription::deliver::MessageMeta;
use quorate_model::partition::subscription::{KeyHash, Position, Redrive, RedriveMessage};
use quorate_model::partition::{Acknowledged, Payload, RouteTransaction, Transaction};
use quorate_model::{
    ClusterMap, MetaMachine, Offset, PartitionCommand, PartitionId, PartitionMachine, Record, SubscriptionId, TopicId,
};

const KEYED: PartitionId = PartitionId::new(TopicId::new(1).keyed(), 0);
const OTHER: PartitionId = PartitionId::new(TopicId::new(2), 3);
const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

/// A cluster map or a checkpoint of the metadata, without its empty list of parts.
pub(crate) fn without_parts(encoded: &[u8]) -> &[u8] {
    encoded.strip_suffix(&[0]).unwrap()
}

/// A partition checkpoint, without the empty sections that follow its parts.
pub(crate) fn up_to_parts(checkpoint: &[u8]) -> &[u8] {
    // Three empty maps, and an empty set of offsets, which has 8 bytes.
    checkpoint.strip_suffix(&[0, 0, 0, 8, 0, 0, 0, 0, 0, 0, 0, 0]).unwrap()
}

/// A partition checkpoint, without the empty sections that follow its redrives.
pub(crate) fn up_to_redrives(checkpoint: &[u8]) -> &[u8] {
    without_parts(up_to_parts(checkpoint))
}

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
    let planned = Plan::new(machine, known, &requests, 6).finish(9).unwrap().0.unwrap();
    PartitionCommand::GroupCommit(GroupCommit { messages: vec![(8, 0)], ..planned })
}

#[test]
fn the_bytes_of_a_partition_checkpoint_never_change() {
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
    insta::assert_snapshot!(format!("{checkpoint:x}"));
    assert_eq!(PartitionMachine::restore(KEYED, &checkpoint), Ok(machine));
}

fn from_hex(text: &str) -> Bytes {
    (0..text.len()).step_by(2).map(|at| u8::from_str_radix(&text[at..at + 2], 16).unwrap()).collect()
}

/// Each line of the file names a partition or the metadata. It then has a checkpoint or a cluster map as a release
/// wrote it, and the current bytes of the same state.
#[test]
fn the_formats_of_earlier_releases_are_read_as_the_same_state() {
    let mut partition_formats = BTreeSet::new();
    let mut metadata_formats = BTreeSet::new();
    for line in include_str!("old_formats.txt").lines() {
        let [kind, old, current] = line.split(' ').collect::<Vec<_>>()[..] else { panic!("{line}") };
        let old = from_hex(old);
        let rewritten = match kind {
            "metadata" => match ClusterMap::decode(&old) {
                Ok(map) => map.encode(),
                Err(_) => MetaMachine::restore(&old).unwrap().checkpoint(),
            },
            partition => {
                let (topic, index) = partition.split_once('/').unwrap();
                let partition = PartitionId::new(TopicId::new(topic.parse().unwrap()), index.parse().unwrap());
                PartitionMachine::restore(partition, &old).unwrap().checkpoint()
            }
        };
        assert_eq!(format!("{rewritten:x}"), current, "{line}");

        let formats = if kind.contains('/') { &mut partition_formats } else { &mut metadata_formats };
        formats.insert(old[0]);
    }

    assert_eq!(partition_formats, (4..=12).collect());
    // The tests of the catalog and of the delivery controls read the formats 6, 8 and 9.
    assert_eq!(metadata_formats, [4, 5, 7, 10, 11].into());
}
