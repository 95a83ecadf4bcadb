//! Pauses, the circuit breaker, immediate dead letters and redrives, with a dispatcher and its state machine.

use std::collections::BTreeMap;

use quorate_model::controls::BreakerPolicy;
use quorate_model::partition::subscription::deliver::{
    BreakerState, Candidate, Credits, Delivery, DeliverySettings, DispatchLimits, Dispatcher, LeaseId, MessageMeta,
    NextRead, Return, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{
    KeyHash, Lane, LanePosition, Position, Redrive, RedriveMessage, SubscriptionState,
};
use quorate_model::{
    Codec, Offset, PartitionCommand, PartitionId, PartitionMachine, Record, RecordBatchBuilder, RetryPolicy,
    SubscriptionId, TopicId,
};

use crate::checkpoint_formats::up_to_redrives;

const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(1);
const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const INTERVAL_MS: u64 = 30_000;

/// Credit for this many messages.
struct Prefetch(usize);

impl Credits for Prefetch {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        self.0.checked_sub(1).map(|left| self.0 = left).is_some()
    }
}

/// A leader with one subscriber.
struct Leader {
    machine: PartitionMachine,
    dispatcher: Dispatcher,
    settings: DeliverySettings,
    /// Messages have one of this many keys, by their offset.
    keys: u64,
    prefetch: usize,
    now_ms: u64,
    /// The offsets that the handler has acknowledged, in order.
    handled: Vec<u64>,
}

impl Leader {
    fn new(max_attempts: u32, keys: u64, prefetch: usize) -> Self {
        let retry = RetryPolicy::Immediate;
        let max_attempts = Some(max_attempts);
        let settings = DeliverySettings { ack_deadline_ms: 1_000, retry, max_attempts, ordered: keys > 0 };
        let machine = PartitionMachine::new(PARTITION);
        let state = SubscriptionState::new(Offset::ZERO);
        let dispatcher = Dispatcher::new(SUBSCRIPTION, settings.clone(), DispatchLimits::among(1), &state, LeaseId(1));
        let mut leader = Self { machine, dispatcher, settings, keys, prefetch, now_ms: 1, handled: Vec::new() };
        let subscription = SUBSCRIPTION;
        let start = Offset::ZERO;
        leader.apply(PartitionCommand::BeginSubscription { subscription, start, counts_removed: true });
        leader.fail_over();
        leader
    }

    fn fail_over(&mut self) {
        self.machine = PartitionMachine::restore(PARTITION, &self.machine.checkpoint()).unwrap();
        let limits = DispatchLimits::among(1);
        let first = LeaseId(self.now_ms << 20);
        self.dispatcher = Dispatcher::new(SUBSCRIPTION, self.settings.clone(), limits, self.state(), first);
        self.dispatcher.set_controls(false, Some(BreakerPolicy::default()), self.now_ms);
        self.dispatcher.join(SessionId(1));
    }

    fn state(&self) -> &SubscriptionState {
        self.machine.subscriptions().get(SUBSCRIPTION).unwrap()
    }

    fn apply(&mut self, command: PartitionCommand) {
        self.machine.apply(self.machine.last_index().map_or(0, |last| last + 1), command);
    }

