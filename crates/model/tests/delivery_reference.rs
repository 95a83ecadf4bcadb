//! Compares the dispatcher and the partition state machine with a naive reference model, using a simulated clock.

mod commands;
mod reading;
mod reference;
mod world;

use proptest::prelude::{ProptestConfig, proptest};
use quorate_model::partition::subscription::deliver::SessionId;
use quorate_model::partition::subscription::{Lane, LanePosition};
use quorate_model::partition::trace::{Event, History};

use commands::{Program, any_program};
use reference::SettledAs;
use world::{SUBSCRIPTION, World};

/// Delivers and acknowledges all remaining messages, without further faults. The clock advances only to timers of the
/// dispatcher or the delayed-message index, so a missing timer leaves a message undelivered.
fn drain(world: &mut World) {
    world.commit();
    if world.program.ends_with_failover {
        world.fail(true, false);
    }
    for _ in 0..10_000 {
        world.grant(SessionId(99), 1_000);
        world.turn_and_acknowledge();
        world.propose(true);
        world.commit();
        world.send_letter();
        if !world.goes_on() {
            return;
        }
    }
    panic!("it never ends: {:?}", world.dispatcher);
}

/// Asserts that all messages are settled, as one interval per priority lane, and that no work is pending.
fn check_end(world: &mut World) {
    let state = world.state();
    for message in &world.reference.messages {
        assert!(state.is_settled(message.position), "left over: {message:?}");
    }
    assert!(state.retries().is_empty() && state.outbox().is_empty());
    for (lane, settled) in state.lanes() {
        assert!(settled.len() <= 1, "{lane:?}: {:?}", settled.intervals().collect::<Vec<_>>());
    }
    let end = LanePosition::at(world.partition().next_offset());
    assert!(state.lanes()[&Lane::LOG].floor() >= end);
    let gauges = world.dispatcher.gauges();
    assert_eq!((gauges.in_flight, gauges.scheduled, gauges.ready), (0, 0, 0));
    assert_eq!((world.dispatcher.wants(), world.dispatcher.next_due_ms(0)), (None, None));
    assert!(!world.dispatcher.has_pending() && !world.dispatcher.has_ready(u64::MAX));
}

/// Asserts that each message's trace since the last seek has the reference model's failure count and outcome.
fn check_traces(world: &World) {
    for message in world.reference.messages.iter().filter(|it| it.position.offset() >= world.state().start()) {
        let redrives = world.partition().subscriptions().redrives().of_message(message.position);
        let mut history = History::new(SUBSCRIPTION, message.position, world.state(), &redrives);
        world.log.iter().for_each(|command| history.follow(command));
        let events: Vec<_> =
            history.events.iter().rev().map(|(_, it)| it).take_while(|it| !matches!(it, Event::Seeked(_))).collect();
        let failed = events.iter().filter(|it| matches!(it, Event::Returned { .. } | Event::DeadLettered(_))).count();
        let end = match events.first() {
            Some(Event::Acknowledged) => Some(SettledAs::Acknowledged),
            Some(Event::DeadLettered(_)) => Some(SettledAs::Dead),
            // The reference also counts an ack that arrives after the message has expired.
            Some(Event::Expired) if message.has_expired(world.now_ms) => {
                message.certain.settled.filter(|why| *why == SettledAs::Acknowledged)
            }
            _ => None,
        };
        assert_eq!((end, failed), (message.certain.settled, message.certain.failed as usize), "{history:?}");
        assert!(
            history.is_complete() && history.events.iter().filter_map(|(time, _)| *time).is_sorted(),
            "{history:?}"
        );
    }
}

fn run(program: Program) {
    let mut world = World::new(program);
    for command in world.program.commands.clone() {
        world.run(&command);
        assert_eq!(world.dispatcher.check_invariants(), Ok(()));
    }
    drain(&mut world);
    check_end(&mut world);
    check_traces(&world);
}

/// The proptest configuration. `PROPTEST_CASES` can raise the number of cases, but not lower it.
fn config() -> ProptestConfig {
    let config = ProptestConfig::default();
    ProptestConfig { cases: config.cases.max(15_000), max_shrink_iters: 20_000, ..config }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn deliveries_and_settlements_match_the_reference_model(program in any_program(120)) {
        run(program);
    }
}
