//! Kafka transactions in the partitions that they write to, and their encodings.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_model::batch::kafka::{KafkaBatch, KafkaProducer, KafkaRecord, ProduceRules, accept};
use quorate_model::coordinator::transactions::TransactionCommand;
use quorate_model::coordinator::{Committer, CoordinatorCommand, CoordinatorEntry, OffsetCommit};
use quorate_model::limits::BATCH_RECORDS_MAX;
use quorate_model::partition::KafkaAppend;
use quorate_model::partition::import::ImportedBatch;
use quorate_model::partition::kafka_transactions::{Aborted, InTransaction, Producer, TransactionEnd, placeholder};
use quorate_model::{
    AppendRejected, Change, Codec, Offset, PartitionCommand, PartitionId, PartitionMachine, ProducerId, Record,
    RecordBatch, RecordBatchBuilder, Reply, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);

/// A replica that restarts from its checkpoint after every command.
struct Replica {
    machine: PartitionMachine,
    aborted: Aborted,
    /// The next sequence number of each producer id and epoch.
    sequences: BTreeMap<(u64, i16), i32>,
}

fn transaction(serial: u64) -> InTransaction {
    InTransaction { id: "t".to_owned(), serial, timeout_ms: 100 }
}

impl Replica {
    fn new(partition: PartitionId) -> Self {
        Self { machine: PartitionMachine::new(partition), aborted: Aborted::default(), sequences: BTreeMap::new() }
    }

    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let index = self.machine.last_index().map_or(0, |last| last + 1);
        let applied = self.machine.apply(index, PartitionCommand::decode(&command.encode()).unwrap());
        for change in applied.changes {
            if let Change::Aborted(ranges) = change {
                ranges.iter().for_each(|range| assert!(self.aborted.insert(range)));
            }
        }
        let restored = PartitionMachine::restore(self.machine.partition(), &self.machine.checkpoint()).unwrap();
        assert_eq!(restored, self.machine);
        assert_eq!(self.machine.check_invariants(), Ok(()));
        applied.reply
    }

    /// Appends one record in the transaction `serial`.
    fn write(&mut self, id: u64, epoch: i16, serial: u64) -> Result<u64, AppendRejected> {
        let sequence = self.sequences.get(&(id, epoch)).copied().unwrap_or_default();
        let producer = Some(KafkaProducer { id: id.cast_signed(), epoch, sequence });
        let batch = KafkaBatch { producer, is_transactional: true, ..KafkaBatch::of([KafkaRecord::of("data")]) };
        let rules =
            ProduceRules { message_bytes_max: 100, requires_keys: false, append_time_ms: None, publisher: None };
        let batch = accept(&batch.encode(), self.machine.partition(), &rules).unwrap().batch.bytes().clone();
        let append = KafkaAppend { time_ms: 5, scope: 0, transaction: Some(transaction(serial)), batch };
        let Reply::Partition(appended) = self.apply(&PartitionCommand::AppendKafka(append)) else { panic!() };
        self.sequences.insert((id, epoch), sequence + i32::from(appended.is_ok()));
        appended.map(|appended| appended.base_offset.get())
    }

    fn end(&mut self, id: u64, epoch: i16, serial: u64, commit: bool) {
        let end = TransactionEnd { producer: Producer { id, epoch }, serial, commit };
        self.apply(&PartitionCommand::EndKafkaTransaction(end));
    }

    fn import(&mut self, base_offset: Offset, batch: &RecordBatch) {
        let batch =
            ImportedBatch { time_ms: 0, base_offset, appended_ms: 1, released_ms: 0, batch: batch.bytes().clone() };
        assert!(matches!(self.apply(&PartitionCommand::ImportBatch(batch)), Reply::Partition(Ok(_))));
    }

    /// The offsets that a `read_committed` reader gets.
    fn readable(&self) -> Vec<u64> {
        let kept = self.aborted.kept(self.machine.log_start()..self.machine.stable_offset(), false);
        kept.flat_map(|Range { start, end }| start.get()..end.get()).collect()
    }
}

#[test]
fn readers_wait_for_the_oldest_transaction_and_skip_aborted_records() {
    let mut log = Replica::new(PARTITION);
    for id in [1, 2, 1, 1, 3, 2] {
        log.write(id, 0, id).unwrap();
    }
    log.end(2, 0, 2, true);
    assert_eq!((log.readable(), log.machine.positions().end), (vec![], Offset::ZERO));
    log.end(1, 0, 1, false);
    assert_eq!(log.readable(), [1]);
    log.end(3, 0, 3, true);
    assert_eq!((log.readable(), log.machine.next_offset().get()), (vec![1, 4, 5], 6), "an end takes no offset");
}

#[test]
fn a_batch_of_an_ended_transaction_is_refused_and_a_repeated_end_leaves_the_next_transaction_open() {
    let mut log = Replica::new(PARTITION);
    let producer = ProducerId::new(1);
    log.end(1, 0, 1, false);
    assert_eq!(log.write(1, 0, 1), Err(AppendRejected::TransactionEnded { producer }));
    assert_eq!(log.write(1, 0, 2), Ok(0));
    log.end(1, 0, 1, true);
    assert_eq!(log.machine.stable_offset(), Offset::ZERO);
    log.end(1, 1, 2, true);
    log.end(1, 1, 2, false);
    assert_eq!(log.write(1, 0, 3), Err(AppendRejected::Fenced { producer, current: 1, presented: 0 }));
    assert_eq!((log.write(1, 1, 3), log.readable()), (Ok(1), vec![0]));
}