    fn publish(&mut self, count: u64) {
        let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, None);
        (0..count).for_each(|_| batch.push(Record::default()).unwrap());
        self.apply(PartitionCommand::Append { time_ms: 0, batch: batch.build().unwrap().bytes().clone() });
    }

    fn candidate(&self, offset: u64) -> Candidate {
        let key = offset.checked_rem(self.keys).map(KeyHash);
        Candidate { place: LanePosition::at(Offset::new(offset)), meta: MessageMeta::default(), key }
    }

    fn take(&mut self) -> Vec<Delivery> {
        self.dispatcher.set_end(Lane::LOG, LanePosition::at(self.machine.next_offset()));
        if let Some(NextRead::Lane { from, upto }) = self.dispatcher.wants() {
            let all = Vec::from_iter((from.offset().get()..upto.offset.get()).map(|offset| self.candidate(offset)));
            self.dispatcher.offer(Lane::LOG, from.place..upto, &all);
        }
        self.dispatcher.take(self.now_ms, &mut Prefetch(self.prefetch), |_| false)
    }

    fn nack(&mut self, delivery: &Delivery, returned: Return) {
        self.dispatcher.nack(Some(delivery.lease), delivery.position, returned, self.now_ms, 0, WaiterId(0));
    }

    fn commit(&mut self) {
        if let Some(settlement) = self.dispatcher.settlement(true) {
            self.apply(PartitionCommand::Settle(settlement));
            self.dispatcher.confirmed();
        }
    }

    /// Runs a handler for some time, in steps of 100 ms. Returns the number of deliveries.
    fn run(&mut self, ms: u64, succeeds: impl Fn(u64) -> bool) -> usize {
        let mut count = 0;
        for _ in 0..ms / 100 {
            self.now_ms += 100;
            for delivery in self.take() {
                count += 1;
                let offset = delivery.position.offset().get();
                if succeeds(offset) {
                    self.dispatcher.acknowledge(Some(delivery.lease), delivery.position, WaiterId(0));
                    self.handled.push(offset);
                } else {
                    self.nack(&delivery, failure());
                }
            }
            self.commit();
        }
        count
    }

    fn dead(&self) -> Vec<u64> {
        self.state().outbox().letters().map(|(_, letter)| letter.offset.get()).collect()
    }

    fn is_open(&self) -> bool {
        matches!(self.dispatcher.gauges().breaker, BreakerState::Open { .. })
    }

    /// Redrives messages, each with the id of its dead letter.
    fn redrive(&mut self, letters: &[(u64, u64)], retries_max: u32) {
        let seen = self.machine.subscriptions().redrives().count();
        let messages = letters.iter().map(|(letter, offset)| {
            let Candidate { meta, key, .. } = self.candidate(*offset);
            RedriveMessage::new(*letter, Position::at(Offset::new(*offset)), meta, key)
        });
        let messages = messages.collect();
        self.apply(PartitionCommand::Redrive(Redrive { subscription: SUBSCRIPTION, retries_max, messages }));
        for (position, retry) in self.machine.subscriptions().redriven_since(SUBSCRIPTION, seen).unwrap() {
            self.dispatcher.redrive(position, retry);
        }
    }
}

fn failure() -> Return {
    Return::Failed { pause_ms: None, error: String::new() }
}

#[test]
fn an_outage_makes_no_dead_letter_with_any_attempts_order_prefetch_or_failover() {
    for (attempts, keys, prefetch) in [(1, 0, 1), (1, 0, 100), (5, 0, 1), (5, 0, 100), (1, 7, 1), (3, 7, 100)] {
        let case = format!("{attempts} attempts, {keys} keys, prefetch {prefetch}");
        let mut leader = Leader::new(attempts, keys, prefetch);
        leader.publish(40);
        leader.run(5_000, |_| true);
        leader.publish(60);
        // If there are fewer keys than half of the breaker's window, too few different messages can fail. The breaker
        // then opens only once the earlier successes have left the window.
        leader.run(2 * INTERVAL_MS, |_| false);
        assert!(leader.is_open(), "{case}");
        assert_eq!(leader.run(10 * INTERVAL_MS, |_| false), 10, "{case}: one probe per interval");
        leader.fail_over();
        leader.run(10 * INTERVAL_MS, |_| false);
        assert!(leader.is_open() && leader.dead().is_empty(), "{case}: {:?}", leader.dead());

        // The first message of the backlog is poison. It doesn't keep the breaker open.
        leader.run(4 * INTERVAL_MS, |offset| offset != 40);
        assert_eq!((leader.dead(), leader.handled.len(), leader.is_open()), (vec![40], 99, false), "{case}");
        let mut last = BTreeMap::new();
        let in_order =
            |offset: &u64| offset.checked_rem(keys).is_none_or(|key| last.insert(key, *offset) < Some(*offset));
        assert!(leader.handled.iter().all(in_order), "{case}: {:?}", leader.handled);
    }
}

#[test]
fn a_poison_message_waits_for_one_more_attempt_only_if_nothing_else_succeeds() {
    let mut leader = Leader::new(3, 0, 10);
    leader.publish(1);
    assert_eq!((leader.run(INTERVAL_MS, |_| false), leader.dead()), (3, vec![]));
    assert_eq!((leader.run(200, |_| false), leader.dead()), (1, vec![0]));

    leader.publish(1);
    leader.run(100, |_| false);
    leader.publish(1);
    leader.run(200, |offset| offset == 2);
    assert_eq!((leader.dead(), leader.is_open()), (vec![0, 1], false));
}

