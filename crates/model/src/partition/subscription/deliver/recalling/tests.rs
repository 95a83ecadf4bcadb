use super::{CancelMode, EXPIRY_CHECK_MS, NoticeKind, RECALL_TIMEOUT_MS};
use crate::ids::{Offset, SubscriptionId};
use crate::partition::subscription::deliver::{
    Candidate, Credits, Delivery, DeliverySettings, DispatchLimits, Dispatcher, LeaseId, MessageMeta, Outcome, Return,
    SessionId, WaiterId,
};
use crate::partition::subscription::{KeyHash, Lane, LanePosition, SubscriptionState};
use crate::policy::RetryPolicy;

const SESSION: SessionId = SessionId(1);
const CANCELLER: WaiterId = WaiterId(1);
const SUBSCRIBER: WaiterId = WaiterId(2);

struct UnlimitedCredit;

impl Credits for UnlimitedCredit {
    fn spend(&mut self, _: SessionId, _: u32) -> bool {
        true
    }
}

/// A worker that has prefetched three messages, and has reported the first as taken.
struct BusyWorker {
    dispatcher: Dispatcher,
    deliveries: Vec<Delivery>,
    key: Option<KeyHash>,
}

impl BusyWorker {
    /// If the messages have a `key`, the subscription is ordered.
    fn new(key: Option<KeyHash>, expires_ms: u64, answers_recalls: bool) -> Self {
        let ordered = key.is_some();
        let rules =
            DeliverySettings { ack_deadline_ms: 60_000, retry: RetryPolicy::Immediate, ordered, max_attempts: None };
        let state = SubscriptionState::new(Offset::ZERO);
        let mut dispatcher =
            Dispatcher::new(SubscriptionId::new(1), rules, DispatchLimits::among(1), &state, LeaseId(1));
        dispatcher.join_prefetching(SESSION);
        if answers_recalls {
            dispatcher.allow_recalls(SESSION);
        }

        let place = |at| LanePosition::at(Offset::new(at));
        let meta = MessageMeta { bytes: 5, expires_ms };
        dispatcher.offer(Lane::LOG, place(0)..place(3), &[0, 1, 2].map(|at| Candidate { place: place(at), meta, key }));
        let deliveries = dispatcher.take(0, &mut UnlimitedCredit, |_| false);
        assert_eq!(deliveries.len(), 3);
        dispatcher.begin(SESSION, deliveries[0].lease);

        Self { dispatcher, deliveries, key }
    }

    fn cancel(&mut self, index: usize, mode: CancelMode) {
        assert!(self.dispatcher.cancel_or_recall(self.deliveries[index].position, self.key, mode, 0, CANCELLER));
    }

    fn release(&mut self, index: usize) {
        let Delivery { lease, position, .. } = self.deliveries[index];
        self.dispatcher.nack(Some(lease), position, Return::Untouched, 0, 0, SUBSCRIBER);
    }

    /// The notices, each with the offset of its message.
    fn notices(&mut self) -> Vec<(u64, NoticeKind)> {
        self.dispatcher.notices().iter().map(|notice| (notice.position.offset().get(), notice.kind)).collect()
    }

    /// Commits what is pending at this time, and returns the answer that a waiter has got.
    fn answer_to(&mut self, waiter: WaiterId, now_ms: u64) -> Option<Outcome> {
        self.dispatcher.follow_recalls(now_ms, now_ms);
        if self.dispatcher.settlement(true).is_some() {
            self.dispatcher.confirmed();
        }
        assert_eq!(self.dispatcher.check_invariants(), Ok(()));
        self.dispatcher.answers().iter().find(|answer| answer.waiter == waiter).map(|answer| answer.outcome)
    }

    /// The offsets of the messages that are delivered next.
    fn redeliveries(&mut self, now_ms: u64) -> Vec<u64> {
        self.dispatcher
            .take(now_ms, &mut UnlimitedCredit, |_| false)
            .iter()
            .map(|it| it.position.offset().get())
            .collect()
    }
}

