//! The reference model of the documented delivery guarantees. It scans a plain list of messages.
//!
//! - **Attempts**: the attempt number is the number of failed deliveries plus one. A delivery fails by a nack, a
//!   timeout or a disconnect. A recall, because an earlier message of the same key failed, isn't a failure.
//! - **Certain** state is state from a committed settlement. Only that survives a leader change. A planned
//!   transfer also keeps the leases of the subscribers that ask for it.
//! - **Keys** (`ordered`): a message is delivered only if no other message of its key is busy: in flight, awaiting a
//!   retry, or settled but not committed. Earlier messages of its key and priority lane go first, unless their
//!   settlement is committed or they have expired. Messages of one key that are in flight together go to one
//!   subscriber.
//! - **Priority**: no message is delivered while one of a higher priority is deliverable and has been read or is due
//!   for a retry.
//! - **Limit**: at the limit of unsettled messages, only retries are delivered, and earlier messages of their keys.

use std::collections::BTreeMap;

use quorate_model::Offset;
use quorate_model::partition::subscription::deliver::{
    Delivery, DeliverySettings, DispatchLimits, KeyOrder, LeaseId, Outcome, SessionId,
};
use quorate_model::partition::subscription::{Lane, LanePosition, Position};

use super::commands::{AckAction, keeps_leases};

