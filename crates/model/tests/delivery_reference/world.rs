//! Simulates a partition leader that serves one subscription, and checks each step against the reference model.

mod replacing;

use std::collections::{BTreeMap, BTreeSet};

use quorate_model::partition::LaneRow;
use quorate_model::partition::subscription::deliver::{
    Answer, Credits, Dispatcher, LeaseId, Outcome, Return, SessionId, WaiterId,
};
use quorate_model::partition::subscription::{KeyHash, Lane, LanePosition, Position, SubscriptionState};
use quorate_model::{
    Change, Codec, DeliveryOptions, Machine, MachineKind, Offset, PartitionCommand, PartitionId, PartitionMachine,
    Record, RecordBatchBuilder, Reply, SubscriptionId, TopicId,
};

use super::commands::{AckAction, Command, Draft, Program, keeps_leases};
use super::reference::{Message, Reference, SettledAs};

const PARTITION: PartitionId = PartitionId::new(TopicId::new(1), 0);
pub(crate) const SUBSCRIPTION: SubscriptionId = SubscriptionId::new(7);

/// The remaining credit of each subscriber, in messages.
#[derive(Default)]
pub(crate) struct SessionCredits {
    credit: BTreeMap<SessionId, u64>,
    /// Credit that arrives during delivery, right after the dispatcher found that the session has none.
    late: BTreeMap<SessionId, u64>,
}

impl SessionCredits {
    fn sum(&self) -> u64 {
        self.credit.values().chain(self.late.values()).sum()
    }
}

impl Credits for SessionCredits {
    fn spend(&mut self, session: SessionId, _: u32) -> bool {
        let Some(left) = self.credit.get_mut(&session) else { return false };
        if *left == 0 {
            *left = self.late.remove(&session).unwrap_or_default();
            return false;
        }
        *left -= 1;
        true
    }
}

/// A past delivery that a subscriber may ack, nack or extend.
#[derive(Clone, Copy)]
struct PastDelivery {
    term: u64,
    lease: LeaseId,
    position: Position,
}

/// A subscriber's request that awaits its response.
struct OpenRequest {
    what: AckAction,
    position: Position,
    outcomes: Vec<Outcome>,
    /// The message's number of failed deliveries at the time of the request.
    failed: u32,
}

pub(crate) struct World {
    pub(crate) program: Program,
    machine: Machine,
    index: u64,
    pub(crate) log: Vec<PartitionCommand>,
    pub(crate) places: BTreeMap<Lane, BTreeSet<LanePosition>>,
    pub(crate) dispatcher: Dispatcher,
    pub(crate) now_ms: u64,
    pub(crate) reference: Reference,
    pub(crate) credits: SessionCredits,
    proposed: Option<PartitionCommand>,
    term: u64,
    dispatchers: u64,
    delivered: Vec<PastDelivery>,
    requests: BTreeMap<WaiterId, OpenRequest>,
    last_waiter: u64,
    /// Offsets of the messages that became dead letters since the last seek.
    letters: BTreeSet<Offset>,
    letters_ever: u32,
    last_seek: u64,
}

impl World {
    pub(crate) fn new(program: Program) -> Self {
        let mut machine = Machine::new(MachineKind::Partition(PARTITION));
        let begin = PartitionCommand::BeginSubscription {
            subscription: SUBSCRIPTION,
            start: Offset::ZERO,
            counts_removed: false,
        };
        machine.apply(0, &begin.encode());

        let state = machine.as_partition().unwrap().subscriptions().get(SUBSCRIPTION).unwrap();
        let first_lease = LeaseId(1);
        let rules = program.rules.clone();
        let bounds = program.bounds;
        Self {
            dispatcher: Dispatcher::new(SUBSCRIPTION, rules.clone(), bounds, state, first_lease),
            reference: Reference::new(rules, bounds),
            program,
            machine,
            index: 1,
            log: Vec::new(),
            places: BTreeMap::new(),
            now_ms: 100,
            credits: SessionCredits::default(),
            proposed: None,
            term: 1,
            dispatchers: 1,
            delivered: Vec::new(),
            requests: BTreeMap::new(),
            last_waiter: 0,
            letters: BTreeSet::new(),
            letters_ever: 0,
            last_seek: 0,
        }
    }

    pub(crate) fn partition(&self) -> &PartitionMachine {
        self.machine.as_partition().unwrap()
    }

    pub(crate) fn state(&self) -> &SubscriptionState {
        self.partition().subscriptions().get(SUBSCRIPTION).unwrap()
    }

