use super::*;

struct UnlimitedCredit;

impl Credits for UnlimitedCredit {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        true
    }
}

/// A timer for an overdue retry without subscribers would always be due, and make the dispatch loop spin.
#[test]
fn an_overdue_retry_without_subscribers_sets_no_timer() {
    let retry = RetryPolicy::Fixed { pause_ms: 100 };
    let rules = DeliverySettings { ack_deadline_ms: 1_000, retry, ordered: false, max_attempts: None };
    let bounds = DispatchLimits::among(1);
    let state = SubscriptionState::new(Offset::ZERO);
    let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, bounds, &state, LeaseId(1));
    dispatcher.join(SessionId(1));
    let place = LanePosition::at(Offset::ZERO);
    let meta = MessageMeta { bytes: 1, expires_ms: 0 };
    dispatcher.offer(Lane::LOG, place..place.next(), &[Candidate { place, meta, key: None }]);
    assert_eq!(dispatcher.take(5, &mut UnlimitedCredit, |_| false).len(), 1);
    dispatcher.leave(SessionId(1), true, 10);
    assert!(dispatcher.settlement(false).is_some());
    dispatcher.confirmed();
    assert_eq!(dispatcher.next_due_ms(9), Some(10));
    assert_eq!(dispatcher.next_due_ms(10), None);
}

#[test]
fn an_ordered_ack_waits_for_earlier_messages_and_is_dropped_if_they_time_out() {
    for is_first_acked in [true, false] {
        let rules = DeliverySettings {
            ack_deadline_ms: 1_000,
            retry: RetryPolicy::Immediate,
            ordered: true,
            max_attempts: None,
        };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher =
            Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
        dispatcher.join_prefetching(SessionId(1));

        let place = |at| LanePosition::at(Offset::new(at));
        let meta = MessageMeta { bytes: 5, expires_ms: 0 };
        let all = [0, 1, 2].map(|at| Candidate { place: place(at), meta, key: KeyHash::of(b"k") });
        dispatcher.offer(Lane::LOG, place(0)..place(3), &all);
        let out = dispatcher.take(0, &mut UnlimitedCredit, |_| false);

        assert!(!dispatcher.acknowledge_in_order(Some(out[1].lease), out[1].position, WaiterId(1)));
        assert_eq!(dispatcher.in_flight(SessionId(1)), (3, 15));

        if is_first_acked {
            // The lease with the deferred ack survives its own deadline.
            [&out[0], &out[2]]
                .into_iter()
                .for_each(|it| dispatcher.extend(Some(it.lease), it.position, 5_000, WaiterId(0)));
            dispatcher.expire(1_000, || 0);
            assert!(dispatcher.acknowledge_in_order(Some(out[0].lease), out[0].position, WaiterId(2)));
        } else {
            dispatcher.expire(1_000, || 0);
        }

        assert!(dispatcher.acknowledge_in_order(Some(out[2].lease), out[2].position, WaiterId(3)));
        assert_eq!(dispatcher.in_flight(SessionId(1)), (0, 0));
        let acknowledged = dispatcher.settlement(true).map_or(0, |settlement| settlement.acknowledged);
        dispatcher.confirmed();
        let redelivered = dispatcher.take(1_000, &mut UnlimitedCredit, |_| false).len();
        assert_eq!((acknowledged, redelivered), if is_first_acked { (3, 0) } else { (0, 3) });
    }
}

/// Returns a dispatcher that has delivered `count` messages of one ordering key to one session of an SDK.
fn with_deliveries(count: u64, max_attempts: Option<u32>) -> (Dispatcher, Vec<Delivery>) {
    let rules = DeliverySettings { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered: true, max_attempts };
    let state = SubscriptionState::new(Offset::ZERO);
    let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
    let place = |at| LanePosition::at(Offset::new(at));
    let candidate = |at| Candidate { place: place(at), meta: MessageMeta::default(), key: KeyHash::of(b"k") };
    dispatcher.offer(Lane::LOG, place(0)..place(count), &Vec::from_iter((0..count).map(candidate)));
    let deliveries = deliver_again(&mut dispatcher, 0);
    (dispatcher, deliveries)
}

/// Commits the pending changes, and delivers to a session whose application takes everything at once.
fn deliver_again(dispatcher: &mut Dispatcher, now_ms: u64) -> Vec<Delivery> {
    dispatcher.settlement(true);
    dispatcher.confirmed();
    dispatcher.join_prefetching(SessionId(1));
    dispatcher.identify(SessionId(1), ConsumerId(1), false);
    let deliveries = dispatcher.take(now_ms, &mut UnlimitedCredit, |_| false);
    deliveries.iter().for_each(|delivery| dispatcher.begin(SessionId(1), delivery.lease));
    deliveries
}

