//! Partial compactions, replacements, and the tracking of staged messages.

use quorate_model::level::command_level;
use quorate_model::partition::import::{ImportStep, ImportedBatch};
use quorate_model::partition::rewrite::{Replaced, RewriteKindStep, SourceMarks, Tombstones};
use quorate_model::partition::{Acknowledged, Transaction};

use super::*;

fn kind(step: RewriteKindStep) -> CleanupStep {
    CleanupStep::Kind(step)
}

fn finish(generation: u64) -> CleanupStep {
    CleanupStep::Finish { generation, time_ms: 9, tombstones: Tombstones::default(), lost: Vec::new() }
}

fn compact_before(offset: u64) -> CleanupStep {
    kind(RewriteKindStep::CompactBefore { generation: GENERATION, before: Offset::new(offset), counts_lost: false })
}

fn replaced(generation: u64) -> CleanupStep {
    let source = SourceMarks { compacted_offset: Offset::new(2), freeing_rounds: 4 };
    let tombstone_floor = Offset::new(1);
    let deleted = vec![Range { start: Offset::new(1), end: Offset::new(2) }];
    kind(RewriteKindStep::FinishReplacement(Replaced { generation, time_ms: 9, source, tombstone_floor, deleted }))
}

/// A partition that is being imported, with three records.
fn imported() -> Log {
    let mut log = Log(PartitionMachine::new(PARTITION));
    for base_offset in (0..3).map(Offset::new) {
        let batch = ImportedBatch { time_ms: 1, base_offset, appended_ms: 1, released_ms: 0, batch: record().0 };
        log.apply(&PartitionCommand::ImportBatch(batch));
    }
    log
}

#[test]
fn a_partial_compaction_leaves_later_records_uncompacted_and_the_compaction_request_unfulfilled() {
    let mut log = Log::new();
    assert!(log.accepts(begin()));
    assert!(!log.accepts(compact_before(0)) && !log.accepts(compact_before(4)));
    assert!(log.accepts(compact_before(2)) && !log.accepts(compact_before(1)));
    assert!(log.accepts(CleanupStep::Copy { generation: GENERATION, block: block(0..3) }));
    assert!(log.accepts(finish(GENERATION)));
    let rewrites = log.0.rewrites();
    assert_eq!(rewrites.compacted_offset(), Offset::new(2));
    assert_eq!(rewrites.fulfilled, Requests { erasure: 1, compaction: 0, erasure_without_compaction: 1 });
    assert!(log.0.uncompacted_bytes() > 0 && log.0.rewrite_kind().is_none());

    let mut log = Log::new();
    assert!(log.accepts(begin()) && log.accepts(CleanupStep::Copy { generation: GENERATION, block: block(0..1) }));
    assert!(!log.accepts(compact_before(2)), "the survivors are chosen already");
}

#[test]
fn a_replacement_takes_the_compacted_offset_and_the_deletions_of_its_source() {
    let start = || kind(RewriteKindStep::BeginReplacement { time_ms: 5 });
    let abort = |generation| kind(RewriteKindStep::AbortForReplacement { generation });
    let copies = |generation| kind(RewriteKindStep::Replace { generation, block: block(0..3) });
    assert!(!Log::new().accepts(start()), "it is no copy");

    let mut log = imported();
    assert!(log.accepts(start()) && !log.accepts(start()) && !log.accepts(abort(0)));
    assert!(!log.accepts(replaced(GENERATION)), "it has no copies yet");
    assert!(log.accepts(copies(GENERATION)) && !log.accepts(finish(GENERATION)));
    assert!(log.accepts(replaced(GENERATION)));
    let rewrites = log.0.rewrites();
    assert_eq!((rewrites.compacted_offset(), rewrites.tombstone_floor()), (Offset::new(2), Offset::new(1)));
    assert!(log.0.deleted().contains(Offset::new(1)) && rewrites.source.freeing_rounds == 4);

    let mut log = imported();
    assert!(log.accepts(begin()) && !log.accepts(abort(0)), "an erasure comes first");
    assert!(!log.accepts(copies(GENERATION)), "an importer adds nothing to the partition's own rewrite");

    let mut log = imported();
    assert!(log.accepts(start()) && log.accepts(copies(GENERATION)));
    log.apply(&PartitionCommand::ImportStep(ImportStep::Finish { series: 0, time_ms: 6 }));
    assert!(!log.accepts(replaced(GENERATION)), "it was promoted");
}