#[test]
fn a_burst_of_poison_messages_opens_the_breaker_and_still_becomes_dead_letters() {
    let mut leader = Leader::new(3, 0, 100);
    leader.publish(8);
    leader.run(1_000, |_| false);
    assert!(leader.is_open());
    leader.publish(30);
    leader.run(8 * INTERVAL_MS, |offset| offset >= 8);
    assert_eq!((leader.dead().len(), leader.handled.len(), leader.is_open()), (8, 30, false));
}

#[test]
fn a_paused_subscription_delivers_nothing_and_counts_no_attempts_but_accepts_acks_and_dead_letters() {
    let mut leader = Leader::new(1, 0, 4);
    leader.publish(5);
    let out = leader.take();
    leader.dispatcher.set_controls(true, None, 1);
    leader.dispatcher.acknowledge(Some(out[0].lease), out[0].position, WaiterId(0));
    leader.nack(&out[1], Return::DeadLetter { error: "malformed".to_owned() });
    leader.nack(&out[2], failure());
    leader.dispatcher.expire(5_000, || 0);
    assert!(!leader.dispatcher.has_ready(5_000));
    assert_eq!((leader.run(5_000, |_| true), leader.dead()), (0, vec![1]));
    leader.dispatcher.set_controls(false, None, 5_001);
    let again = Vec::from_iter(leader.take().iter().map(|it| (it.position.offset().get(), it.attempt)));
    assert_eq!(again, [(2, 1), (3, 1), (4, 1)]);
}

#[test]
fn a_redrive_delivers_once_per_dead_letter_in_key_order_and_within_its_limit() {
    let mut leader = Leader::new(1, 1, 10);
    leader.dispatcher.set_controls(false, None, 1);
    leader.publish(4);
    leader.run(1_000, |offset| offset == 3);
    assert_eq!(leader.dead(), [0, 1, 2]);

    leader.redrive(&[(10, 0), (11, 1), (12, 2), (13, 99)], 2);
    assert_eq!(Vec::from_iter(leader.machine.subscriptions().redrives().letters(SUBSCRIPTION)), [10, 11]);
    let first = leader.take();
    assert_eq!(Vec::from_iter(first.iter().map(|it| (it.position.offset().get(), it.attempt))), [(0, 1)]);
    leader.fail_over();
    leader.run(1_000, |_| true);
    // A repeated request, after the first two messages were acknowledged.
    leader.redrive(&[(10, 0), (11, 1), (12, 2)], 2);
    leader.run(1_000, |_| true);
    assert_eq!(leader.handled, [3, 0, 1, 2]);
    assert_eq!(leader.state().snapshot().intervals(), 1);

    let checkpoint = leader.machine.checkpoint();
    let remembered = [3, 3, 1, 0, 0, 0, 0, 10, 1, 0, 0, 0, 1, 11, 1, 0, 0, 0, 2, 12];
    assert!(up_to_redrives(&checkpoint).ends_with(&remembered), "{checkpoint:?}");
    let message = RedriveMessage::new(5, Position::at(Offset::new(6)), MessageMeta::default(), Some(KeyHash(7)));
    let command =
        PartitionCommand::Redrive(Redrive { subscription: SUBSCRIPTION, retries_max: 2, messages: vec![message] });
    assert_eq!(command.encode()[..], [37, 1, 2, 1, 5, 0, 0, 0, 6, 0, 0, 1, 7]);
}

#[test]
fn the_breaker_closes_when_good_messages_wait_behind_a_burst_of_bad_ones() {
    for keys in [0, 1_000] {
        let mut leader = Leader::new(2, keys, 10);
        leader.publish(250);
        leader.run(4 * INTERVAL_MS, |offset| offset >= 200);
        assert_eq!((leader.handled.len(), leader.dead().len(), leader.is_open()), (50, 200, false));

        leader.publish(100);
        leader.run(10 * INTERVAL_MS, |_| false);
        assert_eq!((leader.dead().len(), leader.is_open()), (200, true), "an outage still opens it");
    }
}