#[test]
fn a_later_transaction_never_commits_the_records_of_an_earlier_one() {
    let mut log = Replica::new(PARTITION);
    log.write(1, 0, 1).unwrap();
    log.write(1, 0, 2).unwrap();
    assert!(log.write(1, 0, 1).is_err());
    log.end(1, 0, 2, true);
    log.write(2, 0, 3).unwrap();
    log.end(2, 0, 4, true);
    assert_eq!((log.readable(), log.machine.stable_offset().get()), (vec![1], 3));
}

#[test]
fn a_trim_within_an_open_transaction_moves_the_stable_offset() {
    let mut log = Replica::new(PARTITION);
    log.write(1, 0, 1).unwrap();
    log.apply(&PartitionCommand::CloseSegment);
    log.write(1, 0, 1).unwrap();
    log.apply(&PartitionCommand::TrimTo { offset: Offset::new(1) });
    assert_eq!(log.machine.stable_offset().get(), 1);
    log.end(1, 0, 1, false);
    assert_eq!((log.readable(), log.machine.stable_offset().get()), (vec![], 2));
}

#[test]
fn aborts_do_not_grow_the_checkpoint() {
    let mut log = Replica::new(PARTITION);
    let mut sizes = Vec::new();
    for serial in 1..=1_000 {
        log.write(1, 0, serial).unwrap();
        log.end(1, 0, serial, serial % 2 == 0);
        sizes.push(log.machine.checkpoint().len());
    }
    assert_eq!(log.aborted.count(), 500);
    assert!(sizes[999] < sizes[499] + 50, "{} bytes after {}", sizes[999], sizes[499]);
}

#[test]
fn a_keyed_topic_refuses_transactions() {
    let mut log = Replica::new(PartitionId::new(TopicId::new(1).keyed(), 0));
    assert_eq!(log.write(1, 0, 1), Err(AppendRejected::NotTransactional));
}

#[test]
fn an_import_hides_placeholders_for_aborted_records_but_not_a_real_message_with_their_producer_id() {
    let mut copy = Replica::new(PARTITION);
    let count = BATCH_RECORDS_MAX as u64 + 1;
    let batches = placeholder::batches(PARTITION, Offset::ZERO..Offset::new(count)).unwrap();
    batches.iter().for_each(|(offset, batch)| copy.import(*offset, batch));
    let stamp = batches[0].1.header().producer;
    assert_eq!(stamp.unwrap().id.get(), 0x6162_6f72_7465_6421);
    let real = RecordBatchBuilder::new(PARTITION, Codec::None, stamp).build_with(&[Record::new(0, "", [], "data")]);
    copy.import(Offset::new(count), &real.unwrap());
    assert_eq!((copy.readable(), copy.aborted.first_kept(Offset::ZERO, true).get()), (vec![count], count));
    assert!(copy.machine.may_have_aborted());
}

#[test]
fn commands_and_checkpoints_keep_their_bytes() {
    use TransactionCommand as C;
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    let producer = Producer { id: 7, epoch: 0 };
    let id = || "t".to_owned();
    let end = TransactionEnd { producer: Producer { id: 7, epoch: 1 }, serial: 3, commit: true };
    assert_eq!(PartitionCommand::EndKafkaTransaction(end).encode()[..], [55, 7, 2, 3, 1]);

    let commit = OffsetCommit { group: "g".to_owned(), by: Committer::outsider(), offsets: Vec::new() };
    let commands = [
        C::Init { id: id(), timeout_ms: 100, expected: Some(Producer { id: 6, epoch: 1 }), fresh: 7 },
        C::Join { id: id(), producer, partitions: vec![PARTITION], adds: true },
        C::End { id: id(), producer, commit: true, fresh: Some(8) },
        C::TimeOut { id: id(), serial: 1, fresh: 9 },
        C::Finished { id: id(), serial: 2 },
        C::WillEnd { id: id(), producer: 7, serial: 1, partition: PARTITION },
        C::Expire,
        C::EndOffsets(end),
        C::CommitOffsets { producer: end.producer, transaction: transaction(4), commit },
    ];
    let commands = commands.map(CoordinatorCommand::Transaction).to_vec();
    let entry = PartitionCommand::Coordinate(CoordinatorEntry { time_ms: 5, cut: false, commands });
    let mut coordinator = Replica::new(PARTITION);
    let mut log = Replica::new(PARTITION);
    let reply = coordinator.apply(&entry);
    log.end(7, 1, 3, true);
    log.write(7, 1, 4).unwrap();
    let encoded = [entry.encode(), reply.encode(), coordinator.machine.checkpoint(), log.machine.checkpoint()];
    assert_eq!(encoded.map(|bytes| hex(&bytes)), GOLDEN);
}

/// An entry of a coordinator, its reply, the coordinator's checkpoint, and one with an open transaction.
const GOLDEN: [&str; 4] = [
    "31050009020001746401060207020101740700010100010202017407000101080203017401090204017402020501740701010002060208\
     070203010207070201740464016700000100",
    "020a09020001070002000201740164020001070202000002000002000301020000020000020000",
    "0d010001000000000000010000000000000000000000000000000000000000000000000000000000000000000136010000000101740702\
     01070064020702010100010101000505010174010101010701740464020505010000000001070302000100070000000008000000000000\
     0000",
    "0d0100010101800000020201008001fd278a430807e7191a01010101000100000101fd278a430807e7191a000001050500000000000000\
     00000000000000000000000000000000000001220201070174046402050500010001fd278a430807e7191a010001010703020001000700\
     0000080000000000000000",
];