/// How a message was settled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SettledAs {
    Acknowledged,
    Dead,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct State {
    pub(crate) settled: Option<SettledAs>,
    /// Number of failed deliveries.
    pub(crate) failed: u32,
    pub(crate) due_ms: u64,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct HeldLease {
    lease: LeaseId,
    /// The session that holds the lease; `None` if the subscriber disconnected without returning the message.
    session: Option<SessionId>,
    deadline_ms: u64,
    /// Whether the lease outlasts a transfer of leadership.
    is_kept: bool,
}

#[derive(Clone, Debug)]
pub(crate) struct Message {
    pub(crate) position: Position,
    pub(crate) key: Option<u8>,
    pub(crate) expires_ms: u64,
    pub(crate) wanted: bool,
    pub(crate) certain: State,
    /// The state in the settlement that was proposed last.
    proposed: State,
    /// The state in the current leader's memory, which may not be committed yet.
    now: State,
    out: Option<HeldLease>,
    /// The lease of the last delivery, if that delivery failed while no earlier one of its key was in flight.
    came_back: Option<LeaseId>,
}

impl Message {
    pub(crate) fn new(position: Position, key: Option<u8>, expires_ms: u64, wanted: bool) -> Self {
        let state = State::default();
        let certain = state;
        let proposed = state;
        let now = state;
        Self { position, key, expires_ms, wanted, certain, proposed, now, out: None, came_back: None }
    }

    pub(crate) fn has_expired(&self, now_ms: u64) -> bool {
        (1..=now_ms).contains(&self.expires_ms)
    }

    fn has_failed_attempt(&self) -> bool {
        self.now.settled.is_none() && self.now.failed > 0
    }

    /// Whether the message awaits a retry that isn't due yet, or whose failure isn't committed yet.
    fn is_waiting(&self, now_ms: u64) -> bool {
        self.has_failed_attempt()
            && self.out.is_none()
            && (self.now.failed > self.certain.failed || self.now.due_ms > now_ms)
    }

    /// Whether the message may block other messages of its ordering key.
    fn may_be_busy(&self, now_ms: u64) -> bool {
        let is_uncertain = self.now.settled.is_some() && self.certain.settled.is_none();
        self.out.is_some() || is_uncertain || self.is_waiting(now_ms)
    }

    /// Whether the message must block others of its key. An expired message may have been skipped before its ack.
    fn is_busy(&self, now_ms: u64) -> bool {
        self.may_be_busy(now_ms) && (self.out.is_some() || !self.has_expired(now_ms))
    }
}

/// The expected result of an ack, nack or extension request.
pub(crate) struct Expected {
    pub(crate) outcomes: Vec<Outcome>,
    pub(crate) is_at_once: bool,
}

pub(crate) struct Reference {
    pub(crate) messages: Vec<Message>,
    rules: DeliverySettings,
    bounds: DispatchLimits,
    /// The current leader delivers no message below this offset.
    pub(crate) floor: Offset,
    /// The position up to which the current leader has read each priority lane.
    pub(crate) read: BTreeMap<Lane, LanePosition>,
    /// Number of dead letters that aren't published yet.
    pub(crate) letters: usize,
    is_proposed: bool,
}

impl Reference {
    pub(crate) fn new(rules: DeliverySettings, bounds: DispatchLimits) -> Self {
        let messages = Vec::new();
        let read = BTreeMap::new();
        Self { messages, rules, bounds, floor: Offset::ZERO, read, letters: 0, is_proposed: false }
    }

    pub(crate) fn at(&self, offset: Offset) -> &Message {
        &self.messages[offset.get() as usize]
    }

    fn at_mut(&mut self, offset: Offset) -> &mut Message {
        &mut self.messages[offset.get() as usize]
    }

    /// The messages that are eligible for delivery.
    fn live(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().filter(|message| message.position.offset() >= self.floor && message.wanted)
    }

    fn read_upto(&self, lane: Lane) -> LanePosition {
        let first = if lane.delayed { LanePosition::FIRST } else { LanePosition::at(self.floor) };
        self.read.get(&lane).copied().unwrap_or(first)
    }

    fn key_of(&self, message: &Message) -> Option<u8> {
        message.key.filter(|_| self.rules.ordered)
    }
}

/// Subscriber requests and state changes.
impl Reference {
    pub(crate) fn respond(&mut self, what: AckAction, lease: LeaseId, offset: Offset, now_ms: u64) -> Expected {
        let floor = self.floor;
        let pause_ms = |rules: &DeliverySettings, attempts| rules.retry.pause_ms(attempts, 0);
        let rules = self.rules.clone();
        let message = self.at_mut(offset);
        let expected = |outcome, is_at_once| Expected { outcomes: vec![outcome], is_at_once };
        if message.now.settled.is_some() || offset < floor {
            return expected(Outcome::AlreadySettled, false);
        }

        let is_held = message.out.is_some_and(|out| out.lease == lease);
        let counts = is_held || (what == AckAction::Ack && message.came_back == Some(lease));
        // The test can't observe when the dispatcher skips an expired message.
        let may_be_gone = !is_held && message.has_expired(now_ms);
        if !counts {
            let mut expected = expected(Outcome::LeaseLost, !may_be_gone);
            expected.outcomes.extend(may_be_gone.then_some(Outcome::AlreadySettled));
            return expected;
        }

        match what {
            AckAction::Ack => {
                message.now.settled = Some(SettledAs::Acknowledged);
                message.out = None;
                message.came_back = None;
                let mut expected = expected(Outcome::Done, false);
                expected.outcomes.extend(may_be_gone.then_some(Outcome::AlreadySettled));
                return expected;
            }
            AckAction::Nack { pause_ms: pause } => {
                let pause_ms = pause.unwrap_or_else(|| pause_ms(&rules, message.now.failed + 1));
                self.fails(offset, now_ms, now_ms + pause_ms);
            }
            AckAction::Release => self.comes_back(offset),
            AckAction::Extend { by_ms } => {
                message.out.iter_mut().for_each(|out| out.deadline_ms = now_ms + by_ms);
                return expected(Outcome::Done, true);
            }
        }
        expected(Outcome::Done, false)
    }

    /// The in-flight messages of the same ordering key that were delivered after the one at `offset`.
    fn behind(&self, offset: Offset) -> Vec<Offset> {
        let key = self.key_of(self.at(offset));
        let lease = self.at(offset).out.unwrap().lease;
        let is_behind = |message: &&Message| message.key == key && message.out.is_some_and(|out| out.lease > lease);
        let behind = self.messages.iter().filter(|_| key.is_some()).filter(is_behind);
        behind.map(|message| message.position.offset()).collect()
    }

    /// Ends a message's delivery, and recalls the later in-flight messages of its ordering key.
    fn comes_back(&mut self, offset: Offset) {
        for behind in self.behind(offset) {
            self.at_mut(behind).out = None;
        }
        let key = self.key_of(self.at(offset));
        let lease = self.at_mut(offset).out.take().map(|out| out.lease);
        let is_behind = key.is_some() && self.messages.iter().any(|other| other.key == key && other.out.is_some());
        self.at_mut(offset).came_back = lease.filter(|_| !is_behind);
    }

    fn fails(&mut self, offset: Offset, now_ms: u64, due_ms: u64) {
        self.comes_back(offset);
        let letters = self.letters + self.uncertain_letters();
        let has_room = letters < self.bounds.dead_letters;
        let most = self.rules.max_attempts;
        let message = self.at_mut(offset);
        assert!(message.certain.failed == message.now.failed, "an attempt that isn't certain was followed by another");
        message.now.failed += 1;
        if has_room && most.is_some_and(|most| message.now.failed >= most) {
            message.now.settled = Some(SettledAs::Dead);
        } else {
            message.now.due_ms = due_ms.max(now_ms);
        }
    }

    fn uncertain_letters(&self) -> usize {
        let is_new =
            |message: &&Message| message.now.settled == Some(SettledAs::Dead) && message.certain.settled.is_none();
        self.messages.iter().filter(is_new).count()
    }

    pub(crate) fn expire(&mut self, now_ms: u64) {
        loop {
            let out = self.messages.iter().filter_map(|message| Some((message.out?, message)));
            let overdue = out.filter(|(out, _)| out.deadline_ms <= now_ms);
            let Some((_, first)) = overdue.min_by_key(|(out, _)| (out.deadline_ms, out.lease)) else { return };
            let due_ms = now_ms + self.rules.retry.pause_ms(first.now.failed + 1, 0);
            self.fails(first.position.offset(), now_ms, due_ms);
        }
    }

    pub(crate) fn leaves(&mut self, session: SessionId, keeps: bool, now_ms: u64) {
        loop {
            let of_session = |out: &HeldLease| out.session == Some(session);
            let out = self.messages.iter().filter_map(|message| Some((message.out.filter(of_session)?, message)));
            let Some((_, first)) = out.min_by_key(|(out, _)| out.lease) else { return };
            let offset = first.position.offset();
            if keeps {
                self.at_mut(offset).out.iter_mut().for_each(|out| out.session = None);
            } else {
                self.fails(offset, now_ms, now_ms);
            }
        }
    }

    /// Records that retention removed the messages below `floor`.
    pub(crate) fn trimmed(&mut self, floor: Offset) {
        self.floor = self.floor.max(floor);
        for message in self.messages.iter_mut().filter(|message| message.position.offset() < floor) {
            message.out = None;
            message.came_back = None;
        }
    }

    pub(crate) fn proposed(&mut self) {
        self.messages.iter_mut().for_each(|message| message.proposed = message.now);
        self.is_proposed = true;
    }

    /// Whether all of the leader's changes are committed. An expired message may have been skipped before its ack.
    pub(crate) fn is_all_certain(&self, now_ms: u64) -> bool {
        self.live().all(|message| message.now == message.certain || message.has_expired(now_ms))
    }

    pub(crate) fn committed(&mut self) {
        assert!(std::mem::take(&mut self.is_proposed));
        self.messages.iter_mut().for_each(|message| message.certain = message.proposed);
    }

    /// Simulates a leader change, which keeps only committed state.
    pub(crate) fn fail_over(&mut self, floor: Offset) {
        self.is_proposed = false;
        self.floor = floor;
        self.read.clear();
        for message in &mut self.messages {
            message.now = message.certain;
            message.out = None;
            message.came_back = None;
        }
    }

    /// For each message, the lease that a transfer of leadership passes on. Such a lease belongs to no session.
    /// Only its remaining time is passed on, so an overdue lease expires at the time of the transfer.
    pub(crate) fn kept_leases(&self, now_ms: u64) -> Vec<Option<HeldLease>> {
        let detached = |out: HeldLease| HeldLease { session: None, deadline_ms: out.deadline_ms.max(now_ms), ..out };
        self.messages.iter().map(|message| message.out.filter(|out| out.is_kept).map(detached)).collect()
    }

    /// Restores the transferred leases after [`Reference::fail_over`], except those of messages that retention removed.
    pub(crate) fn continue_leases(&mut self, kept: Vec<Option<HeldLease>>) {
        for (message, out) in self.messages.iter_mut().zip(kept) {
            message.out = out.filter(|_| message.position.offset() >= self.floor);
        }
    }

    pub(crate) fn reset_for_seek(&mut self) {
        self.messages.iter_mut().for_each(|message| message.certain = State::default());
    }
}

/// Checks of deliveries.
impl Reference {
    /// Due retries with an ordering key that the leader's log reads haven't reached yet. Includes expired messages,
    /// because the test can't observe when they are skipped.
    fn unread_due_retries(&self, now_ms: u64) -> impl Iterator<Item = &Message> {
        self.live().filter(move |message| {
            let is_due = message.has_failed_attempt() && message.out.is_none() && !message.is_waiting(now_ms);
            let Position { lane, place } = message.position;
            is_due && self.key_of(message).is_some() && self.read_upto(lane) <= place
        })
    }

    fn is_full(&self, now_ms: u64) -> bool {
        let unsettled =
            self.live().map(|message| usize::from(message.out.is_some()) + usize::from(message.has_failed_attempt()));
        let is_catching_up = self.unread_due_retries(now_ms).any(|message| !message.has_expired(now_ms));
        unsettled.sum::<usize>() >= self.bounds.unsettled && !is_catching_up
    }

    /// The messages that are deliverable now.
    pub(crate) fn ready(&self, now_ms: u64) -> Vec<&Message> {
        let is_full = self.is_full(now_ms);
        let ready = self.live().filter(|message| {
            let Position { lane, place } = message.position;
            let is_read = place < self.read_upto(lane);
            let is_first = self.key_of(message).is_none_or(|key| {
                // Messages dropped from a full key queue must be reread from the log first.
                let is_kept = self.bounds.keys.queue.min(self.bounds.keys.queues_total) >= self.messages.len();
                let mut others = self.messages.iter().filter(|other| other.key == Some(key));
                let waits_for = |other: &Message| {
                    if other.position.offset() < self.floor {
                        return other.now.settled != other.certain.settled;
                    }
                    let is_unread =
                        other.has_failed_attempt() && self.read_upto(other.position.lane) <= other.position.place;
                    is_unread || other.may_be_busy(now_ms) || (other.wanted && self.is_before(other, message, now_ms))
                };
                is_read && is_kept && !others.any(waits_for)
            });
            let is_known = is_read || message.has_failed_attempt();
            is_known && is_first && self.is_deliverable(message, now_ms) && (!is_full || message.has_failed_attempt())
        });
        ready.collect()
    }

    /// Whether `other` precedes `message` in the same key and priority lane, and must be delivered first.
    fn is_before(&self, other: &Message, message: &Message, now_ms: u64) -> bool {
        let is_earlier = other.position.lane == message.position.lane && other.position.place < message.position.place;
        is_earlier && other.certain.settled.is_none() && !other.has_expired(now_ms)
    }

    fn is_deliverable(&self, message: &Message, now_ms: u64) -> bool {
        let State { settled, .. } = message.now;
        settled.is_none() && message.out.is_none() && !message.is_waiting(now_ms) && !message.has_expired(now_ms)
    }

    /// Checks and records the deliveries of one dispatcher call, in order.
    pub(crate) fn delivered(&mut self, deliveries: &[Delivery], now_ms: u64) {
        let mut batches: BTreeMap<u8, (SessionId, Vec<Offset>)> = BTreeMap::new();
        for Delivery { session, lease, position, attempt, key_order, .. } in deliveries {
            let message = self.at(position.offset());
            let told = || format!("{} of {message:?}", position.place);
            assert_eq!(message.position, *position);
            assert!(message.wanted, "filtered: {}", told());
            assert!(position.offset() >= self.floor, "before the start: {}", told());
            assert!(position.place.due_ms <= now_ms, "early: {}", told());
            assert!(message.certain.settled.is_none(), "settled: {}", told());
            assert!(self.is_deliverable(message, now_ms), "not at {now_ms}: {}", told());
            assert_eq!(*attempt, message.now.failed + 1, "{}", told());

            let higher = |other: &&&Message| other.position.lane.priority > position.lane.priority;
            // At the limit of settled intervals, lower-priority messages that close a gap go first.
            let ready = if self.bounds.intervals < 100 { Vec::new() } else { self.ready(now_ms) };
            assert!(ready.iter().find(higher).is_none(), "{:?} is higher than {}", ready.iter().find(higher), told());
            self.check_unsettled_limit(message, now_ms);

            if let Some(key) = self.key_of(message).filter(|_| *key_order == KeyOrder::Next) {
                batches.entry(key).or_insert_with(|| (*session, self.chain(key, *session, now_ms)));
            }
            let expected = match self.key_of(message) {
                None => KeyOrder::None,
                Some(key) if batches.contains_key(&key) => KeyOrder::Next,
                Some(_) => KeyOrder::First,
            };
            assert_eq!(*key_order, expected, "{}", told());
            if let Some(key) = self.key_of(message) {
                self.check_key(message, batches.get(&key), *session, now_ms);
                let batch = batches.entry(key).or_insert((*session, Vec::new()));
                batch.1.push(position.offset());
            }

            let deadline_ms = now_ms + self.rules.ack_deadline_ms;
            let is_kept = keeps_leases(*session);
            let message = self.at_mut(position.offset());
            message.out = Some(HeldLease { lease: *lease, session: Some(*session), deadline_ms, is_kept });
            message.came_back = None;
        }
    }

    /// The messages of a key that an earlier call has delivered, and which a further one may follow to `session`.
    fn chain(&self, key: u8, session: SessionId, now_ms: u64) -> Vec<Offset> {
        let of_key = || self.messages.iter().filter(|message| message.key == Some(key));
        assert!(of_key().any(|message| message.may_be_busy(now_ms)), "no delivery of key {key} can be followed");
        let is_link = |message: &&Message| match message.out {
            Some(out) => out.session == Some(session),
            None => message.now.settled.is_some() && message.is_busy(now_ms),
        };
        let kept = of_key().filter(|message| message.position.offset() >= self.floor);
        kept.filter(is_link).map(|message| message.position.offset()).collect()
    }

    fn check_unsettled_limit(&self, message: &Message, now_ms: u64) {
        // The test can't observe when the dispatcher skips an expired message.
        let has_failed_attempt = |other: &Message| other.has_failed_attempt() && !other.has_expired(now_ms);
        let unsettled = self.live().filter(|other| other.out.is_some() || has_failed_attempt(other)).count();
        let key = self.key_of(message);
        let precedes_retry = key.is_some() && self.live().any(|other| other.key == key && other.has_failed_attempt());
        let is_allowed = message.has_failed_attempt()
            || precedes_retry
            || self.unread_due_retries(now_ms).next().is_some()
            || unsettled < self.bounds.unsettled;
        assert!(is_allowed, "{unsettled} are unsettled, and {message:?} is delivered");
    }

    fn check_key(&self, message: &Message, batch: Option<&(SessionId, Vec<Offset>)>, session: SessionId, now_ms: u64) {
        let in_batch = |other: &Message| batch.is_some_and(|(_, batch)| batch.contains(&other.position.offset()));
        assert!(batch.is_none_or(|(holds, _)| *holds == session), "one batch, two subscribers: {message:?}");
        assert!(batch.is_none_or(|(_, batch)| batch.len() < self.bounds.keys.batch), "too many at once");
        for other in self.live().filter(|other| other.key == message.key && !in_batch(other)) {
            assert!(!other.is_busy(now_ms), "at {now_ms}, {message:?} while its key is busy with {other:?}");
            assert!(!self.is_before(other, message, now_ms), "at {now_ms}, {message:?} before {other:?}");
        }
    }

    /// Number of messages in flight.
    pub(crate) fn in_flight(&self) -> usize {
        self.messages.iter().filter(|message| message.out.is_some()).count()
    }
}