/// Offers the next messages of the key of [`with_deliveries`].
fn offer_more(dispatcher: &mut Dispatcher, offsets: std::ops::Range<u64>, bytes: u32) {
    let place = |at| LanePosition::at(Offset::new(at));
    let meta = MessageMeta { bytes, expires_ms: 0 };
    let candidates =
        Vec::from_iter(offsets.clone().map(|at| Candidate { place: place(at), meta, key: KeyHash::of(b"k") }));
    dispatcher.offer(Lane::LOG, place(offsets.start)..place(offsets.end), &candidates);
}

#[test]
fn a_message_follows_those_of_its_key_in_flight_only_while_they_succeed_and_for_a_limited_time() {
    for (event, now_ms, follows) in
        [("ack", 999, true), ("ack", 1_000, false), ("nothing", 0, false), ("nack", 0, false)]
    {
        let (mut dispatcher, out) = with_deliveries(3, None);
        offer_more(&mut dispatcher, 3..4, 0);
        if event != "nothing" {
            dispatcher.acknowledge(Some(out[0].lease), out[0].position, WaiterId(1));
        }
        if event == "nack" {
            dispatcher.nack(Some(out[2].lease), out[2].position, Return::Untouched, 0, 0, WaiterId(2));
        }
        let orders = Vec::from_iter(deliver_again(&mut dispatcher, now_ms).iter().map(|delivery| delivery.key_order));
        assert_eq!(orders, Vec::from_iter(follows.then_some(KeyOrder::Next)), "{event} at {now_ms}");
    }
}

#[test]
fn a_key_that_becomes_free_moves_only_its_first_message_to_the_ready_queue() {
    let (mut dispatcher, out) = with_deliveries(1, None);
    offer_more(&mut dispatcher, 1..201, 0);
    dispatcher.acknowledge(Some(out[0].lease), out[0].position, WaiterId(1));
    assert!(dispatcher.has_pending_keys());
    dispatcher.settlement(true);
    dispatcher.confirmed();

    let gauges = dispatcher.gauges();
    assert_eq!((dispatcher.ready.len(), gauges.ready, gauges.waiting_for_key), (1, 200, 0));
    assert_eq!(deliver_again(&mut dispatcher, 0).len(), KeyLimits::LIMITS.batch);
}

#[test]
fn large_messages_are_not_read_far_ahead() {
    let (mut dispatcher, _) = with_deliveries(0, None);
    dispatcher.set_end(Lane::LOG, LanePosition::at(Offset::new(100)));
    offer_more(&mut dispatcher, 0..1, 600_000);
    assert!(dispatcher.wants().is_some());
    offer_more(&mut dispatcher, 1..2, 600_000);
    assert_eq!(dispatcher.wants(), None);
    assert_eq!(deliver_again(&mut dispatcher, 0).len(), 2);
    assert!(dispatcher.wants().is_some());
}

#[test]
fn a_late_ack_is_refused_if_an_earlier_message_of_its_key_was_unfinished() {
    for cause in ["expiry", "lost session", "expiry of the later lease"] {
        let (mut dispatcher, out) = with_deliveries(2, None);
        if cause == "expiry of the later lease" {
            dispatcher.extend(Some(out[0].lease), out[0].position, 5_000, WaiterId(0));
            dispatcher.answers();
        }
        if cause == "lost session" {
            dispatcher.leave(SessionId(1), true, 1_000);
        } else {
            dispatcher.expire(1_000, || 0);
        }

        dispatcher.acknowledge(Some(out[1].lease), out[1].position, WaiterId(1));
        assert_eq!(dispatcher.answers(), [Answer { waiter: WaiterId(1), outcome: Outcome::LeaseLost }], "{cause}");
        dispatcher.acknowledge(Some(out[0].lease), out[0].position, WaiterId(2));
        let again = Vec::from_iter(deliver_again(&mut dispatcher, 1_000).iter().map(|delivery| delivery.position));
        assert_eq!(again, [out[1].position], "{cause}: the ack of the key's first message counts");
    }
}

#[test]
fn a_retry_runs_alone_only_after_an_attempt_without_an_answer() {
    let (mut dispatcher, out) = with_deliveries(1, Some(5));
    let mut last = out[0].clone();
    let mut seen = vec![(last.run_alone, last.attempts_left)];
    for nack in [Some(""), Some("declined"), None, Some("")] {
        match nack {
            Some(error) => {
                let failed = Return::Failed { pause_ms: None, error: error.to_owned() };
                dispatcher.nack(Some(last.lease), last.position, failed, 0, 0, WaiterId(0));
            }
            None => _ = dispatcher.leave(SessionId(1), true, 0),
        }
        last = deliver_again(&mut dispatcher, 0).remove(0);
        seen.push((last.run_alone, last.attempts_left));
    }
    assert_eq!(seen, [(false, Some(4)), (false, Some(3)), (false, Some(2)), (true, Some(1)), (false, Some(0))]);
}

