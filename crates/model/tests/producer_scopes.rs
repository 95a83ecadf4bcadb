//! A client's producer ids are tracked per caller, and apart from the broker's.

use quorate_model::partition::subscription::DeadLetterOutbox;
use quorate_model::{
    AppendRejected, Codec, Machine, MachineKind, PartitionCommand, PartitionId, ProducerStamp, Record,
    RecordBatchBuilder, Reply, SubscriptionId, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// An append that uses a dead-letter producer id. Without a scope, it is the broker's own or predates feature level 3.
fn command(scope: Option<u64>, epoch: u32, base_sequence: u64) -> PartitionCommand {
    let id = DeadLetterOutbox::producer(SubscriptionId::new(1), PARTITION);
    let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, Some(ProducerStamp { id, epoch, base_sequence }));
    batch.push(Record::new(0, "", [], "data")).unwrap();
    let batch = batch.build().unwrap().bytes().clone();
    match scope {
        Some(scope) => PartitionCommand::AppendScoped { time_ms: 1, scope, batch },
        None => PartitionCommand::Append { time_ms: 1, batch },
    }
}

/// Applies the appends to a new partition, and returns for each whether it was a duplicate.
fn apply(appends: &[(Option<u64>, u32, u64)]) -> Vec<Result<bool, AppendRejected>> {
    let mut machine = Machine::new(MachineKind::Partition(PARTITION));
    let apply = |(index, &(scope, epoch, sequence))| match machine
        .apply(index, &command(scope, epoch, sequence).encode())
        .reply
    {
        Reply::Partition(result) => result.map(|appended| appended.duplicate),
        other => panic!("{other:?}"),
    };
    (0..).zip(appends).map(apply).collect()
}

#[test]
fn a_client_cannot_fence_the_producers_of_the_broker_or_another_caller() {
    let results = apply(&[(Some(1), u32::MAX, 0), (None, 0, 0), (Some(2), 5, 0), (None, 0, 0), (None, 1, 0)]);
    assert_eq!(results, [Ok(false), Ok(false), Ok(false), Ok(true), Ok(false)]);
    let results = apply(&[(Some(1), 1, 0), (Some(1), 0, 0)]);
    assert!(matches!(results[1], Err(AppendRejected::Fenced { .. })), "a caller still fences its own earlier epoch");
}

#[test]
fn a_producer_stays_idempotent_when_the_cluster_reaches_level_3() {
    let results = apply(&[(None, 0, 0), (Some(1), 0, 0), (Some(1), 0, 1), (Some(1), 0, 0), (Some(1), 0, 1)]);
    assert_eq!(results, [Ok(false), Ok(true), Ok(false), Ok(true), Ok(true)]);
}

#[test]
fn the_scoped_append_encoding_is_stable() {
    let encoded = command(Some(0x0203), 0, 0).encode();
    assert_eq!(encoded[..17], [28, 1, 0, 0, 0, 0, 0, 0, 0, 3, 2, 0, 0, 0, 0, 0, 0]);
    assert_eq!(PartitionCommand::decode(&encoded), Ok(command(Some(0x0203), 0, 0)));
}

/// An append of the dead letters with these numbers.
fn letters(first: u32, last: u32) -> PartitionCommand {
    let id = DeadLetterOutbox::producer(SubscriptionId::new(1), PARTITION);
    let batch =
        RecordBatchBuilder::new(PARTITION, Codec::None, Some(ProducerStamp { id, epoch: last, base_sequence: 0 }));
    let records = Vec::from_iter((first..=last).map(|_| Record::new(0, "", [], "data")));
    let batch = batch.build_with(&records).unwrap().bytes().clone();
    PartitionCommand::AppendLetters { time_ms: 1, first_epoch: first.into(), batch }
}

#[test]
fn a_dead_letter_is_stored_once_however_the_attempts_divide_the_letters_into_batches() {
    let mut machine = Machine::new(MachineKind::Partition(PARTITION));
    let attempts = [command(None, 0, 0), letters(0, 4), letters(1, 4), letters(1, 2), letters(3, 9), letters(5, 9)];
    let results = (0..).zip(attempts).map(|(index, attempt)| match machine.apply(index, &attempt.encode()).reply {
        Reply::Partition(Ok(appended)) => Ok(appended.base_offset.get()),
        Reply::Partition(Err(AppendRejected::Fenced { current, .. })) => Err(current),
        other => panic!("{other:?}"),
    });
    assert_eq!(Vec::from_iter(results), [Ok(0), Err(0), Ok(1), Err(4), Err(4), Ok(5)]);
}

#[test]
fn the_encoding_of_dead_letters_is_stable() {
    let encoded = letters(0x0203, 0x0204).encode();
    assert_eq!(encoded[..17], [79, 1, 0, 0, 0, 0, 0, 0, 0, 3, 2, 0, 0, 0, 0, 0, 0]);
    assert_eq!(PartitionCommand::decode(&encoded), Ok(letters(0x0203, 0x0204)));
    assert!(DeadLetterOutbox::is_letter(&encoded) && PartitionCommand::is_append(&encoded));
}