    pub(crate) fn run(&mut self, command: &Command) {
        match command {
            Command::Publish(drafts) => self.publish(drafts),
            Command::Grant { session, messages, is_late: false } => self.grant(SessionId(*session), *messages),
            Command::Grant { session, messages, is_late: true } => {
                self.grant(SessionId(*session), 0);
                *self.credits.late.entry(SessionId(*session)).or_default() += messages;
            }
            Command::Leave { session, keeps } => {
                let session = SessionId(*session);
                self.credits.credit.remove(&session);
                self.credits.late.remove(&session);
                self.reference.leaves(session, *keeps, self.now_ms);
                if *keeps {
                    self.dispatcher.detach(session)
                } else {
                    _ = self.dispatcher.leave(session, true, self.now_ms)
                }
            }
            Command::Deliver { reads, at_a_time } => self.deliver(*reads, *at_a_time),
            Command::Respond { what, back, count } => {
                let back = 1 + back % self.delivered.len().max(1);
                let from = self.delivered.len().saturating_sub(back);
                let chosen: Vec<PastDelivery> = self.delivered.iter().skip(from).take(*count).copied().collect();
                chosen.into_iter().for_each(|delivered| self.respond(*what, delivered));
            }
            Command::Propose { all } => self.propose(*all),
            Command::Commit => self.commit(),
            Command::Fail { is_carried_out, is_same_term } => self.fail(*is_carried_out, *is_same_term),
            Command::Transfer => self.transfer(),
            Command::Advance(by_ms) => self.now_ms += by_ms,
            Command::Release => drop(self.apply(&PartitionCommand::Release { time_ms: self.now_ms })),
            Command::CloseSegment => drop(self.apply(&PartitionCommand::CloseSegment)),
            Command::Trim { percent } => drop(self.apply(&PartitionCommand::TrimTo { offset: self.part(*percent) })),
            Command::Seek { percent, is_carried_out_before } => self.seek(*percent, *is_carried_out_before),
            Command::SendLetter => self.send_letter(),
        }

        self.check_answers();
        let gauges = self.dispatcher.gauges();
        assert_eq!(gauges.in_flight, self.reference.in_flight());
        assert!(self.state().outbox().len() <= self.program.bounds.dead_letters);
    }

    fn part(&self, percent: u64) -> Offset {
        let start = self.partition().log_start().get();
        let end = self.partition().next_offset().get();
        Offset::new(start + (end - start) * percent / 100)
    }

    fn apply(&mut self, command: &PartitionCommand) -> Reply {
        let applied = self.machine.apply(self.index, &command.encode());
        self.index += 1;
        self.log.push(command.clone());
        for change in applied.changes {
            match change {
                Change::Lanes(rows) => {
                    for LaneRow { lane, candidate, .. } in rows {
                        self.places.entry(lane).or_default().insert(candidate.place);
                    }
                }
                Change::LanesTrimmed(trimmed) => {
                    for (lane, end) in trimmed {
                        let places = self.places.entry(lane).or_default();
                        *places = places.split_off(&end);
                    }
                }
                Change::IndexBlock(_)
                | Change::Checkpoint
                | Change::Block(_)
                | Change::Rewritten
                | Change::Ids(_)
                | Change::Aborted(_)
                | Change::Streams(_)
                | Change::StreamsTrimmed(_) => {}
            }
        }
        let letters = self.state().outbox().len();
        self.reference.letters = letters;
        self.dispatcher.set_dead_letters(letters);
        applied.reply
    }

    fn publish(&mut self, drafts: &[Draft]) {
        let mut batch = RecordBatchBuilder::new(PARTITION, Codec::None, None);
        let mut options = Vec::new();
        for draft in drafts {
            let deliver_at_ms = draft.delay_ms.map_or(0, |delay_ms| self.now_ms + delay_ms);
            let lives_from_ms = deliver_at_ms.max(self.now_ms);
            let expire_at_ms = draft.lives_ms.map_or(0, |lives_ms| lives_from_ms + lives_ms);
            options.push(DeliveryOptions { priority: draft.priority, deliver_at_ms, expire_at_ms });
            let key = draft.key.map_or(String::new(), |key| key.to_string());
            batch.push(Record { options: options[options.len() - 1], ..Record::new(0, key, [], "x") }).unwrap();
        }
        let base = self.partition().next_offset().get();
        let batch = batch.build().unwrap().bytes().clone();
        self.apply(&PartitionCommand::Append { time_ms: self.now_ms, batch });
        for ((offset, draft), options) in (base..).map(Offset::new).zip(drafts).zip(options) {
            let lanes = self.places.iter().flat_map(|(lane, places)| places.iter().map(|place| (*lane, *place)));
            let found = lanes.map(|(lane, place)| Position { lane, place }).find(|found| found.offset() == offset);
            let position = found.unwrap_or(Position::at(offset));
            assert_eq!(position.lane.priority, draft.priority);
            assert!(position.place.due_ms >= options.deliver_at_ms);
            self.reference.messages.push(Message::new(position, draft.key, options.expire_at_ms, draft.wanted));
        }
    }

