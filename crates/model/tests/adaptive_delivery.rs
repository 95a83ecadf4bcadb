//! A dispatcher with two workers, of which one is broken, slow or hung.

use std::collections::VecDeque;

use quorate_model::controls::BreakerPolicy;
use quorate_model::partition::subscription::deliver::{
    BreakerState, Candidate, ConsumerId, ConsumerState, Credits, Delivery, DeliverySettings, DispatchLimits,
    Dispatcher, LeaseId, MessageMeta, Return, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{KeyHash, Lane, LanePosition, SubscriptionState};
use quorate_model::{Offset, RetryPolicy, SubscriptionId};

const JOBS: u64 = 200;
const HANGS: Option<u64> = Some(1 << 40);

/// For each of two workers, its deliveries and its remaining credit. A worker runs one job at a time.
struct Workers([VecDeque<Delivery>; 2], [usize; 2]);

impl Credits for Workers {
    fn spend(&mut self, session: SessionId, _: u32) -> bool {
        let credit = &mut self.1[usize::from(session.0 == 1)];
        credit.checked_sub(1).map(|left| *credit = left).is_some()
    }
}

struct Queue {
    dispatcher: Dispatcher,
    workers: Workers,
    busy_ms: [u64; 2],
    now_ms: u64,
    done: Vec<u64>,
    dead: Vec<u64>,
}

impl Queue {
    fn new(attempts: u32, keys: u64, credit: usize, has_breaker: bool) -> Self {
        let retry = RetryPolicy::Immediate;
        let max_attempts = Some(attempts);
        let state = SubscriptionState::new(Offset::ZERO);
        let settings = DeliverySettings { ack_deadline_ms: 600_000, retry, max_attempts, ordered: keys > 0 };
        let mut dispatcher =
            Dispatcher::new(SubscriptionId::new(1), settings, DispatchLimits::among(1), &state, LeaseId(1));
        dispatcher.set_controls(false, has_breaker.then(BreakerPolicy::default), 0);
        for worker in 0..2 {
            dispatcher.join_prefetching(SessionId(worker));
            dispatcher.identify(SessionId(worker), ConsumerId(worker), false);
        }
        let at = |job| LanePosition::at(Offset::new(job));
        let job = |job: u64| Candidate {
            place: at(job),
            meta: MessageMeta::default(),
            key: job.checked_rem(keys).map(KeyHash),
        };
        dispatcher.offer(Lane::LOG, at(0)..at(JOBS), &Vec::from_iter((0..JOBS).map(job)));
        let workers = Workers(Default::default(), [credit; 2]);
        Self { dispatcher, workers, busy_ms: [0; 2], now_ms: 0, done: Vec::new(), dead: Vec::new() }
    }

    /// Runs in steps of 10 ms. `takes_ms` gives the time that a worker needs for a job; `None`: the job fails.
    fn run(&mut self, seconds: u64, takes_ms: impl Fn(usize, u64) -> Option<u64>) {
        for _ in 0..seconds * 100 {
            self.now_ms += 10;
            for delivery in self.dispatcher.take(self.now_ms, &mut self.workers, |_| false) {
                self.dispatcher.begin(delivery.session, delivery.lease);
                self.workers.0[usize::from(delivery.session.0 == 1)].push_back(delivery);
            }
            (0..2).for_each(|worker| self.step(worker, &takes_ms));
            if let Some(settlement) = self.dispatcher.settlement(true) {
                self.dead.extend(settlement.dead.iter().map(|(position, _)| position.offset().get()));
                self.dispatcher.confirmed();
            }
            assert_eq!(self.dispatcher.check_invariants(), Ok(()));
        }
    }

    fn step(&mut self, worker: usize, takes_ms: impl Fn(usize, u64) -> Option<u64>) {
        let Some(&Delivery { lease, position, .. }) = self.workers.0[worker].front() else { return };
        self.busy_ms[worker] += 10;
        match takes_ms(worker, position.offset().get()).filter(|_| self.dispatcher.holds(lease, position)) {
            Some(ms) if self.busy_ms[worker] < ms => return,
            Some(_) => {
                self.dispatcher.time_ack(lease, self.now_ms);
                self.dispatcher.acknowledge(Some(lease), position, WaiterId(0));
                self.done.push(position.offset().get());
            }
            None => {
                let failed = Return::Failed { pause_ms: None, error: String::new() };
                self.dispatcher.nack(Some(lease), position, failed, self.now_ms, 0, WaiterId(0));
            }
        }
        self.workers.0[worker].pop_front();
        self.workers.1[worker] += 1;
        self.busy_ms[worker] = 0;
    }

    fn state(&self, worker: u64) -> ConsumerState {
        self.dispatcher.consumers(self.now_ms)[&ConsumerId(worker)].state
    }
}

#[test]
fn a_broken_worker_causes_no_dead_letters_and_counts_as_healthy_once_it_recovers() {
    for (attempts, keys, job_ms) in [(1, 0, 1_000), (3, 0, 45_000), (3, 12, 1_000)] {
        let mut queue = Queue::new(attempts, keys, 1, false);
        queue.run(100, |worker, _| (worker == 0).then_some(job_ms));
        assert_eq!((queue.dead.len(), queue.state(1)), (0, ConsumerState::Failing), "{attempts}, {keys}, {job_ms}");
        queue.run(10, |_, _| Some(100));
        assert_eq!(queue.state(1), ConsumerState::Healthy);
        assert!((0..keys).all(|key| queue.done.iter().filter(|job| *job % keys == key).is_sorted()));
    }
}

#[test]
fn poison_jobs_and_a_hung_peer_do_not_stop_the_only_working_consumer() {
    let mut queue = Queue::new(5, 0, 1, false);
    queue.run(15, |worker, job| if worker == 0 { HANGS } else { (job >= 40).then_some(10) });
    assert_eq!((queue.done.len(), queue.dead.len()), (160, 39));
}

#[test]
fn a_poison_job_does_not_let_a_broken_worker_open_the_breaker() {
    for healthy in 0..2 {
        let mut queue = Queue::new(5, 0, 1, true);
        queue.run(25, |worker, job| (worker == healthy && job > 0).then_some(100));
        assert_eq!((queue.done.len(), &queue.dead[..]), (199, &[0][..]));
    }
}

#[test]
fn an_outage_opens_the_breaker_although_one_worker_hangs() {
    let mut queue = Queue::new(2, 0, 1, true);
    queue.run(20, |worker, _| HANGS.filter(|_| worker == 0));
    assert!(matches!(queue.dispatcher.gauges().breaker, BreakerState::Open { .. }) && queue.dead.is_empty());
}

#[test]
fn a_slow_worker_does_not_hold_up_many_messages_of_an_ordering_key() {
    let mut queue = Queue::new(2, 4, 1_000, false);
    queue.run(30, |worker, _| Some(if worker == 0 { 1_000 } else { 20 }));
    assert_eq!(queue.done.len(), 200);
}
