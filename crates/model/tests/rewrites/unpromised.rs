//! The losses of a subscription that begins after a trim has passed its start offset.

use quorate_model::level::command_level;
use quorate_model::partition::jobs::BeginRecorded;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::Accounting;
use quorate_model::{Offset, PartitionCommand, SubscriptionId};

use super::{Log, record};

const LATE: SubscriptionId = SubscriptionId::new(7);

/// A log with six messages, in segments that end at the offsets 3, 4, 5 and 6.
fn segmented() -> Log {
    let mut log = Log::new();
    log.apply(&PartitionCommand::CloseSegment);
    for _ in 0..3 {
        log.apply(&PartitionCommand::Append { time_ms: 1, batch: record().0 });
        log.apply(&PartitionCommand::CloseSegment);
    }
    log
}

fn free(offset: u64) -> CleanupStep {
    CleanupStep::TrimUnpromised { offset: Offset::new(offset), seeks: 0 }
}

/// The messages that a subscription with this start has lost. Asserts that the status before the subscription begins,
/// and each command that can begin it, agree on that number.
fn lost_from(log: &Log, start: u64) -> u64 {
    let start = Offset::new(start);
    let lost = log.0.initial_state(start).tally().lost;
    let recorded = |takes_unhandled| BeginRecorded { subscription: LATE, start, takes_unhandled };

    for begin in [
        PartitionCommand::BeginSubscription { subscription: LATE, start, counts_removed: true },
        PartitionCommand::BeginRecorded(recorded(None)),
        PartitionCommand::BeginRecorded(recorded(Some(Vec::new()))),
    ] {
        let mut begun = Log(log.0.clone());
        begun.apply(&begin);
        let state = begun.0.subscriptions().get(LATE).unwrap();
        assert_eq!((state.tally().lost, state.start()), (lost, start.max(log.0.first_offset())), "{begin:?}");
    }
    lost
}

#[test]
fn messages_that_were_freed_during_the_creation_of_a_subscription_are_not_lost() {
    let mut log = segmented();
    assert!(log.accepts(free(3)) && log.accepts(free(4)));
    assert_eq!([0, 2, 3, 4].map(|start| lost_from(&log, start)), [0; 4]);
}

#[test]
fn messages_that_retention_removes_before_or_after_the_freed_ones_are_lost() {
    let mut log = segmented();
    assert!(log.accepts(free(3)));
    log.apply(&PartitionCommand::TrimTo { offset: Offset::new(4) });
    assert_eq!([0, 3].map(|start| lost_from(&log, start)), [1, 1]);

    assert!(log.accepts(free(5)));
    assert!(lost_from(&log, 3) > 0, "the second range covers the message that retention has removed");
    assert_eq!(lost_from(&log, 4), 0);
}

#[test]
fn messages_that_a_client_has_removed_stay_lost_when_their_segment_is_freed() {
    let mut log = segmented();
    let removed = Offset::ZERO..Offset::new(3);
    log.apply(&PartitionCommand::Account(Accounting::RemoveBefore { removed, lost: Vec::new() }));
    assert!(log.accepts(free(3)));
    assert_eq!(lost_from(&log, 0), 3);
}

#[test]
fn a_trim_of_an_earlier_feature_level_still_counts_as_a_loss() {
    let mut log = segmented();
    assert!(!log.accepts(CleanupStep::TrimUnpromised { offset: Offset::new(3), seeks: 1 }), "a trim ignores a seek");
    assert!(log.accepts(CleanupStep::TrimSettled { offset: Offset::new(3), seeks: 0 }));
    assert_eq!(lost_from(&log, 0), 3);
}

#[test]
fn the_formats_of_unpromised_messages_never_change() {
    let mut log = segmented();
    let command = PartitionCommand::Cleanup(free(3));
    log.apply(&command);

    assert_eq!(command_level(&command.encode()), 6);
    insta::assert_snapshot!(format!("{:x}\n{:x}", command.encode(), log.0.checkpoint()));
}
