//! Leases across transfers of leadership, with a dispatcher and its state machine.

use std::collections::BTreeMap;

use proptest::prelude::{any, proptest};
use quorate_model::partition::subscription::deliver::{
    Candidate, Credits, Delivery, DeliverySettings, DispatchLimits, Dispatcher, LeaseId, MessageMeta, NextRead,
    Outcome, Return, SessionId, TransferredLeases, WaiterId,
};
use quorate_model::partition::subscription::{KeyHash, Lane, LanePosition, SubscriptionState};
use quorate_model::{
    Codec, Offset, PartitionCommand, PartitionId, PartitionMachine, Record, RecordBatchBuilder, RetryPolicy,
    SubscriptionId, TopicId,
};

const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(1);
const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
const SESSION: SessionId = SessionId(1);
const DEADLINE_MS: u64 = 60_000;

/// Credit for this many messages.
struct Prefetch(usize);

impl Credits for Prefetch {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        self.0.checked_sub(1).map(|left| self.0 = left).is_some()
    }
}

/// A partition's current leader, with one subscriber that keeps its leases.
struct Leader {
    machine: PartitionMachine,
    dispatcher: Dispatcher,
    /// Messages have one of this many keys, by their offset. 0: the subscription is unordered.
    keys: u64,
    now_ms: u64,
}

fn dispatcher(keys: u64, state: &SubscriptionState) -> Dispatcher {
    let retry = RetryPolicy::Immediate;
    let settings = DeliverySettings { ack_deadline_ms: DEADLINE_MS, retry, max_attempts: None, ordered: keys > 0 };
    let mut dispatcher = Dispatcher::new(SUBSCRIPTION, settings, DispatchLimits::among(1), state, LeaseId(1));
    dispatcher.join_prefetching(SESSION);
    dispatcher.keep_leases(SESSION, true);
    dispatcher
}

fn failed() -> Return {
    Return::Failed { pause_ms: None, error: "failed".to_owned() }
}

impl Leader {
    fn new(messages: u64, keys: u64) -> Self {
        let machine = PartitionMachine::new(PARTITION);
        let dispatcher = dispatcher(keys, &SubscriptionState::new(Offset::ZERO));
        let mut leader = Self { machine, dispatcher, keys, now_ms: 1 };
        let start = Offset::ZERO;
        leader.apply(PartitionCommand::BeginSubscription { subscription: SUBSCRIPTION, start, counts_removed: true });
        let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, None);
        (0..messages).for_each(|_| batch.push(Record::default()).unwrap());
        leader.apply(PartitionCommand::Append { time_ms: 0, batch: batch.build().unwrap().bytes().clone() });
        leader
    }

    fn apply(&mut self, command: PartitionCommand) {
        self.machine.apply(self.machine.last_index().map_or(0, |last| last + 1), command);
    }

    fn commit(&mut self) {
        while let Some(settlement) = self.dispatcher.settlement(true) {
            self.apply(PartitionCommand::Settle(settlement));
            self.dispatcher.confirmed();
        }
        self.dispatcher.check_invariants().unwrap();
    }

    fn transfer(&mut self) {
        self.commit();
        let leases = self.dispatcher.transferred_leases(self.now_ms).map(|it| it.encode());
        self.dispatcher = dispatcher(self.keys, self.machine.subscriptions().get(SUBSCRIPTION).unwrap());
        if let Some(leases) = leases {
            self.dispatcher.continue_leases(TransferredLeases::decode(&leases).unwrap(), self.now_ms);
        }
    }

    /// Reads at most `read` messages, and delivers at most `credit`. `matches` says whether the filter matches all of
    /// the messages that are read, or none.
    fn take_matching(&mut self, read: u64, credit: usize, matches: bool) -> Vec<Delivery> {
        self.dispatcher.set_end(Lane::LOG, LanePosition::at(self.machine.next_offset()));
        if let Some(NextRead::Lane { from, upto }) = self.dispatcher.wants() {
            let from = from.offset().get();
            let place = |offset| LanePosition::at(Offset::new(offset));
            let end = upto.offset.get().min(from + read);
            let candidate = |offset: u64| Candidate {
                place: place(offset),
                meta: MessageMeta::default(),
                key: offset.checked_rem(self.keys).map(KeyHash),
            };
            let candidates = Vec::from_iter((from..end).filter(|_| matches).map(candidate));
            self.dispatcher.offer(Lane::LOG, place(from)..place(end), &candidates);
        }
        self.dispatcher.take(self.now_ms, &mut Prefetch(credit), |_| false)
    }

    fn take(&mut self) -> Vec<Delivery> {
        self.take_matching(1_000, 1_000, true)
    }

    /// Acks a delivery, or returns it.
    fn settle(&mut self, Delivery { lease, position, .. }: &Delivery, returned: Option<Return>) -> Outcome {
        match returned {
            None => self.dispatcher.acknowledge(Some(*lease), *position, WaiterId(0)),
            Some(returned) => self.dispatcher.nack(Some(*lease), *position, returned, self.now_ms, 0, WaiterId(0)),
        }
        self.commit();
        self.dispatcher.answers().pop().unwrap().outcome
    }
}

