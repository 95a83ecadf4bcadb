//! Batches of several producers in one log entry stay idempotent.

use quorate_model::limits::PRODUCERS_PER_PARTITION_MAX;
use quorate_model::partition::{MergedAppend, MergedPart};
use quorate_model::{
    AppendRejected, Codec, Machine, MachineKind, PartitionCommand, PartitionId, ProducerId, ProducerStamp, Record,
    RecordBatch, RecordBatchBuilder, Reply, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

fn build(producer: Option<ProducerStamp>, records: usize) -> RecordBatch {
    let records = vec![Record::new(0, "", [], "data"); records];
    RecordBatchBuilder::new(PARTITION, Codec::None, producer).build_with(&records).unwrap()
}

fn stamp(id: u64, base_sequence: u64) -> ProducerStamp {
    ProducerStamp { id: ProducerId::new(id), epoch: 0, base_sequence }
}

/// The append of one batch with two records.
fn alone(id: u64, sequence: u64) -> PartitionCommand {
    let batch = build(Some(stamp(id, sequence)), 2).bytes().clone();
    PartitionCommand::AppendScoped { time_ms: 1, scope: 9, batch }
}

/// The merged append of batches with two records each, which are given by their producer ids and sequences.
fn merged(batches: &[(u64, u64)]) -> PartitionCommand {
    let part = |(number, &(id, sequence)): (u32, &(u64, u64))| {
        let crc = build(Some(stamp(id, sequence)), 2).header().crc;
        MergedPart { scope: 9, stamp: stamp(id, sequence), position: 2 * number, count: 2, crc }
    };
    let parts = (0..).zip(batches).map(part).collect();
    let batch = build(None, 2 * batches.len()).bytes().clone();
    PartitionCommand::AppendMerged(MergedAppend { time_ms: 1, parts, batch })
}

/// Applies the commands, and returns each one's offset and whether it was a duplicate.
fn apply(commands: impl IntoIterator<Item = PartitionCommand>) -> Vec<Result<(u64, bool), AppendRejected>> {
    let mut machine = Machine::new(MachineKind::Partition(PARTITION));
    let apply = |(index, command): (u64, PartitionCommand)| match machine.apply(index, &command.encode()).reply {
        Reply::Partition(result) => result.map(|appended| (appended.base_offset.get(), appended.duplicate)),
        other => panic!("{other:?}"),
    };
    let results = (0..).zip(commands).map(apply).collect();
    assert!(Machine::restore(MachineKind::Partition(PARTITION), &machine.checkpoint()).is_ok());
    results
}

#[test]
fn the_retry_of_a_merged_batch_gets_its_own_offset() {
    let results = apply([alone(1, 0), merged(&[(2, 0), (1, 2), (3, 0)]), alone(1, 2), alone(3, 0), alone(2, 2)]);
    assert_eq!(results, [Ok((0, false)), Ok((2, false)), Ok((4, true)), Ok((6, true)), Ok((8, false))]);
}

#[test]
fn a_duplicate_a_gap_or_a_repeated_producer_rejects_the_entry_without_any_change() {
    for wrong in [(1, 0), (1, 4), (2, 0), (3, 2)] {
        let results = apply([alone(1, 0), merged(&[(2, 0), wrong]), alone(2, 0)]);
        assert!(results[1].is_err(), "{wrong:?}");
        assert_eq!(results[2], Ok((2, false)), "{wrong:?}");
    }
}

#[test]
fn producers_whose_batches_were_merged_into_one_log_entry_are_evicted_in_order() {
    let ids: Vec<(u64, u64)> = (1..=PRODUCERS_PER_PARTITION_MAX as u64 + 1).map(|id| (id, 0)).collect();
    let results = apply(ids.chunks(200).map(merged).chain([alone(1, 2), alone(2, 0)]));
    assert!(matches!(results[results.len() - 2..], [Err(AppendRejected::UnknownProducer { .. }), Ok((2, true))]));
}

#[test]
fn the_merged_append_encoding_is_stable() {
    let stamp = ProducerStamp { id: ProducerId::new(3), epoch: 5, base_sequence: 4 };
    let parts = vec![MergedPart { scope: 2, stamp, position: 6, count: 7, crc: 8 }];
    let command = PartitionCommand::AppendMerged(MergedAppend { time_ms: 1, parts, batch: "batch".into() });
    let golden = b"\x22\x01\0\0\0\0\0\0\0\x01\0\0\0\x02\0\0\0\0\0\0\0\x03\0\0\0\0\0\0\0\x04\0\0\0\0\0\0\0\
        \x05\0\0\0\x06\0\0\0\x07\0\0\0\x08\0\0\0batch";
    assert_eq!(command.encode(), &golden[..]);
    assert_eq!(PartitionCommand::decode(&command.encode()), Ok(command));
}
