//! The trace of a redriven message, which passes through the same states more than once.

use std::collections::BTreeMap;

use quorate_model::limits::{REDRIVE_MESSAGES_MAX, REDRIVES_REMEMBERED};
use quorate_model::partition::subscription::deliver::MessageMeta;
use quorate_model::partition::subscription::{
    DeadLetter, Lane, LanePosition, Position, Redrive, RedriveMessage, Retry, Settled, Settlement,
};
use quorate_model::partition::trace::{Event, History};
use quorate_model::{Offset, PartitionCommand};

use crate::exclusions::{Partition, SUBSCRIPTION, failed_route, route};

const MESSAGE: Position = Position::at(Offset::ZERO);

fn settlement(generation: u32) -> Settlement {
    let (settled, retries, dead) = Default::default();
    Settlement { subscription: SUBSCRIPTION, generation, settled, retries, dead, acknowledged: 0, expired: 0 }
}

fn returned() -> PartitionCommand {
    let error = String::new();
    let retry = Retry { attempts: 1, due_ms: 0, first_delivered_ms: 0, bytes: 0, expires_ms: 0, key: None, error };
    PartitionCommand::Settle(Settlement { retries: vec![(MESSAGE, retry)], ..settlement(1) })
}

fn dead() -> PartitionCommand {
    let error = String::new();
    let letter = DeadLetter { offset: MESSAGE.offset(), attempts: 2, first_delivered_ms: 0, returned_ms: 0, error };
    PartitionCommand::Settle(Settlement { dead: vec![(MESSAGE, letter)], ..settlement(1) })
}

fn settled(generation: u32) -> PartitionCommand {
    let mut places = Settled::default();
    places.insert(MESSAGE.place..LanePosition::at(Offset::new(1)));
    PartitionCommand::Settle(Settlement { settled: BTreeMap::from([(Lane::LOG, places)]), ..settlement(generation) })
}

fn redrive_of(position: Position, letters: &[u64], retries_max: u32) -> PartitionCommand {
    let messages = letters.iter().map(|letter| RedriveMessage::new(*letter, position, MessageMeta::default(), None));
    PartitionCommand::Redrive(Redrive { subscription: SUBSCRIPTION, retries_max, messages: messages.collect() })
}

fn redrive(letter: u64) -> PartitionCommand {
    redrive_of(MESSAGE, &[letter], 10)
}

/// So many redrives of another message that the partition forgets all earlier ones.
fn other_redrives() -> Vec<PartitionCommand> {
    let letters = Vec::from_iter((100..).take(REDRIVES_REMEMBERED));
    letters.chunks(REDRIVE_MESSAGES_MAX).map(|it| redrive_of(Position::at(Offset::new(1)), it, 10)).collect()
}

/// Applies the commands, and then reads them only until the history is complete, as a leader does. Returns the events
/// without the deliveries, and the number of commands that were read.
fn trace(commands: &[PartitionCommand]) -> (String, usize) {
    let mut partition = Partition::new();
    for command in commands {
        partition.apply(command);
    }
    let redrives = partition.machine.subscriptions().redrives().of_message(MESSAGE);
    let mut history = History::new(SUBSCRIPTION, MESSAGE, partition.state(), &redrives);
    let mut read = 0;
    while read < commands.len() && !history.is_complete() {
        history.follow(&commands[read]);
        read += 1;
    }

    let names = history.events.iter().filter_map(|(_, event)| match event {
        Event::Delivered(_) => None,
        Event::Returned { .. } => Some("returned"),
        Event::DeadLettered(_) => Some("dead"),
        Event::Redriven => Some("redriven"),
        Event::Seeked(_) => Some("seeked"),
        Event::Settled => Some("settled"),
        Event::Committed => Some("committed"),
        other => panic!("unexpected: {other:?}"),
    });
    (Vec::from_iter(names).join(" "), read)
}

#[test]
fn the_trace_of_a_redriven_message_has_all_its_events() {
    let cases = [
        (vec![dead(), redrive(1)], "dead redriven"),
        (vec![dead(), redrive(1), settled(1)], "dead redriven settled"),
        (vec![returned(), dead(), redrive(1), returned()], "returned dead redriven returned"),
        (vec![dead(), redrive(1), dead(), redrive(2), dead()], "dead redriven dead redriven dead"),
    ];
    for (commands, events) in cases {
        let next_to_others = [&commands[..], &[redrive_of(Position::at(Offset::new(1)), &[99], 10)]].concat();
        assert_eq!(trace(&next_to_others), (events.to_owned(), commands.len()));
        assert_eq!(trace(&[commands, other_redrives()].concat()).0, events, "the redrives are forgotten");
    }
}

#[test]
fn the_trace_shows_a_routes_dead_letter_while_its_redriven_message_waits() {
    assert_eq!(trace(&[failed_route(0, true), redrive(1)]).0, "dead redriven");
}

#[test]
fn a_rejected_transaction_hides_no_attempt_before_a_redrive() {
    // The second transaction is rejected, because the first has settled one of its messages.
    let mut second = route(0).transaction;
    second.acknowledged.as_mut().unwrap().positions.push(Position::at(Offset::new(1)));
    let transactions = [route(1).transaction, second].map(PartitionCommand::Transact);
    let commands = [&transactions[..], &[returned(), dead(), redrive(1)]].concat();
    assert_eq!(trace(&commands).0, "returned dead redriven");
}

#[test]
fn the_trace_shows_the_redrive_of_a_message_that_has_ended_again_after_a_seek() {
    let seek = PartitionCommand::Seek { subscription: SUBSCRIPTION, request: 1, to: Offset::ZERO };
    let mut transaction = route(0).transaction;
    transaction.acknowledged.as_mut().unwrap().generation = 2;
    for (end, name) in [(settled(2), "settled"), (PartitionCommand::Transact(transaction), "committed")] {
        assert_eq!(trace(&[dead(), seek.clone(), end, redrive(1)]).0, format!("dead seeked {name} redriven"));
    }
}

#[test]
fn a_history_can_explain_the_state_although_its_redrive_is_purged_from_the_log() {
    let mut partition = Partition::new();
    for command in [dead(), redrive(1), settled(1)] {
        partition.apply(&command);
    }
    let redrives = partition.machine.subscriptions().redrives().of_message(MESSAGE);
    let mut history = History::new(SUBSCRIPTION, MESSAGE, partition.state(), &redrives);
    history.follow(&settled(1));
    assert_eq!((history.explains_state(), history.is_complete()), (true, false));
}

#[test]
fn the_trace_leaves_out_refused_and_repeated_redrives() {
    let refused = redrive_of(MESSAGE, &[1], 0);
    assert_eq!(
        trace(&[dead(), refused, redrive(2), dead(), redrive(2), redrive(3)]),
        ("dead redriven dead redriven".to_owned(), 6)
    );
    assert_eq!(trace(&[dead(), redrive(1), dead(), redrive(1)]), ("dead redriven dead".to_owned(), 3));
}

#[test]
fn forgotten_redrives_do_not_lengthen_the_search_for_a_message_that_never_failed() {
    assert_eq!(trace(&other_redrives()), (String::new(), 0));
    assert_eq!(trace(&[vec![settled(1)], other_redrives()].concat()), ("settled".to_owned(), 1));
}