#[test]
fn an_untaken_delivery_is_prefetched_only_if_its_client_answers_recalls() {
    for answers_recalls in [true, false] {
        let worker = BusyWorker::new(None, 0, answers_recalls);
        let is_prefetched = |index: usize| worker.dispatcher.inspect(worker.deliveries[index].position).is_prefetched;
        assert_eq!([0, 1, 2].map(is_prefetched), [false, answers_recalls, answers_recalls]);
    }
}

#[test]
fn a_taken_delivery_counts_as_prefetched_until_the_earlier_messages_of_its_key_have_ended() {
    let mut worker = BusyWorker::new(KeyHash::of(b"k"), 0, true);
    worker.dispatcher.begin(SESSION, worker.deliveries[2].lease);
    let prefetched =
        |it: &BusyWorker| [0, 1, 2].map(|at| it.dispatcher.inspect(it.deliveries[at].position).is_prefetched);
    assert_eq!(prefetched(&worker), [false, true, true]);

    worker.dispatcher.acknowledge(Some(worker.deliveries[0].lease), worker.deliveries[0].position, SUBSCRIBER);
    assert_eq!(prefetched(&worker), [false, false, true]);
}

#[test]
fn inspection_does_not_report_a_message_as_expired_if_it_is_acknowledged_late() {
    let mut worker = BusyWorker::new(None, 1, true);
    worker.dispatcher.acknowledge(Some(worker.deliveries[0].lease), worker.deliveries[0].position, SUBSCRIBER);
    worker.release(1);
    assert!(worker.redeliveries(2).is_empty());

    let expiring = |it: &BusyWorker| [0, 1].map(|at| it.dispatcher.inspect(it.deliveries[at].position).is_expiring);
    assert_eq!(expiring(&worker), [false, true]);
    assert!(worker.dispatcher.settlement(true).is_some());
    assert_eq!(expiring(&worker), [false, true]);
}

#[test]
fn a_recalled_message_is_cancelled_when_it_is_returned() {
    let mut worker = BusyWorker::new(None, 0, true);
    worker.cancel(1, CancelMode::Unstarted);
    assert_eq!(worker.notices(), [(1, NoticeKind::Recall)]);
    assert_eq!(worker.answer_to(CANCELLER, 1), None);

    worker.release(1);
    assert_eq!(worker.answer_to(CANCELLER, 2), Some(Outcome::Done));
    assert!(worker.dispatcher.cancellations().contains(Offset::new(1)));
    assert!(worker.redeliveries(2).is_empty());
}

#[test]
fn a_cancel_that_is_too_late_has_no_effect_on_a_later_release() {
    let mut worker = BusyWorker::new(None, 0, true);
    worker.cancel(1, CancelMode::Unstarted);
    assert_eq!(worker.dispatcher.next_due_ms(0), Some(RECALL_TIMEOUT_MS));
    assert_eq!(worker.answer_to(CANCELLER, RECALL_TIMEOUT_MS - 1), None);
    assert_eq!(worker.answer_to(CANCELLER, RECALL_TIMEOUT_MS), Some(Outcome::AlreadySettled));

    worker.release(1);
    assert_eq!(worker.answer_to(CANCELLER, RECALL_TIMEOUT_MS), None);
    assert_eq!(worker.redeliveries(RECALL_TIMEOUT_MS), [1]);
}

#[test]
fn a_recalled_message_that_is_acknowledged_is_not_cancelled() {
    let mut worker = BusyWorker::new(None, 0, true);
    worker.cancel(1, CancelMode::Unstarted);
    worker.dispatcher.acknowledge(Some(worker.deliveries[1].lease), worker.deliveries[1].position, SUBSCRIBER);

    assert_eq!(worker.answer_to(CANCELLER, 1), Some(Outcome::AlreadySettled));
    assert!(worker.dispatcher.cancellations().is_empty());
}