#[test]
fn a_crash_in_the_only_attempt_earns_one_more_that_runs_alone() {
    for (max_attempts, expected) in [(Some(1), (true, Some(0))), (None, (false, None))] {
        let (mut dispatcher, _) = with_deliveries(1, max_attempts);
        dispatcher.leave(SessionId(1), true, 0);
        let again = deliver_again(&mut dispatcher, 0).remove(0);
        assert_eq!((again.run_alone, again.attempts_left), expected);

        dispatcher.leave(SessionId(1), true, 0);
        let dead_letters = dispatcher.settlement(true).map(|settlement| settlement.dead.len());
        assert_eq!(dead_letters, Some(usize::from(max_attempts.is_some())));
    }
}

#[test]
fn a_message_that_expires_before_it_is_sent_is_taken_back_and_does_not_delay_the_next() {
    for ordered in [false, true] {
        let rules =
            DeliverySettings { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered, max_attempts: Some(1) };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher =
            Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
        dispatcher.join_prefetching(SessionId(1));
        let place = |at| LanePosition::at(Offset::new(at));
        let key = KeyHash::of(b"k");
        let candidate =
            |(at, expires_ms)| Candidate { place: place(at), meta: MessageMeta { bytes: 5, expires_ms }, key };
        dispatcher.offer(Lane::LOG, place(0)..place(2), &[(0, 50), (1, 0)].map(candidate));
        let mut sent = dispatcher.take(0, &mut UnlimitedCredit, |_| false);
        assert!(!dispatcher.recall_expired(&sent, 49));
        assert!(dispatcher.recall_expired(&sent, 50));
        sent.retain(|it| dispatcher.holds(it.lease, it.position));
        sent.extend(dispatcher.take(50, &mut UnlimitedCredit, |_| false));
        let sent: Vec<_> = sent.iter().map(|it| (it.position.place, it.attempt)).collect();
        assert_eq!(sent, [(place(1), 1)], "ordered: {ordered}");
        assert_eq!(dispatcher.settlement(true).map(|it| (it.expired, it.dead.len())), Some((1, 0)));
    }
}

#[test]
fn an_expired_delivery_is_not_counted_as_acknowledged_and_frees_its_key() {
    let rules =
        DeliverySettings { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered: true, max_attempts: None };
    let state = SubscriptionState::new(Offset::ZERO);
    let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
    dispatcher.join(SessionId(1));
    let place = |at| LanePosition::at(Offset::new(at));
    let meta = MessageMeta { bytes: 5, expires_ms: 0 };
    let all = [0, 1].map(|at| Candidate { place: place(at), meta, key: KeyHash::of(b"k") });
    dispatcher.offer(Lane::LOG, place(0)..place(1), &all[..1]);
    let out = dispatcher.take(0, &mut UnlimitedCredit, |_| false);
    dispatcher.expire_delivery(Some(out[0].lease), out[0].position, WaiterId(1));
    assert_eq!(dispatcher.settlement(true).map(|it| (it.acknowledged, it.expired)), Some((0, 1)));
    dispatcher.confirmed();
    dispatcher.offer(Lane::LOG, place(1)..place(2), &all[1..]);
    let next: Vec<_> = dispatcher.take(1, &mut UnlimitedCredit, |_| false).iter().map(|it| it.position.place).collect();
    assert_eq!(next, [place(1)]);
}

#[test]
fn a_new_leader_reads_up_to_a_retry_whose_key_blocks_a_higher_priority_before_it_delivers() {
    let place = |at| LanePosition::at(Offset::new(at));
    let candidate = |at, key| Candidate { place: place(at), meta: MessageMeta::default(), key };
    let key = KeyHash::of(b"k");
    let failed = [candidate(0, None), candidate(1, key)];
    let mut state = SubscriptionState::new(Offset::ZERO);
    for Candidate { place, key, .. } in failed {
        let error = String::new();
        let retry = Retry { attempts: 1, due_ms: 0, first_delivered_ms: 0, bytes: 0, expires_ms: 0, key, error };
        state.retries.insert(Position { lane: Lane::LOG, place }, retry);
    }

    let rules =
        DeliverySettings { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered: true, max_attempts: None };
    let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
    dispatcher.join(SessionId(1));
    dispatcher.set_end(Lane::LOG, place(3));
    assert!(!dispatcher.wants_higher(), "without priorities, no delivery waits for a read");

    let urgent = Lane { priority: 7, delayed: false };
    dispatcher.set_end(urgent, place(3));
    dispatcher.offer(urgent, LanePosition::FIRST..place(3), &[candidate(2, key)]);
    assert!(dispatcher.wants_higher());

    dispatcher.offer(Lane::LOG, place(0)..place(2), &failed);
    assert!(!dispatcher.wants_higher());
    let delivered = dispatcher.take(1, &mut UnlimitedCredit, |_| false);
    assert_eq!(delivered[0].position, Position { lane: urgent, place: place(2) });
}

