//! The progress of schedules and the outcomes of messages in a partition, and their formats.

use quorate_model::level::command_level;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::import::{ImportStep, Positions};
use quorate_model::partition::schedules::{
    DetailsBySchedule, LocalProgress, ProgressChange, ProgressDetails, ScheduleProgress, ScheduleStep,
};
use quorate_model::partition::subscription::{Accounting, End, Exclusions, Fate, Position, Settlement, SkipReason};
use quorate_model::partition::trace::Notes;
use quorate_model::{Offset, PartitionCommand, PartitionMachine, Reply, SubscriptionId};

use super::{Log, record};

const WORKERS: SubscriptionId = SubscriptionId::new(7);

fn step(seen: u64, map_version: u64) -> ScheduleStep {
    let progress = ScheduleProgress { created_ms: 1, through_ms: 2, published: 3, missed: 4, ..Default::default() };
    let change = ProgressChange { name: "nightly".parse().unwrap(), progress: Some(progress), appended: Some((2, 0)) };
    let details = DetailsBySchedule::new();
    ScheduleStep { time_ms: 5, seen, map_version, changes: vec![change], batch: Some(record()), details }
}

fn occurrence(seen: u64, map_version: u64) -> PartitionCommand {
    PartitionCommand::Schedules(step(seen, map_version))
}

fn details() -> DetailsBySchedule {
    let local = Some(LocalProgress { since_ms: 8, through_ms: 9 });
    [("nightly".parse().unwrap(), ProgressDetails { dropped: 6, clock_skipped: 7, local })].into()
}

fn occurrence_with_details() -> PartitionCommand {
    PartitionCommand::Schedules(ScheduleStep { details: details(), ..step(0, 9) })
}

fn cancel(offsets: &[u64]) -> PartitionCommand {
    let (settled, retries, dead) = Default::default();
    let settlement =
        Settlement { subscription: WORKERS, generation: 1, settled, retries, dead, acknowledged: 0, expired: 0 };
    let cancelled: OffsetSet = offsets.iter().map(|it| Offset::new(*it)..Offset::new(it + 1)).collect();
    PartitionCommand::Account(Accounting::SettleWithOutcomes(
        settlement,
        Notes::default(),
        Exclusions::default(),
        cancelled,
    ))
}

fn subscribed() -> Log {
    let mut log = Log::new();
    log.apply(&PartitionCommand::BeginSubscription {
        subscription: WORKERS,
        start: Offset::ZERO,
        counts_removed: true,
    });
    log
}

#[test]
fn a_schedule_command_from_a_former_leader_or_an_older_cluster_map_appends_nothing() {
    let mut log = Log::new();
    assert!(matches!(log.apply(&occurrence(0, 9)), Reply::Partition(Ok(_))));
    for stale in [occurrence(0, 9), occurrence(0, 10), occurrence(1, 8)] {
        assert_eq!(log.apply(&stale), Reply::CleanedUp(false));
    }
    assert_eq!(log.0.next_offset(), Offset::new(4));
    assert_eq!(log.0.schedules().progress["nightly"].last, Some((2, Offset::new(3))));
}

#[test]
fn a_cancelled_message_stays_settled_after_a_seek() {
    let mut log = subscribed();
    let state = |log: &Log, offset| log.0.fate(WORKERS, Offset::ZERO, Position::at(Offset::new(offset)), true);
    assert!(matches!(log.apply(&cancel(&[1, 3])), Reply::Subscription(Ok(_))));
    for request in 1..=2 {
        let expected = [Fate::Open(None), Fate::Ended(End::Cancelled), Fate::Ended(End::Skipped(SkipReason::Removed))];
        assert_eq!([0, 1, 3].map(|offset| state(&log, offset)), expected);
        let subscription = log.0.subscriptions().get(WORKERS).unwrap();
        assert!(subscription.is_settled(Position::at(Offset::new(1))) && subscription.cancelled_total() == 1);
        log.apply(&PartitionCommand::Seek { subscription: WORKERS, request, to: Offset::ZERO });
    }
}

#[test]
fn the_formats_of_progress_and_outcomes_never_change() {
    let mut log = subscribed();
    let mut lines = Vec::new();
    for command in [occurrence(0, 9), cancel(&[1])] {
        assert_eq!(command_level(&command.encode()), 5);
        log.apply(&command);
        lines.extend([command.encode(), log.0.checkpoint(), log.0.positions().encode()]);
    }
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}

#[test]
fn progress_details_stay_until_their_schedule_is_deleted_or_created_again() {
    for successor in [None, Some(ScheduleProgress { created_ms: 2, ..Default::default() })] {
        let mut log = Log::new();
        log.apply(&occurrence_with_details());
        log.apply(&occurrence(1, 9));
        assert_eq!(log.0.schedule_details(), &details());

        let change = ProgressChange { name: "nightly".parse().unwrap(), progress: successor, appended: None };
        log.apply(&PartitionCommand::Schedules(ScheduleStep { changes: vec![change], batch: None, ..step(2, 9) }));
        assert!(log.0.schedule_details().is_empty());
    }
}

#[test]
fn the_formats_of_a_schedules_progress_details_have_level_6_and_never_change() {
    let mut log = Log::new();
    log.apply(&occurrence_with_details());

    let exported = log.0.positions().encode();
    let mut positions = Positions { end: Offset::ZERO, ..Positions::decode(&exported).unwrap() };
    let jobs = Box::new(positions.take_jobs().unwrap());
    let exported_details = std::mem::take(&mut positions.schedule_details);
    let import = PartitionCommand::ImportStep(ImportStep::PositionsWithDetails(positions, jobs, exported_details));
    let mut copy = Log(PartitionMachine::new(log.0.partition()));
    copy.apply(&import);
    assert_eq!(copy.0.schedule_details(), &details());

    let mut lines = vec![log.0.checkpoint(), exported];
    for command in [occurrence_with_details(), import] {
        let encoded = command.encode();
        assert_eq!((command_level(&encoded), PartitionCommand::decode(&encoded)), (6, Ok(command)));
        lines.push(encoded);
    }
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}
