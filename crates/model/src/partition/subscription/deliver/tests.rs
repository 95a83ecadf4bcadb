use super::*;

/// Credit without end.
struct Endless;

impl Credits for Endless {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        true
    }
}

/// An actor that was woken for it again and again would do nothing else.
#[test]
fn what_is_due_and_taken_by_nobody_wakes_nobody() {
    let retry = RetryPolicy::Fixed { pause_ms: 100 };
    let rules = Rules { ack_deadline_ms: 1_000, retry, ordered: false, max_attempts: None };
    let bounds = Bounds::among(1);
    let state = SubscriptionState::new(Offset::ZERO);
    let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, bounds, &state, LeaseId(1));
    dispatcher.join(SessionId(1));
    let place = Place::at(Offset::ZERO);
    let parcel = Parcel { bytes: 1, expires_ms: 0 };
    dispatcher.offer(Lane::LOG, place..place.next(), &[Candidate { place, parcel, key: None }]);
    assert_eq!(dispatcher.take(5, &mut Endless, |_| false).len(), 1);
    dispatcher.leave(SessionId(1), 10);
    assert!(dispatcher.settlement(false).is_some());
    dispatcher.confirmed();
    assert_eq!(dispatcher.next_due_ms(9), Some(10));
    assert_eq!(dispatcher.next_due_ms(10), None);
}

#[test]
fn an_ack_in_order_waits_for_earlier_messages_of_its_key_and_falls_with_them() {
    for is_first_acked in [true, false] {
        let rules = Rules { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered: true, max_attempts: None };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, Bounds::among(1), &state, LeaseId(1));
        dispatcher.join_with_store(SessionId(1), true);
        let (place, parcel) = (|at| Place::at(Offset::new(at)), Parcel { bytes: 5, expires_ms: 0 });
        let all = [0, 1, 2].map(|at| Candidate { place: place(at), parcel, key: KeyHash::of(b"k") });
        dispatcher.offer(Lane::LOG, place(0)..place(3), &all);
        let out = dispatcher.take(0, &mut Endless, |_| false);
        assert!(!dispatcher.acknowledge_in_order(Some(out[1].lease), out[1].position, WaiterId(1)));
        assert_eq!(dispatcher.in_flight(SessionId(1)), (3, 15));
        if is_first_acked {
            // The deferred one outlasts its own deadline.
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
        let redelivered = dispatcher.take(1_000, &mut Endless, |_| false).len();
        assert_eq!((acknowledged, redelivered), if is_first_acked { (3, 0) } else { (0, 3) });
    }
}

#[test]
fn a_message_that_expires_while_it_is_read_is_recalled_and_holds_up_no_other() {
    for ordered in [false, true] {
        let rules = Rules { ack_deadline_ms: 1_000, retry: RetryPolicy::Immediate, ordered, max_attempts: Some(1) };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher = Dispatcher::new(SubscriptionId::new(1), rules, Bounds::among(1), &state, LeaseId(1));
        dispatcher.join_with_store(SessionId(1), true);
        let (place, key) = (|at| Place::at(Offset::new(at)), KeyHash::of(b"k"));
        let candidate = |(at, expires_ms)| Candidate { place: place(at), parcel: Parcel { bytes: 5, expires_ms }, key };
        dispatcher.offer(Lane::LOG, place(0)..place(2), &[(0, 50), (1, 0)].map(candidate));
        let mut sent = dispatcher.take(0, &mut Endless, |_| false);
        assert!(!dispatcher.recall_expired(&sent, 49));
        assert!(dispatcher.recall_expired(&sent, 50));
        sent.retain(|it| dispatcher.holds(it.lease, it.position));
        sent.extend(dispatcher.take(50, &mut Endless, |_| false));
        let sent: Vec<_> = sent.iter().map(|it| (it.position.place, it.attempt)).collect();
        assert_eq!(sent, [(place(1), 1)], "ordered: {ordered}");
        assert_eq!(dispatcher.settlement(true).map(|it| (it.expired, it.dead.len())), Some((1, 0)));
    }
}
