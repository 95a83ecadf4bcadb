//! Gaps in the log of a copied partition.

use std::ops::Range;

use quorate_model::batch::kafka::{KafkaBatch, KafkaRecord};
use quorate_model::level::command_level;
use quorate_model::partition::commit::{Lookup, Plan, Request};
use quorate_model::partition::import::{ImportStep, ImportedBatch, Positions};
use quorate_model::partition::{MergedAppend, MergedPart, Payload};
use quorate_model::{
    AppendRejected, Change, Codec, Offset, PartitionCommand, PartitionId, PartitionMachine, ProducerId, ProducerStamp,
    Record, RecordBatchBuilder, Reply, Retention, TopicId,
};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const STAMP: ProducerStamp = ProducerStamp { id: ProducerId::new(7), epoch: 0, base_sequence: 0 };

struct Log {
    machine: PartitionMachine,
    /// The offsets of the stored index blocks, each with whether it is a gap.
    blocks: Vec<(Range<u64>, bool)>,
}

impl Log {
    /// A partition that is being imported, with one record.
    fn importing() -> Self {
        let mut log = Self { machine: PartitionMachine::new(PARTITION), blocks: Vec::new() };
        log.import(0);
        log
    }

    /// An imported partition with one record, and a pending gap up to offset 100.
    fn promoted() -> Self {
        let mut log = Self::importing();
        log.step(ImportStep::FinishAndSkip { series: 1, time_ms: 2, count: 99 });
        log
    }

    /// Applies an encoded command, and restarts from a checkpoint.
    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let command = PartitionCommand::decode(&command.encode()).unwrap();
        let applied = self.machine.apply(self.machine.last_index().map_or(0, |last| last + 1), command);
        for change in applied.changes {
            if let Change::IndexBlock(block) = change {
                self.blocks.push((block.base_offset.get()..block.end_offset.get(), block.is_gap()));
            }
        }
        self.machine.check_invariants().unwrap();
        assert_eq!(PartitionMachine::restore(PARTITION, &self.machine.checkpoint()).as_ref(), Ok(&self.machine));
        applied.reply
    }

    fn step(&mut self, step: ImportStep) -> Reply {
        self.apply(&PartitionCommand::ImportStep(step))
    }

    fn import(&mut self, offset: u64) -> Reply {
        let base_offset = Offset::new(offset);
        let batch = record().0;
        self.apply(&PartitionCommand::ImportBatch(ImportedBatch {
            time_ms: 1,
            base_offset,
            appended_ms: 1,
            released_ms: 0,
            batch,
        }))
    }

    /// The end of the log, and the offset of a client's next record.
    fn ends(&self) -> (u64, u64) {
        (self.machine.next_offset().get(), self.machine.append_offset().get())
    }
}

fn record() -> Payload {
    Payload::of(PARTITION, [Record::new(0, "", [], "data")]).unwrap()
}

fn stamped() -> quorate_model::RecordBatch {
    let mut builder = RecordBatchBuilder::new(PARTITION, Codec::None, Some(STAMP));
    builder.push(Record::new(0, "", [], "data")).unwrap();
    builder.build().unwrap()
}

fn offsets(start: u64, end: u64) -> Range<Offset> {
    Offset::new(start)..Offset::new(end)
}

#[test]
fn every_kind_of_append_begins_after_the_pending_gap_and_its_retry_gets_that_offset() {
    let scoped = PartitionCommand::AppendScoped { time_ms: 3, scope: 0, batch: stamped().bytes().clone() };
    let part = MergedPart { scope: 0, stamp: STAMP, position: 0, count: 1, crc: stamped().header().crc };
    let merged = PartitionCommand::AppendMerged(MergedAppend { time_ms: 3, parts: vec![part], batch: record().0 });
    for command in [&scoped, &merged] {
        let mut log = Log::promoted();
        assert_eq!((log.ends(), log.machine.deleted().count()), ((1, 100), 0));
        for (command, is_duplicate) in [(command, false), (&scoped, true)] {
            let Reply::Partition(Ok(appended)) = log.apply(command) else { panic!("{command:?} is refused") };
            assert_eq!((appended.base_offset.get(), appended.duplicate), (100, is_duplicate));
        }
        assert_eq!((log.ends(), log.machine.deleted().count()), ((101, 101), 99));
        assert_eq!(log.blocks, [(0..1, false), (1..100, true)]);
    }

    let mut log = Log::promoted();
    let request = Request::publish(vec![Some(8)], record()).unwrap();
    let known = Lookup { end: log.machine.next_offset(), ..Lookup::default() };
    let commit = Plan::new(&log.machine, known, &[&request], 6).finish(9).unwrap().0.unwrap();
    assert_eq!(log.apply(&PartitionCommand::GroupCommit(commit)), Reply::GroupCommitted(Ok(Offset::new(100))));
}