fn attempts(deliveries: &[Delivery]) -> Vec<(u64, u32)> {
    deliveries.iter().map(|it| (it.position.offset().get(), it.attempt)).collect()
}

#[test]
fn a_transferred_lease_ends_by_its_ack_its_nack_or_its_deadline() {
    let mut leader = Leader::new(4, 0);
    let held = leader.take();
    leader.dispatcher.begin(SESSION, held[2].lease);
    (0..2).for_each(|_| leader.transfer());
    assert!(held.iter().all(|it| leader.dispatcher.is_transferred(it.lease)));
    assert_eq!(leader.take(), []);
    assert_eq!([leader.settle(&held[0], None), leader.settle(&held[1], Some(failed()))], [Outcome::Done; 2]);
    let again = leader.take();
    assert_eq!(attempts(&again), [(1, 2)]);
    assert!(!leader.dispatcher.is_transferred(again[0].lease));
    assert_eq!([leader.settle(&held[1], None), leader.settle(&again[0], None)], [Outcome::LeaseLost, Outcome::Done]);
    assert_eq!(leader.dispatcher.expire(DEADLINE_MS, || 0), 0);
    leader.now_ms = 2 * DEADLINE_MS;
    leader.dispatcher.expire(leader.now_ms, || 0);
    leader.commit();
    assert_eq!(attempts(&leader.take()), [(2, 2), (3, 1)], "a prefetched message costs no attempt");
}

#[test]
fn leases_are_not_transferred_unless_their_session_asked_to_keep_them() {
    let mut leader = Leader::new(1, 0);
    leader.dispatcher.leave(SESSION, false, 0);
    leader.dispatcher.join(SESSION);
    assert_eq!((leader.take().len(), leader.dispatcher.transferred_leases(1)), (1, None));
}

#[test]
fn a_changed_filter_does_not_skip_a_message_in_flight() {
    let mut leader = Leader::new(3, 0);
    let held = leader.take_matching(3, 1, true);
    leader.transfer();
    assert_eq!(leader.take_matching(3, 3, false), []);
    assert_eq!(leader.settle(&held[0], None), Outcome::Done);
}

#[test]
fn the_encoding_of_transferred_leases_never_changes() {
    let mut leader = Leader::new(1, 1);
    leader.take();
    let encoded = leader.dispatcher.transferred_leases(1).unwrap().encode();
    assert_eq!(encoded[..], [1, 1, 2, 1, 1, 0, 0, 0, 0, 1, 251, 72, 238, 1, 1, 0, 0, 0, 1, 0, 0, 0, 1, 0]);
}

proptest! {
    /// The worker settles the oldest message that it holds of a key, and drops the later ones after a nack.
    #[test]
    fn transfers_repeat_no_delivery_and_keep_the_order_of_keys(
        keys in 0u64..4,
        steps in proptest::collection::vec(any::<(u8, u8)>(), 0..120),
    ) {
        const MESSAGES: u64 = 24;
        let mut leader = Leader::new(MESSAGES, keys);
        let mut held = Vec::<Delivery>::new();
        let mut handled = Vec::new();
        let key_of = |it: &Delivery| it.position.offset().get().checked_rem(keys).unwrap_or(it.position.offset().get());
        let rest = [(0, 255), (7, 0)].into_iter().cycle().take(8 * MESSAGES as usize);
        for (step, choice) in steps.into_iter().chain(rest) {
            match step % 8 {
                0 | 1 => {
                    for delivery in leader.take_matching(u64::from(choice % 8) + 1, usize::from(choice / 32) + 1, true) {
                        assert!(held.iter().all(|it| it.position != delivery.position), "{delivery:?} is in flight");
                        held.push(delivery);
                    }
                }
                2 => leader.transfer(),
                _ if held.is_empty() => {}
                action => {
                    let key = key_of(&held[usize::from(choice) % held.len()]);
                    let delivery = held.remove(held.iter().position(|it| key_of(it) == key).unwrap());
                    let returned = [(3, failed()), (4, Return::Untouched)].into_iter().find(|it| it.0 == action);
                    match returned {
                        Some(_) => held.retain(|it| key_of(it) != key),
                        None => handled.push((key, delivery.position.offset().get())),
                    }
                    assert_eq!(leader.settle(&delivery, returned.map(|it| it.1)), Outcome::Done);
                }
            }
        }
        let mut last = BTreeMap::new();
        assert!(handled.iter().all(|(key, offset)| last.insert(*key, *offset) < Some(*offset)), "{handled:?}");
        assert_eq!(handled.len() as u64, MESSAGES);
    }
}

#[test]
fn gauges_count_the_kept_leases_until_they_end_also_without_their_session() {
    let mut leader = Leader::new(3, 0);
    let kept = leader.take_matching(1_000, 2, true);
    leader.dispatcher.detach(SESSION);
    leader.dispatcher.join_pulling(SessionId(2));
    assert_eq!(leader.take().len(), 1);

    let gauges = leader.dispatcher.gauges();
    assert_eq!((gauges.in_flight, gauges.kept_leases), (3, 2));

    leader.dispatcher.acknowledge(Some(kept[0].lease), kept[0].position, WaiterId(0));
    assert_eq!(leader.dispatcher.gauges().kept_leases, 1);
}