/// A subscription whose subscribers have unlimited credit.
struct Queue {
    dispatcher: Dispatcher,
    /// The time that each subscriber needs for a message.
    handling_us: Vec<u64>,
    published: u64,
    now_ms: u64,
    /// Whether each message has an ordering key of its own.
    has_keys: bool,
}

impl Queue {
    /// A queue that has had a batch of `batch` messages every 30 ms for three seconds.
    fn busy(handling_us: &[u64], batch: u64) -> Self {
        let rules = DeliverySettings {
            ack_deadline_ms: 60_000,
            retry: RetryPolicy::Immediate,
            ordered: false,
            max_attempts: None,
        };
        let state = SubscriptionState::new(Offset::ZERO);
        let dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
        let mut queue = Self { dispatcher, handling_us: Vec::new(), published: 0, now_ms: 0, has_keys: false };
        handling_us.iter().for_each(|handling_us| queue.join(*handling_us));
        (0..100).for_each(|_| _ = queue.shares(30, batch));
        queue
    }

    fn join(&mut self, handling_us: u64) {
        self.handling_us.push(handling_us);
        self.dispatcher.join(SessionId(self.handling_us.len() as u64));
    }

    /// Delivers and acknowledges a batch after a pause. Returns how many of its messages each subscriber got, the
    /// smallest number first.
    fn shares(&mut self, pause_ms: u64, batch: u64) -> Vec<u64> {
        let place = |at| LanePosition::at(Offset::new(at));
        let meta = MessageMeta { bytes: 5, expires_ms: 0 };
        let offsets = self.published..self.published + batch;
        self.published = offsets.end;
        self.now_ms += pause_ms;
        let candidate = |at| Candidate { place: place(at), meta, key: self.has_keys.then_some(KeyHash(at)) };
        let candidates: Vec<_> = offsets.clone().map(candidate).collect();
        self.dispatcher.offer(Lane::LOG, place(offsets.start)..place(offsets.end), &candidates);
        let mut shares = vec![0; self.handling_us.len()];
        for delivery in self.dispatcher.take(self.now_ms, &mut UnlimitedCredit, |_| false) {
            let index = usize::try_from(delivery.session.0 - 1).expect("a small number");
            shares[index] += 1;
            self.dispatcher.time_ack(delivery.lease, self.now_ms + 1 + shares[index] * self.handling_us[index] / 1_000);
            self.dispatcher.acknowledge(Some(delivery.lease), delivery.position, WaiterId(0));
        }
        shares.sort_unstable();
        shares
    }
}

#[test]
fn fast_and_busy_subscribers_get_whole_batches() {
    assert_eq!(Queue::busy(&[10; 4], 100).shares(30, 100), [0, 0, 0, 100]);
}

#[test]
fn a_subscriber_gets_at_most_20_ms_of_work_per_round_robin_turn() {
    assert_eq!(Queue::busy(&[1_000; 4], 76).shares(30, 40), [0, 2, 19, 19]);
}

#[test]
fn in_an_ordered_subscription_only_a_message_with_a_key_ends_a_turn() {
    let mut queue = Queue::busy(&[10; 4], 100);
    queue.dispatcher.set_settings(DeliverySettings { ordered: true, ..queue.dispatcher.rules.clone() });
    assert_eq!(queue.shares(30, 100), [0, 0, 0, 100]);

    queue.has_keys = true;
    assert_eq!(queue.shares(30, 100), [25; 4]);
}

#[test]
fn one_slow_subscriber_makes_delivery_batches_small_for_all() {
    assert_eq!(Queue::busy(&[10, 10, 10, 20_000], 100).shares(30, 100), [25; 4]);
}

#[test]
fn a_new_subscriber_gets_an_even_share_at_once() {
    let mut queue = Queue::busy(&[10], 100);
    queue.join(10);
    assert_eq!(queue.shares(30, 100), [50, 50]);
}

#[test]
fn jobs_after_a_pause_are_spread_evenly_although_earlier_ones_were_quick() {
    assert_eq!(Queue::busy(&[10; 4], 100).shares(500, 8), [2; 4]);
}
