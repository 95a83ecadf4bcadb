//! Tests that a partition remembers which messages were deleted, even after retention has trimmed their offsets. It
//! does so from its first `DeleteTracked` command on. Backups and mirrors need this, because their logs may still have
//! those messages.

use quorate_model::partition::import::Positions;
use quorate_model::partition::subscription::Accounting;

use super::*;

fn ranges(offsets: &[u64]) -> Vec<Range<Offset>> {
    offsets.iter().map(|offset| Offset::new(*offset)..Offset::new(offset + 1)).collect()
}

fn trim_all(log: &mut Log) {
    log.apply(&PartitionCommand::CloseSegment);
    assert_eq!(log.apply(&PartitionCommand::TrimTo { offset: Offset::new(3) }), Reply::LogStart(Offset::new(3)));
}

#[test]
fn backups_learn_of_deleted_messages_in_a_trimmed_log_only_after_a_delete_tracked_command() {
    let mut log = Log::new();
    log.apply(&PartitionCommand::Delete { ranges: ranges(&[0]) });
    assert!(log.0.has_untracked_deletions());
    let mut untracked = Log(log.0.clone());
    trim_all(&mut untracked);
    assert_eq!(untracked.0.positions().deleted, []);

    assert_eq!(log.apply(&PartitionCommand::DeleteTracked { ranges: ranges(&[2]) }), Reply::Deleted(Ok(1)));
    assert!(!log.0.has_untracked_deletions());
    trim_all(&mut log);
    assert_eq!((log.0.positions().deleted, log.0.deleted().count()), (ranges(&[0, 2]), 0));
}

#[test]
fn only_a_deletion_counts_as_deleted_before_a_trim_and_not_a_removal_by_retention_or_delete_records() {
    let deleted = |log: &Log| [0, 1, 2].map(|offset| log.0.was_deleted_before_trim(Offset::new(offset)));
    let mut log = Log::new();
    log.apply(&PartitionCommand::DeleteTracked { ranges: ranges(&[2]) });
    let removed = Offset::ZERO..Offset::new(1);
    log.apply(&PartitionCommand::Account(Accounting::RemoveBefore { removed, lost: Vec::new() }));
    assert_eq!(deleted(&log), [false; 3]);

    trim_all(&mut log);
    assert_eq!(deleted(&log), [false, false, true]);
}

#[test]
fn an_importing_partition_can_begin_to_track_deletions_but_refuses_to_delete_messages() {
    let mut log = Log(PartitionMachine::new(PARTITION));
    log.apply(&PartitionCommand::ImportStep(ImportStep::Gap(Offset::ZERO..Offset::new(3))));
    assert!(matches!(log.apply(&PartitionCommand::DeleteTracked { ranges: ranges(&[1]) }), Reply::Refused(_)));
    assert!(log.0.has_untracked_deletions());
    assert_eq!(log.apply(&PartitionCommand::DeleteTracked { ranges: Vec::new() }), Reply::Deleted(Ok(0)));
    assert!(!log.0.has_untracked_deletions());
}

#[test]
fn an_importing_partition_exports_imported_deletions_that_lie_before_its_log_start() {
    let mut log = Log(PartitionMachine::new(PARTITION));
    log.apply(&PartitionCommand::ImportStep(ImportStep::StartAt(Offset::new(5))));
    log.apply(&PartitionCommand::DeleteTracked { ranges: Vec::new() });
    let positions = Positions { deleted: ranges(&[1, 3]), ..Positions::default() };
    log.apply(&PartitionCommand::ImportStep(ImportStep::Positions(positions)));
    assert_eq!(log.0.positions().deleted, ranges(&[1, 3]));
}

#[test]
fn delete_tracked_and_a_checkpoint_with_trimmed_deletions_match_golden_bytes_and_need_level_5() {
    let mut log = Log::new();
    let command = PartitionCommand::DeleteTracked { ranges: ranges(&[1]) };
    assert_eq!(command_level(&command.encode()), 5);
    log.apply(&command);
    trim_all(&mut log);
    let hex = |bytes: &[u8]| String::from_iter(bytes.iter().map(|byte| format!("{byte:02x}"))) + "\n";
    assert_eq!(hex(&command.encode()) + &hex(&log.0.checkpoint()), include_str!("trimmed_deletions.hex"));
}