    pub(crate) fn grant(&mut self, session: SessionId, messages: u64) {
        *self.credits.credit.entry(session).or_default() += messages;
        self.join(session);
    }

    /// Adds a session. Every second session accepts several in-flight messages per ordering key.
    fn join(&mut self, session: SessionId) {
        if session.0.is_multiple_of(2) {
            self.dispatcher.join(session);
        } else {
            self.dispatcher.join_prefetching(session);
            // The session's application takes each message at once, so none counts as prefetched.
            self.dispatcher.begin(session, LeaseId(u64::MAX));
        }
        if keeps_leases(session) {
            self.dispatcher.keep_leases(session, false);
        }
    }

    /// Runs one iteration of the leader's dispatch loop: reads, delivers and checks the deliveries.
    pub(crate) fn deliver(&mut self, reads: usize, at_a_time: usize) {
        self.dispatcher.expire(self.now_ms, || 0);
        self.reference.expire(self.now_ms);
        self.read(reads, at_a_time);
        let has_ready = self.dispatcher.has_ready(self.now_ms);
        let before = self.credits.sum();
        let late = self.credits.late.len();
        let deliveries =
            if has_ready { self.dispatcher.take(self.now_ms, &mut self.credits, |_| false) } else { Vec::new() };
        self.reference.delivered(&deliveries, self.now_ms);
        assert_eq!(before - self.credits.sum(), deliveries.len() as u64);
        let ready = self.reference.ready(self.now_ms);
        // At the limit of settled intervals, new messages wait until older ones are settled; the end of the test checks
        // that they arrive. Late credit triggers another iteration.
        let may_wait = self.program.bounds.intervals < 100 || self.credits.late.len() < late;
        let has_credit = self.credits.credit.values().any(|left| *left > 0);
        assert!(may_wait || !has_credit || ready.is_empty(), "at {}, nobody gets {ready:?}", self.now_ms);
        let term = self.term;
        self.delivered.extend(deliveries.iter().map(|delivery| {
            let lease = delivery.lease;
            let position = delivery.position;
            PastDelivery { term, lease, position }
        }));
    }

    fn respond(&mut self, what: AckAction, delivered: PastDelivery) {
        let PastDelivery { term, lease, position } = delivered;
        self.last_waiter += 1;
        let waiter = WaiterId(self.last_waiter);
        let now_ms = self.now_ms;
        let expected = self.reference.respond(what, lease, position.offset(), now_ms);
        // Like the broker, this passes on a lease of an earlier term only if the lease may have been transferred.
        let lease = (term == self.term || self.dispatcher.is_transferred(lease)).then_some(lease);
        let failed =
            self.reference.at(position.offset()).certain.failed + u32::from(expected.outcomes == [Outcome::Done]);
        self.requests.insert(waiter, OpenRequest { what, position, outcomes: expected.outcomes, failed });
        match what {
            AckAction::Ack => {
                lease.into_iter().for_each(|lease| _ = self.dispatcher.time_ack(lease, now_ms));
                self.dispatcher.acknowledge(lease, position, waiter);
            }
            AckAction::Nack { pause_ms } => {
                let returned = Return::Failed { pause_ms, error: String::new() };
                self.dispatcher.nack(lease, position, returned, now_ms, 0, waiter);
            }
            AckAction::Release => self.dispatcher.nack(lease, position, Return::Untouched, now_ms, 0, waiter),
            AckAction::Extend { by_ms } => self.dispatcher.extend(lease, position, now_ms + by_ms, waiter),
        }
        self.check_answers();
        assert!(!(expected.is_at_once && self.requests.contains_key(&waiter)), "{what:?} isn't answered at once");
    }

    /// Checks the dispatcher's responses: a request that is confirmed must have taken effect.
    fn check_answers(&mut self) {
        for Answer { waiter, outcome } in self.dispatcher.answers() {
            let OpenRequest { what, position, outcomes, failed } =
                self.requests.remove(&waiter).expect("one answer each");
            assert!(outcomes.contains(&outcome), "{what:?} of {}: {outcome:?} and not {outcomes:?}", position.place);
            let is_settled = self.state().is_settled(position);
            let attempts = self.state().retries().get(&position).map_or(0, |retry| retry.attempts);
            match (what, outcome) {
                (_, Outcome::AlreadySettled) | (AckAction::Ack, Outcome::Done) => {
                    assert!(is_settled, "{what:?} of {} is {outcome:?}, and nobody knows", position.place);
                }
                (AckAction::Nack { .. }, Outcome::Done) => assert!(is_settled || attempts >= failed),
                _ => {}
            }
        }
        let is_quiet = self.proposed.is_none() && !self.dispatcher.has_pending();
        assert!(!is_quiet || self.requests.is_empty(), "nothing is under way, and somebody waits");
    }