#[test]
fn a_rejected_append_leaves_the_gap_pending() {
    let mut log = Log::promoted();
    let batch = KafkaBatch::of([KafkaRecord::of("not a native batch")]).encode();
    assert!(matches!(log.apply(&PartitionCommand::Append { time_ms: 3, batch }), Reply::Partition(Err(_))));
    log.step(ImportStep::FinishAndSkip { series: 1, time_ms: 2, count: 99 });
    assert_eq!((log.ends(), log.blocks), ((1, 100), Vec::new()));
}

#[test]
fn an_import_adds_a_gap_once_and_may_use_the_offsets_of_a_pending_one() {
    let mut log = Log::importing();
    log.step(ImportStep::SkipTo(Offset::new(20)));
    assert!(matches!(
        log.step(ImportStep::Gap(offsets(2, 5))),
        Reply::Partition(Err(AppendRejected::ImportGap { .. }))
    ));
    assert!(matches!(log.import(20), Reply::Partition(Err(AppendRejected::ImportGap { .. }))));
    for gap in [offsets(1, 5), offsets(1, 5), offsets(5, 9), offsets(9, 3)] {
        log.step(ImportStep::Gap(gap));
    }
    log.import(9);
    assert_eq!((log.ends(), log.machine.next_gap(Offset::ZERO)), ((10, 20), Some(offsets(1, 9))));
    let positions = |end| ImportStep::Positions(Positions { end: Offset::new(end), ..Positions::default() });
    assert!(matches!(log.step(positions(20)), Reply::Partition(Ok(_))));
    assert!(matches!(log.step(positions(21)), Reply::Partition(Err(_))));
    for step in [ImportStep::SkipTo(Offset::new(u64::MAX)), ImportStep::Gap(offsets(10, u64::MAX))] {
        assert!(matches!(log.step(step), Reply::Partition(Err(AppendRejected::OffsetsExhausted { .. }))));
    }
    log.step(ImportStep::FinishAndSkip { series: 1, time_ms: 2, count: u64::MAX });
    assert_eq!(log.ends(), (10, 1 << 62));
}

#[test]
fn the_placeholders_of_a_released_command_are_deleted_as_they_are_appended() {
    let mut log = Log::importing();
    let batch = Payload::of(PARTITION, vec![Record::default(); 5]).unwrap();
    for _ in 0..2 {
        log.step(ImportStep::Placeholders { time_ms: 1, base_offset: Offset::new(1), batch: batch.clone() });
        assert_eq!((log.ends(), log.machine.deleted().first_kept(Offset::new(1)).get()), ((6, 6), 6));
    }
}

#[test]
fn retention_does_not_count_a_gap_and_removes_it_with_its_segment() {
    let mut log = Log::promoted();
    let append = PartitionCommand::Append { time_ms: 3, batch: record().0 };
    for command in [&PartitionCommand::CloseSegment, &append, &PartitionCommand::CloseSegment] {
        log.apply(command);
    }
    let due = |retention| log.machine.retention_due(&retention, 3);
    assert_eq!(due(Retention { messages: Some(2), ..Retention::UNLIMITED }), None);
    let one_batch = Retention { bytes: Some(record().0.len() as u64), ..Retention::UNLIMITED };
    assert_eq!(due(one_batch), Some(PartitionCommand::TrimTo { offset: Offset::new(1) }));

    log.apply(&PartitionCommand::TrimTo { offset: Offset::new(101) });
    assert_eq!((log.machine.next_gap(Offset::ZERO), log.machine.deleted().count()), (None, 0));
}

#[test]
fn the_formats_of_gaps_never_change() {
    let steps = [
        ImportStep::Gap(offsets(1, 5)),
        ImportStep::Placeholders { time_ms: 2, base_offset: Offset::new(5), batch: record() },
        ImportStep::SkipTo(Offset::new(9)),
        ImportStep::RemoveBefore(Offset::new(1)),
        ImportStep::FinishAndSkip { series: 3, time_ms: 4, count: 5 },
    ];
    let mut log = Log::importing();
    let mut lines = Vec::new();
    for step in steps {
        let encoded = PartitionCommand::ImportStep(step.clone()).encode();
        assert_eq!(command_level(&encoded), 4);
        assert!(PartitionCommand::decode(&[&[20], &encoded[1..]].concat().into()).is_err(), "the tag of level 2");
        lines.push(format!("{encoded:x}"));
        log.step(step);
    }
    lines.push(format!("{:x}", log.machine.checkpoint()));
    insta::assert_snapshot!(lines.join("\n"));
}
