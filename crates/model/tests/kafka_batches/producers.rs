//! Kafka's rules for idempotent producers, and the command that appends their batches.

use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord};
use quorate_model::level::command_level;
use quorate_model::limits::PRODUCERS_PER_PARTITION_MAX;
use quorate_model::partition::KafkaAppend;
use quorate_model::partition::import::ImportedBatch;
use quorate_model::partition::kafka_transactions::InTransaction;
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reason, Reply};

use super::{HERE, stored};

fn append(scope: u64, id: i64, epoch: i16, sequence: i32, count: usize) -> KafkaAppend {
    let producer = Some(KafkaProducer { id, epoch, sequence });
    let batch = KafkaBatch { producer, ..KafkaBatch::of(vec![KafkaRecord::of("v"); count]) };
    KafkaAppend { time_ms: 1, scope, transaction: None, batch: stored(&batch).bytes().clone() }
}

/// Applies an append, and returns its base offset and whether the batch is a duplicate.
fn apply(machine: &mut PartitionMachine, append: KafkaAppend) -> Result<(u64, bool), Reason> {
    let index = machine.last_index().map_or(0, |last| last + 1);
    match machine.apply(index, PartitionCommand::AppendKafka(append)).reply {
        Reply::Partition(result) => result.map(|it| (it.base_offset.get(), it.duplicate)).map_err(|it| it.reason()),
        other => panic!("{other:?}"),
    }
}

#[test]
fn kafka_sequences_may_start_at_any_number_and_wrap_at_the_maximum() {
    let mut machine = PartitionMachine::new(HERE);
    let steps = [
        ((0, 0, i32::MAX - 3), 2, Ok((0, false))),
        ((0, 0, i32::MAX - 1), 5, Ok((2, false))),
        ((0, 0, 4), 1, Err(Reason::SequenceGap)),
        ((0, 0, 3), 1, Ok((7, false))),
        ((0, 0, i32::MAX - 1), 5, Ok((2, true))),
        ((0, 0, i32::MAX - 1), 4, Err(Reason::SequenceConflict)),
        ((0, 0, i32::MAX - 9), 1, Err(Reason::SequenceTooOld)),
        ((0, 1, 4), 1, Err(Reason::SequenceGap)),
        ((0, 1, 0), 1, Ok((8, false))),
        ((0, 0, 4), 1, Err(Reason::ProducerFenced)),
        ((1, 0, i32::MAX), 1, Ok((9, false))),
        ((1, 0, 0), 1, Ok((10, false))),
    ];
    for (producer, count, expected) in steps {
        let (id, epoch, sequence) = producer;
        assert_eq!(apply(&mut machine, append(5, id, epoch, sequence, count)), expected, "{producer:?}");
        machine = PartitionMachine::restore(HERE, &machine.checkpoint()).unwrap();
    }
    assert_eq!((machine.kafka_producer(5, 0), machine.kafka_producer(6, 0)), (Some((1, 0)), None));
    assert_eq!(apply(&mut machine, append(6, 0, 0, 0, 1)), Ok((11, false)), "another caller has its own producers");
}

#[test]
fn a_retried_kafka_batch_is_a_duplicate_even_if_its_bytes_differ() {
    let mut machine = PartitionMachine::new(HERE);
    assert_eq!(apply(&mut machine, append(0, 9, 0, 0, 1)), Ok((0, false)));
    let producer = Some(KafkaProducer { id: 9, epoch: 0, sequence: 0 });
    let batch = stored(&KafkaBatch { producer, ..KafkaBatch::of([KafkaRecord::of("v").at(77)]) }).bytes().clone();
    assert_eq!(apply(&mut machine, KafkaAppend { batch, ..append(0, 9, 0, 0, 1) }), Ok((0, true)));
}

fn in_transaction() -> KafkaAppend {
    let producer = Some(KafkaProducer { id: 0, epoch: 0, sequence: 0 });
    let batch = KafkaBatch { producer, is_transactional: true, ..KafkaBatch::of([KafkaRecord::of("v")]) };
    let transaction = Some(InTransaction { id: "t".to_owned(), serial: 4, timeout_ms: 9 });
    KafkaAppend { time_ms: 1, scope: 0x0203, transaction, batch: stored(&batch).bytes().clone() }
}

#[test]
fn a_producer_with_an_open_transaction_is_not_evicted() {
    let mut machine = PartitionMachine::new(HERE);
    assert_eq!(apply(&mut machine, in_transaction()), Ok((0, false)));
    for id in 1..=PRODUCERS_PER_PARTITION_MAX {
        apply(&mut machine, append(0, id as i64, 0, 0, 1)).unwrap();
    }
    assert_eq!((machine.producer_count(), machine.kafka_producer(0, 1)), (PRODUCERS_PER_PARTITION_MAX, None));
    assert_eq!(apply(&mut machine, in_transaction()), Ok((0, true)));
    let checkpoint = machine.checkpoint();
    assert_eq!(PartitionMachine::restore(HERE, &checkpoint), Ok(machine));
}

#[test]
fn every_command_with_a_kafka_batch_has_a_stable_encoding_and_needs_level_3() {
    let batch = in_transaction().batch;
    let times_and_scope = [1, 0, 0, 0, 0, 0, 0, 0, 3, 2, 0, 0, 0, 0, 0, 0];
    let import =
        ImportedBatch { time_ms: 0, base_offset: Offset::ZERO, appended_ms: 0, released_ms: 0, batch: batch.clone() };
    let commands = [
        (
            PartitionCommand::AppendKafka(KafkaAppend { transaction: None, ..in_transaction() }),
            [&[44][..], &times_and_scope].concat(),
        ),
        (
            PartitionCommand::AppendKafka(in_transaction()),
            [&[45][..], &times_and_scope, &[5, 0, 1, 1, b't', 4, 9]].concat(),
        ),
        (PartitionCommand::ImportBatch(import), [&[35, 19][..], &[0; 32]].concat()),
    ];
    for (command, prefix) in commands {
        let encoded = command.encode();
        assert_eq!(encoded, [&prefix[..], &batch].concat());
        assert_eq!((command_level(&encoded), PartitionCommand::is_append(&encoded)), (3, true));
        assert_eq!(PartitionCommand::decode(&encoded), Ok(command));
    }
}
