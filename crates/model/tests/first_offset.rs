//! Removing the messages before an exact offset.

use quorate_model::level::command_level;
use quorate_model::partition::Payload;
use quorate_model::partition::subscription::{Accounting, Lost};
use quorate_model::{Offset, PartitionCommand, PartitionId, PartitionMachine, Record, Reply, SubscriptionId, TopicId};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

/// A partition with ten messages and one subscription.
fn partition() -> PartitionMachine {
    let mut machine = PartitionMachine::new(PARTITION);
    append_ten(&mut machine);
    let subscription = SUBSCRIPTION;
    let start = Offset::ZERO;
    apply(&mut machine, &PartitionCommand::BeginSubscription { subscription, start, counts_removed: true });
    machine
}

fn apply(machine: &mut PartitionMachine, command: &PartitionCommand) -> Reply {
    let index = machine.last_index().map_or(0, |last| last + 1);
    machine.apply(index, PartitionCommand::decode(&command.encode()).unwrap()).reply
}

fn append_ten(machine: &mut PartitionMachine) {
    let batch = Payload::of(PARTITION, vec![Record::new(0, "", [], "data"); 10]).unwrap().0;
    apply(machine, &PartitionCommand::Append { time_ms: 0, batch });
}

fn remove(from: u64, to: u64, counted: Option<u64>) -> PartitionCommand {
    let lost = counted.map(|messages| Lost { subscription: SUBSCRIPTION, generation: 1, messages });
    let removed = Offset::new(from)..Offset::new(to);
    let lost = lost.into_iter().collect();
    PartitionCommand::Account(Accounting::RemoveBefore { removed, lost })
}

fn lost(machine: &PartitionMachine) -> u64 {
    machine.subscriptions().get(SUBSCRIPTION).unwrap().tally().lost
}

fn free_space(machine: &mut PartitionMachine) {
    while let Some(command) = machine.retained().due_for_removed(machine.first_offset()) {
        apply(machine, &command);
    }
}

#[test]
fn the_first_offset_only_rises_and_stays_within_the_log() {
    let mut machine = partition();
    for (to, first) in [(4, 4), (2, 4), (4, 4), (u64::MAX, 10)] {
        assert_eq!(apply(&mut machine, &remove(0, to, None)), Reply::LogStart(Offset::new(first)));
        assert_eq!((lost(&machine), machine.deleted().count()), (first, first));
    }
    let seek = PartitionCommand::Seek { subscription: SUBSCRIPTION, request: 1, to: Offset::ZERO };
    assert_eq!(apply(&mut machine, &seek), Reply::Seeked(Offset::new(10)));
}

#[test]
fn the_leaders_count_of_lost_messages_is_ignored_if_another_range_is_removed() {
    let mut machine = partition();
    apply(&mut machine, &remove(0, 4, Some(1)));
    assert_eq!(lost(&machine), 1);
    apply(&mut machine, &remove(0, 6, Some(5)));
    assert_eq!(lost(&machine), 3);
}

#[test]
fn segments_of_removed_messages_are_freed_while_producers_keep_appending() {
    let mut machine = partition();
    let batch_bytes = machine.bytes();
    for round in 0..20 {
        let first = 10 * round + 5;
        apply(&mut machine, &remove(0, first, None));
        free_space(&mut machine);
        assert_eq!((machine.first_offset().get(), machine.log_start().get()), (first, 10 * round));
        assert_eq!((machine.bytes(), lost(&machine)), (batch_bytes, first));
        append_ten(&mut machine);
    }
}

#[test]
fn remove_before_and_a_checkpoint_with_its_first_offset_keep_their_encoding() {
    let command = remove(1, 4, Some(2)).encode();
    assert_eq!((&command[..], command_level(&command)), (&[32, 3, 1, 4, 1, 7, 1, 2][..], 3));
    let mut machine = partition();
    apply(&mut machine, &remove(0, 4, None));
    let checkpoint = machine.checkpoint();
    // One part of two bytes: its tag, and the offset.
    assert!(crate::checkpoint_formats::up_to_parts(&checkpoint).ends_with(&[1, 2, 3, 4]), "{checkpoint:?}");
    assert_eq!(PartitionMachine::restore(PARTITION, &checkpoint), Ok(machine));
}
