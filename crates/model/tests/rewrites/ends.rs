//! The record of how messages have ended, and its formats.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_model::level::command_level;
use quorate_model::partition::import::{ImportStep, Positions};
use quorate_model::partition::jobs::{BeginRecorded, JobsStep};
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::partition::subscription::{End, EndsStep, Fate, FilterVersion, Position, SkipReason};
use quorate_model::partition::{Acknowledged, OffsetSet, RouteTransaction, Transaction};
use quorate_model::{Offset, PartitionCommand, Reply, SubscriptionId};

use super::Log;

const WORKERS: SubscriptionId = SubscriptionId::new(7);
const ARCHIVE: SubscriptionId = SubscriptionId::new(8);

fn set(offsets: Range<u64>) -> OffsetSet {
    OffsetSet::from_iter([Offset::new(offsets.start)..Offset::new(offsets.end)])
}

fn at(offset: u64) -> Position {
    Position::at(Offset::new(offset))
}

fn step(step: EndsStep) -> PartitionCommand {
    PartitionCommand::Cleanup(CleanupStep::Ends(step))
}

fn note_filter(subscription: SubscriptionId, filter: &str) -> PartitionCommand {
    step(EndsStep::NoteFilter { subscription, filter: FilterVersion::new(filter, true) })
}

/// A log with three messages, and two subscriptions that have settled none of them.
fn subscribed() -> Log {
    let mut log = Log::new();
    for subscription in [WORKERS, ARCHIVE] {
        log.apply(&PartitionCommand::BeginSubscription { subscription, start: Offset::ZERO, counts_removed: true });
    }
    log
}

/// Settles one message by a transaction of the route `ARCHIVE`, which fails for it if there is an error.
fn route(log: &mut Log, offset: u64, error: Option<&str>, dead_letters: bool) {
    let acknowledged = Some(Acknowledged { subscription: ARCHIVE, generation: 1, positions: vec![at(offset)] });
    let transaction = Transaction { id: (offset + 1).into(), time_ms: 1, acknowledged, batches: Vec::new() };
    let failures = BTreeMap::from_iter(error.map(|error| (at(offset), error.to_owned())));
    let route = RouteTransaction { transaction, copies: Vec::new(), failures, dead_letters };
    assert!(matches!(log.apply(&PartitionCommand::TransactRoute(route)), Reply::Transacted(Ok(_))));
}

fn fates(log: &Log) -> [Fate; 3] {
    [0, 1, 2].map(|offset| log.0.fate(ARCHIVE, Offset::ZERO, at(offset), true))
}

#[test]
fn a_message_that_a_route_failed_never_shows_as_acknowledged_even_before_ends_are_recorded() {
    let mut log = subscribed();
    route(&mut log, 0, Some("refused"), false);
    assert!(log.0.has_missed_end(ARCHIVE, FilterVersion::new("", false), Offset::ZERO));

    log.apply(&note_filter(ARCHIVE, ""));
    route(&mut log, 1, None, false);
    route(&mut log, 2, Some("refused"), false);
    let failed = Fate::Ended(End::Skipped(SkipReason::Failed));
    assert_eq!(fates(&log), [Fate::Unknown, Fate::Ended(End::Acknowledged), failed]);
}

#[test]
fn messages_acknowledged_before_the_record_of_ends_began_still_show_as_acknowledged() {
    let mut log = subscribed();
    route(&mut log, 0, None, false);
    log.apply(&note_filter(ARCHIVE, "priority > 0"));
    route(&mut log, 1, Some("secret"), true);
    assert_eq!(fates(&log), [Fate::Ended(End::Acknowledged), Fate::Ended(End::Dead), Fate::Open(None)]);
    let error = log.0.subscriptions().get(ARCHIVE).unwrap().error_of_dead(Offset::new(1));
    assert_eq!(error, Some((1, "secret".to_owned())));

    assert_eq!(log.0.subscriptions().messages_with_errors(), set(1..2));
    log.apply(&step(EndsStep::DropErrors(set(1..2))));
    assert!(!log.0.checkpoint().windows(6).any(|bytes| bytes == b"secret"));
}

#[test]
fn a_command_names_the_messages_whose_error_texts_it_holds() {
    let mut log = subscribed();
    log.apply(&note_filter(ARCHIVE, ""));
    route(&mut log, 1, Some("secret"), true);
    let mut positions = log.0.positions();
    let import = |positions: &Positions| PartitionCommand::ImportStep(ImportStep::Positions(positions.clone()));
    assert_eq!(import(&positions).messages_with_errors(), Some(set(1..2)));
    positions.subscriptions.remove(&ARCHIVE);
    assert_eq!(import(&positions).messages_with_errors(), Some(OffsetSet::default()));

    let transaction = Transaction { id: 9, time_ms: 1, acknowledged: None, batches: Vec::new() };
    let failures = BTreeMap::from([(at(2), "secret".to_owned())]);
    let failed = RouteTransaction { transaction, copies: Vec::new(), failures, dead_letters: false };
    assert_eq!(PartitionCommand::TransactRoute(failed).messages_with_errors(), Some(set(2..3)));
}

#[test]
fn an_abandoned_job_of_an_old_log_is_unhandled_but_no_new_subscription_gets_it_even_in_a_copy() {
    let mut log = subscribed();
    assert!(log.accepts(CleanupStep::Jobs(JobsStep::Record(true))));
    log.apply(&step(EndsStep::Confirm(OffsetSet::default())));
    route(&mut log, 0, None, false);
    log.apply(&step(EndsStep::Abandon { subscription: WORKERS, owed: set(0..3) }));

    let handled = log.0.jobs().handled.clone().unwrap();
    assert_eq!((handled.unhandled_of(set(0..3)), handled.abandoned), (set(0..3), set(0..1)));
    assert_eq!(log.0.positions().handled.unwrap().unhandled_of(set(0..3)), set(1..3));

    let subscription = SubscriptionId::new(9);
    let begin = BeginRecorded { subscription, start: Offset::new(3), takes_unhandled: Some(Vec::new()) };
    log.apply(&PartitionCommand::BeginRecorded(begin));
    let state = log.0.subscriptions().get(subscription).unwrap();
    assert_eq!([0, 1, 2].map(|offset| state.is_settled(at(offset))), [true, false, false]);
}

#[test]
fn the_formats_of_ends_never_change() {
    let mut log = subscribed();
    assert!(log.accepts(CleanupStep::Jobs(JobsStep::Record(true))));
    route(&mut log, 0, Some("refused"), false);

    let mut lines = Vec::new();
    for command in [
        note_filter(ARCHIVE, "priority > 0"),
        step(EndsStep::Confirm(set(1..2))),
        step(EndsStep::Abandon { subscription: WORKERS, owed: set(0..2) }),
        step(EndsStep::DropLetters { subscription: ARCHIVE, next: 1 }),
        step(EndsStep::DropErrors(set(0..1))),
    ] {
        assert_eq!(command_level(&command.encode()), 6);
        assert_eq!(log.apply(&command), Reply::CleanedUp(true));
        lines.push(command.encode());
    }
    route(&mut log, 2, Some("refused"), false);

    // Released commands decode the exported positions, so nothing may be lost in their encoding.
    let positions = log.0.positions();
    assert_eq!(Positions::decode(&positions.encode()).as_ref(), Ok(&positions));
    lines.extend([log.0.checkpoint(), positions.encode()]);
    insta::assert_snapshot!(lines.iter().map(|bytes| format!("{bytes:x}")).collect::<Vec<_>>().join("\n"));
}