    pub(crate) fn propose(&mut self, all: bool) {
        if self.proposed.is_some() {
            return assert!(self.dispatcher.settlement(all).is_none(), "one at a time");
        }
        match self.dispatcher.settlement(all) {
            Some(settlement) => {
                self.reference.proposed();
                self.proposed = Some(PartitionCommand::SettleNoted(settlement, self.dispatcher.notes(self.now_ms)));
            }
            None => assert!(self.reference.is_all_certain(self.now_ms), "something was forgotten"),
        }
    }

    pub(crate) fn commit(&mut self) {
        let Some(proposed) = self.proposed.take() else { return };
        self.carry_out(&proposed);
        self.dispatcher.confirmed();
        self.check_answers();
    }

    fn carry_out(&mut self, proposed: &PartitionCommand) {
        let reply = self.apply(proposed);
        assert!(matches!(reply, Reply::Subscription(Ok(_))), "{reply:?}");
        self.reference.committed();
        self.check_new_dead_letters();
        self.check_state();
    }

    fn check_new_dead_letters(&mut self) {
        let letters: Vec<(u32, Offset, u32)> = {
            let letters = self.state().outbox().letters();
            letters.map(|(number, letter)| (number, letter.offset, letter.attempts)).collect()
        };
        for (number, offset, attempts) in letters {
            if number < self.letters_ever {
                continue;
            }
            assert_eq!(number, self.letters_ever);
            self.letters_ever += 1;
            assert!(self.letters.insert(offset), "{offset} became a dead letter twice");
            let certain = self.reference.at(offset).certain;
            assert_eq!((certain.settled, certain.failed), (Some(SettledAs::Dead), attempts));
        }
    }

    /// Asserts that the state machine matches the reference model's committed state.
    fn check_state(&self) {
        let state = self.state();
        for message in &self.reference.messages {
            let position = message.position;
            let certain = message.certain;
            if position.offset() < state.start() {
                continue;
            }
            let may_be_skipped = !message.wanted || message.has_expired(self.now_ms);
            let is_settled = state.is_settled(position);
            assert!(is_settled || certain.settled.is_none(), "not settled: {message:?}");
            assert!(!is_settled || certain.settled.is_some() || may_be_skipped, "lost: {message:?}");
            if !is_settled {
                let retry = state.retries().get(&position).map(|retry| (retry.attempts, retry.due_ms));
                assert_eq!(retry, (certain.failed > 0).then_some((certain.failed, certain.due_ms)));
            }
            let is_dead = certain.settled == Some(SettledAs::Dead);
            assert_eq!(is_dead, self.letters.contains(&position.offset()), "{message:?}");
        }
        assert_eq!(u64::from(self.letters_ever), state.tally().dead_lettered);
    }

    pub(crate) fn send_letter(&mut self) {
        let Some(number) = self.state().outbox().letters().next().map(|(number, _)| number) else { return };
        self.apply(&PartitionCommand::DeadLettersSent { subscription: SUBSCRIPTION, next: number + 1 });
    }

    /// Runs one delivery iteration, and acknowledges every delivered message.
    pub(crate) fn turn_and_acknowledge(&mut self) {
        let before = self.delivered.len();
        self.deliver(usize::MAX, 5);
        let delivered = self.delivered.split_off(before);
        delivered.into_iter().for_each(|delivered| self.respond(AckAction::Ack, delivered));
    }

    /// Advances the clock to the next pending work. Returns whether there is any.
    pub(crate) fn goes_on(&mut self) -> bool {
        let is_busy = |world: &World| {
            world.dispatcher.has_ready(world.now_ms)
                || world.dispatcher.wants().is_some()
                || world.dispatcher.has_pending()
                || world.reference.in_flight() > 0
                || !world.state().outbox().is_empty()
        };
        if is_busy(self) && self.dispatcher.next_due_ms(self.now_ms).is_none() {
            return true;
        }
        let released_ms = self.partition().lanes().released_ms();
        let delayed = self.places.iter().filter(|(lane, _)| lane.delayed).flat_map(|(_, places)| places);
        let unreleased = delayed.map(|place| place.due_ms).filter(|due_ms| *due_ms > released_ms).min();
        let next = self.dispatcher.next_due_ms(self.now_ms).into_iter().chain(unreleased).min();
        self.now_ms = next.unwrap_or(self.now_ms).max(self.now_ms);
        if unreleased.is_some_and(|due_ms| due_ms <= self.now_ms) {
            self.apply(&PartitionCommand::Release { time_ms: self.now_ms });
        }
        next.is_some() || is_busy(self)
    }

    /// The hash of the message's ordering key, as the dispatcher uses it.
    pub(crate) fn key(message: &Message) -> Option<KeyHash> {
        message.key.map(|key| KeyHash(key.into()))
    }
}