#[test]
fn a_cancel_is_refused_at_once_if_no_recall_can_succeed() {
    for (index, answers_recalls) in [(0, true), (1, false)] {
        let mut worker = BusyWorker::new(None, 0, answers_recalls);
        worker.cancel(index, CancelMode::Unstarted);

        assert!(worker.notices().is_empty());
        assert_eq!(worker.answer_to(CANCELLER, 0), Some(Outcome::AlreadySettled));
    }
}

#[test]
fn a_taken_message_behind_its_key_is_recalled_and_the_key_keeps_its_order() {
    let mut worker = BusyWorker::new(KeyHash::of(b"k"), 0, true);
    worker.dispatcher.begin(SESSION, worker.deliveries[2].lease);
    worker.cancel(1, CancelMode::Unstarted);
    assert_eq!(worker.notices(), [(1, NoticeKind::Recall)]);

    worker.release(1);
    assert_eq!(worker.answer_to(CANCELLER, 1), Some(Outcome::Done));
    assert!(worker.redeliveries(1).is_empty(), "the key's first message still runs");

    worker.dispatcher.acknowledge(Some(worker.deliveries[0].lease), worker.deliveries[0].position, SUBSCRIBER);
    assert_eq!(worker.answer_to(SUBSCRIBER, 2), Some(Outcome::Done));
    assert_eq!(worker.redeliveries(2), [2]);
}

#[test]
fn a_running_message_can_be_cancelled_and_the_later_messages_of_its_key_are_still_delivered() {
    let mut worker = BusyWorker::new(KeyHash::of(b"k"), 0, false);
    worker.cancel(0, CancelMode::EvenIfRunning);
    assert_eq!(worker.notices(), [(0, NoticeKind::LeaseLost)]);
    assert_eq!(worker.answer_to(CANCELLER, 0), Some(Outcome::Done));
    assert!(worker.redeliveries(0).is_empty(), "the worker still holds the key's later messages");
    worker.release(1);
    assert_eq!(worker.answer_to(SUBSCRIBER, 0), Some(Outcome::Done));
    assert_eq!(worker.redeliveries(0), [1, 2]);

    let Delivery { lease, position, .. } = worker.deliveries[0];
    worker.dispatcher.extend(Some(lease), position, 90_000, SUBSCRIBER);
    assert_eq!(worker.answer_to(SUBSCRIBER, 1), Some(Outcome::LeaseLost));
    worker.dispatcher.acknowledge(Some(lease), position, SUBSCRIBER);
    assert_eq!(worker.answer_to(SUBSCRIBER, 1), Some(Outcome::AlreadySettled));
}

#[test]
fn untaken_deliveries_are_recalled_after_their_expiry_and_then_no_timer_is_left() {
    let mut worker = BusyWorker::new(None, EXPIRY_CHECK_MS + 1, true);
    assert_eq!(worker.dispatcher.next_due_ms(0), Some(EXPIRY_CHECK_MS));
    worker.dispatcher.follow_recalls(EXPIRY_CHECK_MS, EXPIRY_CHECK_MS);
    assert!(worker.notices().is_empty());

    let now_ms = 2 * EXPIRY_CHECK_MS;
    worker.dispatcher.follow_recalls(now_ms, now_ms);
    assert_eq!(worker.notices(), [(1, NoticeKind::Recall), (2, NoticeKind::Recall)]);

    worker.release(1);
    worker.release(2);
    assert!(worker.redeliveries(now_ms).is_empty());
    assert_eq!(worker.dispatcher.settlement(true).map(|it| it.expired), Some(2));

    let now_ms = 3 * EXPIRY_CHECK_MS;
    worker.dispatcher.follow_recalls(now_ms, now_ms);
    assert_eq!(worker.dispatcher.next_due_ms(now_ms), Some(60_000), "only the running message's lease can end");
}
