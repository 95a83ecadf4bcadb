//! Idle producers of clients expire; those of the broker don't.

use quorate_model::level::command_level;
use quorate_model::limits::{PRODUCER_IDLE_MS, PRODUCERS_WITHOUT_EXPIRY};
use quorate_model::{
    AppendRejected, Codec, PartitionCommand, PartitionId, PartitionMachine, ProducerId, ProducerStamp, Record,
    RecordBatchBuilder, Reply, TopicId,
};

use crate::checkpoint_formats::up_to_parts;

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const FEW: u64 = PRODUCERS_WITHOUT_EXPIRY as u64;

fn apply(machine: &mut PartitionMachine, command: &PartitionCommand) -> Reply {
    let index = machine.last_index().map_or(0, |last| last + 1);
    let reply = machine.apply(index, PartitionCommand::decode(&command.encode()).unwrap()).reply;
    assert_eq!(PartitionMachine::restore(PARTITION, &machine.checkpoint()).as_ref(), Ok(&*machine));
    reply
}

/// Appends a batch as a client's producer if `is_client` is set, and otherwise as one of the broker's. Returns whether
/// the batch is a duplicate.
fn append(
    machine: &mut PartitionMachine,
    id: u64,
    base_sequence: u64,
    is_client: bool,
) -> Result<bool, AppendRejected> {
    let stamp = ProducerStamp { id: ProducerId::new(id), epoch: 0, base_sequence };
    let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, Some(stamp));
    batch.push(Record::new(0, "", [], "data")).unwrap();
    let batch = batch.build().unwrap().bytes().clone();
    let command = match is_client {
        true => PartitionCommand::AppendScoped { time_ms: 1, scope: 0, batch },
        false => PartitionCommand::Append { time_ms: 1, batch },
    };
    let Reply::Partition(outcome) = apply(machine, &command) else { panic!("another reply") };
    outcome.map(|appended| appended.duplicate)
}

/// Applies the expiry if it is due.
fn expire(machine: &mut PartitionMachine, now_ms: u64) -> bool {
    machine.producer_expiry_due(now_ms).map(|command| apply(machine, &command)).is_some()
}

#[test]
fn only_producers_of_clients_that_were_idle_for_a_period_expire() {
    let machine = &mut PartitionMachine::new(PARTITION);
    let of_broker = [1, 1 << 62, 1 << 63];
    of_broker.into_iter().for_each(|id| assert_eq!(append(machine, id, 0, false), Ok(false)));
    (10..10 + FEW).for_each(|id| assert_eq!(append(machine, id, 0, true), Ok(false)));
    assert!(!expire(machine, 0), "a few producers stay for ever");
    append(machine, 5, 0, true).unwrap();
    assert!(expire(machine, 0) && !expire(machine, PRODUCER_IDLE_MS - 1));
    append(machine, 10, 1, true).unwrap();
    assert!(expire(machine, PRODUCER_IDLE_MS));
    assert_eq!(machine.producer_count(), 4);
    assert_eq!([append(machine, 10, 0, true), append(machine, 10, 2, true)], [Ok(true), Ok(false)]);
    of_broker.into_iter().for_each(|id| assert_eq!(append(machine, id, 0, false), Ok(true)));
    assert!(matches!(append(machine, 11, 1, true), Err(AppendRejected::UnknownProducer { .. })));
}

#[test]
fn a_repeated_command_or_a_clock_that_was_ahead_forgets_no_producer() {
    let machine = &mut PartitionMachine::new(PARTITION);
    append(machine, 7, 0, true).unwrap();
    for (time_ms, count) in [(900, 1), (900, 1), (100, 1), (109, 1), (110, 0)] {
        apply(machine, &PartitionCommand::ExpireProducers { time_ms, idle_ms: 10 });
        assert_eq!(machine.producer_count(), count, "at {time_ms}");
    }
}

#[test]
fn the_formats_of_the_expiry_of_idle_producers_never_change() {
    let machine = &mut PartitionMachine::new(PARTITION);
    let command = PartitionCommand::ExpireProducers { time_ms: 5, idle_ms: 6 };
    assert_eq!((&command.encode()[..], command_level(&command.encode())), (&[59, 5, 6][..], 4));
    [7, 8].into_iter().for_each(|id| assert_eq!(append(machine, id, 0, true), Ok(false)));
    apply(machine, &command);
    let checkpoint = machine.checkpoint();
    assert!(up_to_parts(&checkpoint).ends_with(&[1, 4, 6, 1, 1, 5]), "{checkpoint:?}");
}
