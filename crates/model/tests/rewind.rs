//! A rewind delivers newer messages again, and keeps the older ones that are owed.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_model::level::command_level;
use quorate_model::partition::Payload;
use quorate_model::partition::subscription::{
    End, Fate, Lane, LanePosition, OwedOffsets, Position, REWIND_LEVEL, Retry, Rewind, Settled, Settlement, SkipReason,
};
use quorate_model::{Offset, PartitionCommand, PartitionId, PartitionMachine, Record, Reply, SubscriptionId, TopicId};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

fn apply(machine: &mut PartitionMachine, command: &PartitionCommand) -> Reply {
    let index = machine.last_index().map_or(0, |last| last + 1);
    machine.apply(index, PartitionCommand::decode(&command.encode()).unwrap()).reply
}

fn at(offset: u64) -> Position {
    Position::at(Offset::new(offset))
}

/// A partition with eight messages. Its subscription has settled all but 1 and 4, and 4 has failed three times.
fn partition() -> PartitionMachine {
    let mut machine = PartitionMachine::new(PARTITION);
    let batch = Payload::of(PARTITION, vec![Record::new(0, "", [], "data"); 8]).unwrap().0;
    apply(&mut machine, &PartitionCommand::Append { time_ms: 0, batch });
    let subscription = SUBSCRIPTION;
    apply(
        &mut machine,
        &PartitionCommand::BeginSubscription { subscription, start: Offset::ZERO, counts_removed: true },
    );

    let mut settled = Settled::default();
    for Range { start, end } in [0..1, 2..4, 5..8] {
        settled.insert(LanePosition::at(Offset::new(start))..LanePosition::at(Offset::new(end)));
    }
    let error = String::new();
    let retry = Retry { attempts: 3, due_ms: 99, first_delivered_ms: 1, bytes: 4, expires_ms: 0, key: None, error };
    let settlement = Settlement {
        subscription,
        generation: 1,
        settled: BTreeMap::from([(Lane::LOG, settled)]),
        retries: vec![(at(4), retry)],
        dead: Vec::new(),
        acknowledged: 6,
        expired: 0,
    };
    apply(&mut machine, &PartitionCommand::Settle(settlement));
    machine
}

/// A rewind to offset 6. Its list lacks offset 4, as if that message had been redriven after the leader looked.
fn rewind() -> PartitionCommand {
    let owed = OwedOffsets { generation: 1, offsets: [Offset::new(1)..Offset::new(2)].into_iter().collect() };
    PartitionCommand::Rewind(Rewind { subscription: SUBSCRIPTION, request: 0x0506, to: Offset::new(6), owed })
}

fn unsettled(machine: &PartitionMachine) -> Vec<u64> {
    let state = machine.subscriptions().get(SUBSCRIPTION).unwrap();
    (0..8).filter(|offset| !state.is_settled(at(*offset))).collect()
}

#[test]
fn a_rewind_keeps_older_owed_messages_with_their_attempts() {
    let mut machine = partition();
    for _ in 0..2 {
        assert_eq!(apply(&mut machine, &rewind()), Reply::Seeked(Offset::new(6)));
        let state = machine.subscriptions().get(SUBSCRIPTION).unwrap();
        assert_eq!((state.generation(), state.retries()[&at(4)].attempts), (2, 3));
        assert_eq!(unsettled(&machine), [1, 4, 6, 7]);
    }
    assert_eq!(machine.fate(SUBSCRIPTION, Offset::ZERO, at(2), true), Fate::Ended(End::Skipped(SkipReason::Start)));
}

#[test]
fn a_rewind_skips_nothing_that_a_concurrent_seek_has_reopened() {
    let mut machine = partition();
    apply(&mut machine, &PartitionCommand::Seek { subscription: SUBSCRIPTION, request: 1, to: Offset::new(2) });
    apply(&mut machine, &rewind());
    assert_eq!(unsettled(&machine), [2, 3, 4, 5, 6, 7]);
}

#[test]
fn the_format_of_a_rewind_has_level_7_and_never_changes() {
    let encoded = rewind().encode();
    assert_eq!((command_level(&encoded), REWIND_LEVEL), (7, 7));
    let golden = "4e07fb060506011e0100000000000000000000003a3000000100000000000000100000000100";
    assert_eq!(format!("{encoded:x}"), golden);
}