#[test]
fn the_log_may_hold_outbox_entries_until_a_rewrite_begins_with_an_empty_outbox() {
    let rewrite = |log: &mut Log| {
        let generation = log.0.last_index().unwrap() + 1;
        assert!(log.accepts(begin()) && log.accepts(CleanupStep::Copy { generation, block: block(0..3) }));
        assert!(log.accepts(finish(generation)));
        log.0.may_store_staged()
    };
    let mut log = Log::new();
    assert!(!log.0.may_store_staged());
    let batches = vec![(PartitionId::new(TopicId::new(2), 0), record())];
    log.apply(&PartitionCommand::Transact(Transaction { id: 1, time_ms: 1, acknowledged: None, batches }));
    assert!(log.0.may_store_staged() && log.accepts(CleanupStep::TrackStaged));
    assert!(rewrite(&mut log), "the checkpoint of its first entry has the message");
    log.apply(&PartitionCommand::OutboxEntriesSent { numbers: vec![0] });
    assert!(log.0.may_store_staged() && !rewrite(&mut log));

    // The partition has no subscription with this id, so it rejects the transaction.
    let subscription = quorate_model::SubscriptionId::new(9);
    let positions = Vec::new();
    let acknowledged = Some(Acknowledged { subscription, generation: 0, positions });
    let batches = vec![(PartitionId::new(TopicId::new(2), 0), record())];
    log.apply(&PartitionCommand::Transact(Transaction { id: 2, time_ms: 2, acknowledged, batches }));
    assert!(log.0.outgoing().is_empty(), "the transaction is rejected");
    assert!(log.0.may_store_staged() && !rewrite(&mut log), "its entry has the message");
}

#[test]
fn the_exported_generation_grows_with_an_erasure_once_something_was_removed() {
    let mut log = Log::new();
    let erasure = |erasure| CleanupStep::Skip(Requests { erasure, ..Requests::default() });
    assert!(log.accepts(erasure(1)));
    assert_eq!(log.0.exported_generation(), 0);
    log.apply(&PartitionCommand::CloseSegment);
    log.apply(&PartitionCommand::TrimTo { offset: Offset::new(3) });
    let before = log.0.exported_generation();
    assert!(log.accepts(erasure(2)) && log.0.exported_generation() > before);
}

#[test]
fn partial_compaction_replacement_and_outbox_tracking_match_golden_bytes_and_need_level_5() {
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}")));
    let steps = [
        compact_before(2),
        kind(RewriteKindStep::AbortForReplacement { generation: 7 }),
        kind(RewriteKindStep::BeginReplacement { time_ms: 5 }),
        kind(RewriteKindStep::Replace { generation: 7, block: block(0..3) }),
        replaced(7),
        CleanupStep::TrackStaged,
    ];
    let erase = CleanupCommand::EraseOnce { time_ms: 1, every_ms: None, request: 2 };
    let mut encoded = Vec::from_iter(steps.map(|step| PartitionCommand::Cleanup(step).encode()));
    encoded.push(MetaCommand::Cleanup(Box::new(erase)).encode());
    assert!(encoded.iter().all(|command| command_level(command) == 5));
    let mut log = Log::new();
    assert!(log.accepts(CleanupStep::TrackStaged));
    assert!(log.accepts(begin()));
    let before = Offset::new(2);
    assert!(log.accepts(kind(RewriteKindStep::CompactBefore {
        generation: GENERATION + 1,
        before,
        counts_lost: true
    })));
    encoded.push(log.0.checkpoint());
    let golden = include_str!("kinds.hex");
    assert_eq!(String::from_iter(encoded.iter().map(|bytes| hex(bytes) + "\n")), golden);
}

#[test]
fn a_retried_request_starts_no_second_erasure() {
    let mut machine = MetaMachine::new();
    for (request, number) in [(7, 1), (8, 2), (7, 2)] {
        let command = CleanupCommand::EraseOnce { time_ms: 1, every_ms: None, request };
        _ = machine.apply(MetaCommand::Cleanup(Box::new(command)));
        assert_eq!(machine.cluster_map().erasure().number, number);
        machine = MetaMachine::restore(&machine.checkpoint()).unwrap();
    }
}
