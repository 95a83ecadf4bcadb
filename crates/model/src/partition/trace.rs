//! Message traces: the history of one message in one subscription, derived from the log entries after the message.

use std::collections::BTreeSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::subscription::{
    Accounting, Lane, MessageRedrives, Position, RedriveMessage, Rewind, Settlement, SubscriptionState, Unmatched,
};
use super::{Acknowledged, RouteTransaction};
use crate::command::PartitionCommand;
use crate::ids::{Offset, SubscriptionId};

/// Maximum number of trace records in one settlement. The dispatcher stops delivering at half of it, which leaves room
/// for the outcomes of all messages in flight.
pub(super) const NOTES_MAX: usize = 50_000;

/// Delivery times and outcomes, logged with a settlement. The times are for traces only.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Notes {
    /// The leader's clock when it proposed the settlement.
    time_ms: u64,
    notes: Vec<Note>,
}

/// A run of consecutive messages with the same outcome and delivery time.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Note {
    first: Offset,
    count: u32,
    outcome: TraceOutcome,
    /// How long before the settlement the messages were delivered, if that is known.
    delivered_ago_ms: Option<u64>,
}

/// Why a message is in a settlement. A new variant needs a new command tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TraceOutcome {
    Acknowledged,
    Returned,
    Expired,
}

/// A message's offset, outcome and delivery time.
pub(super) type Observation = (Offset, TraceOutcome, Option<u64>);

impl Notes {
    pub(super) fn new(time_ms: u64, mut observed: Vec<Observation>) -> Self {
        observed.sort_by_key(|(offset, ..)| *offset);
        let mut notes: Vec<Note> = Vec::new();
        for (first, outcome, delivered_ms) in observed {
            let delivered_ago_ms = delivered_ms.map(|delivered_ms| time_ms.saturating_sub(delivered_ms));
            let next = |last: &Note| (last.first.checked_add(last.count.into()), last.outcome, last.delivered_ago_ms);
            match notes.last_mut().filter(|last| next(last) == (Some(first), outcome, delivered_ago_ms)) {
                Some(last) => last.count += 1,
                None => notes.push(Note { first, count: 1, outcome, delivered_ago_ms }),
            }
        }
        notes.truncate(NOTES_MAX);
        Self { time_ms, notes }
    }

    /// Moves the time of the settlement, and with it the delivery times, to a clock that is `ahead_ms` ahead.
    #[must_use]
    pub fn shifted(self, ahead_ms: i64) -> Self {
        Self { time_ms: self.time_ms.saturating_add_signed(ahead_ms), ..self }
    }

    /// The messages with this outcome.
    pub(super) fn offsets(&self, outcome: TraceOutcome) -> impl Iterator<Item = Range<Offset>> {
        let notes = self.notes.iter().filter(move |note| note.outcome == outcome);
        notes.filter_map(|note| Some(note.first..note.first.checked_add(note.count.into())?))
    }

    fn find(&self, offset: Offset, outcome: TraceOutcome) -> Option<&Note> {
        let covers = |note: &Note| offset.checked_since(note.first).is_some_and(|nth| nth < note.count.into());
        self.notes.iter().find(|note| note.outcome == outcome && covers(note))
    }
}

/// An event in a message's trace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event {
    /// The message was delivered, with this attempt number.
    Delivered(u32),
    /// The message was nacked, or its lease ended.
    Returned {
        /// The last error that a subscriber gave.
        error: String,
        /// When the message is due for redelivery.
        due_ms: u64,
    },
    /// Acknowledged by a subscriber.
    Acknowledged,
    /// Acknowledged by a transaction or a route.
    Committed,
    /// Moved to the dead letters, with this last error.
    DeadLettered(String),
    /// Not delivered before its expiry.
    Expired,
    /// Not matched by the filter, deleted, or a job that was handled before the subscription was created.
    Skipped,
    /// The filter or the route failed with this error, which may be empty.
    Failed(String),
    /// Acknowledged, expired or skipped. Settlements of feature level 1 don't record which.
    Settled,
    /// The subscription had a seek; `true` if that left the message settled.
    Seeked(bool),
    /// The message's dead letter was redriven.
    Redriven,
    /// The message was cancelled.
    Cancelled,
}

/// Collects the events of one message in one subscription.
#[derive(Clone, Debug)]
pub struct History {
    subscription: SubscriptionId,
    position: Position,
    /// The events so far, each with its time if the log has one.
    pub events: Vec<(Option<u64>, Event)>,
    is_settled: bool,
    attempts: u32,
    /// A lower limit for the subscription's generation at this point of the log. Replicas reject entries of older
    /// generations, so the trace ignores them too.
    generation: u32,
    last_seek: Option<u64>,
    /// The state at the end of the log: the subscription's generation, whether the message is settled, and its number
    /// of failed attempts.
    last: (u32, bool, u32),
    /// Whether the message has a retry at the end of the log.
    ends_with_retry: bool,
    /// The ids of the message's dead letters that were redriven later than this point of the log.
    later_redrives: BTreeSet<u64>,
    /// Whether `later_redrives` may lack some redrives, because the partition remembers only its latest ones.
    may_lack_redrives: bool,
}

impl History {
    /// Starts a trace at the log entry that appended the message. `now` is the subscription's current state.
    pub fn new(
        subscription: SubscriptionId,
        position: Position,
        now: &SubscriptionState,
        redrives: &MessageRedrives,
    ) -> Self {
        let own_redrives = redrives.letters.iter().filter(|(of, _)| *of == subscription);
        let attempts = now.retries().get(&position).map_or(0, |retry| retry.attempts);
        let last = (now.generation(), now.is_settled(position), attempts);
        let is_settled = now.generation() == 1 && position.offset() < now.start();
        Self {
            subscription,
            position,
            events: Vec::new(),
            is_settled,
            attempts: 0,
            generation: 1,
            last_seek: None,
            last,
            ends_with_retry: now.retries().contains_key(&position),
            later_redrives: own_redrives.map(|(_, letter)| *letter).collect(),
            may_lack_redrives: redrives.is_partial,
        }
    }

    /// Whether the events so far lead to the present state.
    pub fn explains_state(&self) -> bool {
        self.last == (self.generation, self.is_settled, if self.is_settled { 0 } else { self.attempts })
    }

    /// Whether later entries needn't be read. A redrive makes a message repeat its earlier states, so none may follow.
    pub fn is_complete(&self) -> bool {
        self.explains_state() && self.later_redrives.is_empty() && !self.may_precede_forgotten_redrive()
    }

    /// A redriven message has been a dead letter, and has a retry until it is settled again.
    fn may_precede_forgotten_redrive(&self) -> bool {
        let was_dead = || self.events.iter().any(|(_, event)| matches!(event, Event::DeadLettered(_)));
        self.may_lack_redrives && (self.ends_with_retry || was_dead())
    }

    /// Whether the message has a dead letter whose redrive is still to come.
    fn awaits_redrive(&self) -> bool {
        let events = self.events.iter().rev().map(|(_, event)| event);
        let mut since_redrive = events.take_while(|event| **event != Event::Redriven);
        !self.later_redrives.is_empty() && since_redrive.any(|event| matches!(event, Event::DeadLettered(_)))
    }

    /// Processes the next command of the log.
    pub fn follow(&mut self, command: &PartitionCommand) {
        match command {
            PartitionCommand::Settle(settlement) => self.settle(settlement, None),
            PartitionCommand::SettleNoted(settlement, notes) => self.settle(settlement, Some(notes)),
            PartitionCommand::Transact(it) => it.acknowledged.iter().for_each(|acked| self.commit(acked, it.time_ms)),
            PartitionCommand::Account(Accounting::SettleWithOutcomes(settlement, notes, _, cancelled))
                if cancelled.contains(self.position.offset()) =>
            {
                let was_settled = self.is_settled;
                self.settle(settlement, Some(notes));

                if self.accepts(settlement.subscription, settlement.generation) {
                    self.end(Some(notes.time_ms), Event::Cancelled);
                } else if !was_settled {
                    self.amend(Event::Cancelled);
                }
            }
            PartitionCommand::Account(
                Accounting::Settle(settlement, notes, exclusions)
                | Accounting::SettleWithOutcomes(settlement, notes, exclusions, _),
            ) => {
                let was_settled = self.is_settled;
                self.settle(settlement, Some(notes));
                if !was_settled && let Some(error) = exclusions.error_of(self.position.offset()) {
                    self.amend(Event::Failed(error.to_owned()));
                }
            }
            PartitionCommand::TransactRoute(route) => self.route(route),
            PartitionCommand::GroupCommit(it) => {
                it.acknowledged.iter().for_each(|acked| self.commit(acked, it.time_ms))
            }
            PartitionCommand::SkipUnmatched(unmatched) => self.skip_unmatched(unmatched),
            PartitionCommand::Redrive(it) if it.subscription == self.subscription => self.redrive(&it.messages),
            PartitionCommand::Seek { subscription, request, to } if *subscription == self.subscription => {
                self.seek(*request, self.position.offset() < *to);
            }
            PartitionCommand::Rewind(it) if it.subscription == self.subscription => self.rewind(it),
            PartitionCommand::Restore { subscription, request, snapshot } if *subscription == self.subscription => {
                self.seek(*request, snapshot.is_settled(self.position));
            }
            _ => {}
        }
    }

    /// Replaces the last event by a more exact one, if that event has settled the message.
    fn amend(&mut self, event: Event) {
        if let Some((_, last)) = self.events.last_mut().filter(|_| self.is_settled) {
            *last = event;
        }
    }

    fn route(&mut self, route: &RouteTransaction) {
        let RouteTransaction { transaction, failures, dead_letters, .. } = route;
        let was_settled = self.is_settled;
        transaction.acknowledged.iter().for_each(|acked| self.commit(acked, transaction.time_ms));

        if !was_settled && let Some(error) = failures.get(&self.position).cloned() {
            // `commit` ignores the transaction if the message is unsettled now, but a later redrive explains that.
            let is_redriven = *dead_letters && !self.later_redrives.is_empty();
            let acknowledged = transaction.acknowledged.as_ref().filter(|_| is_redriven);
            if acknowledged.is_some_and(|it| self.accepts(it.subscription, it.generation)) {
                self.end(Some(transaction.time_ms), Event::Committed);
            }
            self.amend(if *dead_letters { Event::DeadLettered(error) } else { Event::Failed(error) });
        }
    }

    fn skip_unmatched(&mut self, unmatched: &Unmatched) {
        let offset = self.position.offset();
        let ranges = unmatched.ranges.iter().filter(|range| range.offsets.contains(&offset));
        for (subscription, generation) in ranges.flat_map(|range| &range.subscriptions) {
            if self.accepts(*subscription, *generation) && self.attempts == 0 {
                self.end(Some(unmatched.time_ms), Event::Skipped);
            }
        }
    }

    /// The log also holds redrives that were refused or repeated. Once the partition has forgotten some of those
    /// that it accepted, any redrive counts that finds the message dead.
    fn redrive(&mut self, messages: &[RedriveMessage]) {
        for message in messages.iter().filter(|message| message.position == self.position) {
            let is_dead = matches!(self.events.last(), Some((_, Event::DeadLettered(_))));
            let is_accepted = self.later_redrives.remove(&message.letter) || (self.may_lack_redrives && is_dead);
            if is_accepted && self.is_settled {
                self.attempts = 0;
                self.is_settled = false;
                self.events.push((None, Event::Redriven));
            }
        }
    }

    /// A rewind is no event for an older message, which keeps its state and its attempts.
    fn rewind(&mut self, rewind: &Rewind) {
        if self.position.offset() >= rewind.to {
            self.seek(rewind.request, false);
        } else if self.last_seek.replace(rewind.request) != Some(rewind.request) {
            self.generation = self.generation.wrapping_add(1);
            self.is_settled |= self.attempts == 0 && !rewind.owed.offsets.contains(self.position.offset());
        }
    }

    fn seek(&mut self, request: u64, is_settled: bool) {
        if self.last_seek.replace(request) != Some(request) {
            self.generation = self.generation.wrapping_add(1);
            self.attempts = 0;
            self.is_settled = is_settled;
            self.events.push((None, Event::Seeked(is_settled)));
        }
    }

    /// Whether an entry for this subscription and generation can change the message's state. Also raises
    /// `self.generation` to the entry's.
    fn accepts(&mut self, subscription: SubscriptionId, generation: u32) -> bool {
        if subscription != self.subscription || generation < self.generation {
            return false;
        }
        self.generation = generation;
        !self.is_settled
    }

    fn commit(&mut self, acknowledged: &Acknowledged, time_ms: u64) {
        let (last_generation, ends_settled, _) = self.last;
        // The log doesn't record which transactions were rejected. If the message is still unsettled, this one was,
        // unless a later seek or redrive has reopened the message.
        if self.accepts(acknowledged.subscription, acknowledged.generation)
            && acknowledged.positions.contains(&self.position)
            && (ends_settled || acknowledged.generation < last_generation || self.awaits_redrive())
        {
            self.end(Some(time_ms), Event::Committed);
        }
    }

    /// Retracts a `Committed` event if the message is later acknowledged or dead-lettered, which shows that the
    /// transaction was rejected.
    fn retract_refused_commit(&mut self, settlement: &Settlement, notes: Option<&Notes>) {
        let is_noted = |outcome| notes.is_some_and(|notes| notes.find(self.position.offset(), outcome).is_some());
        if (settlement.subscription, settlement.generation) == (self.subscription, self.generation)
            && self.events.last().is_some_and(|(_, last)| *last == Event::Committed)
            && (is_noted(TraceOutcome::Acknowledged) || settlement.dead.iter().any(|(at, _)| *at == self.position))
        {
            self.events.pop();
            self.is_settled = false;
        }
    }

    fn settle(&mut self, settlement: &Settlement, notes: Option<&Notes>) {
        self.retract_refused_commit(settlement, notes);
        if !self.accepts(settlement.subscription, settlement.generation) {
            return;
        }

        let position = self.position;
        let time_ms = notes.map(|notes| notes.time_ms);
        let note = |outcome| notes?.find(position.offset(), outcome);
        let delivered_ms = |outcome| Some(time_ms?.saturating_sub(note(outcome)?.delivered_ago_ms?));

        if let Some((_, retry)) = settlement.retries.iter().find(|(at, _)| *at == position) {
            self.attempts = retry.attempts;
            self.events.push((delivered_ms(TraceOutcome::Returned), Event::Delivered(retry.attempts)));
            self.events.push((time_ms, Event::Returned { error: retry.error.clone(), due_ms: retry.due_ms }));
        }

        let settles = |lane: Lane| settlement.settled.get(&lane).is_some_and(|it| it.contains(position.place));
        if let Some((_, letter)) = settlement.dead.iter().find(|(at, _)| *at == position) {
            // A message becomes a dead letter without a new delivery if a route's filter fails for it, or if it has
            // waited for room in the outbox.
            let has_waited = (1..=self.attempts).contains(&letter.attempts);
            if letter.attempts > self.attempts {
                self.events.push((delivered_ms(TraceOutcome::Returned), Event::Delivered(letter.attempts)));
            }
            let dead_ms = if has_waited { time_ms } else { Some(letter.returned_ms) };
            self.end(dead_ms, Event::DeadLettered(letter.error.clone()));
        } else if note(TraceOutcome::Acknowledged).is_some() {
            // No delivery time means a late ack for a delivery that had already been returned.
            self.events.extend(
                delivered_ms(TraceOutcome::Acknowledged)
                    .map(|at| (Some(at), Event::Delivered(self.attempts.saturating_add(1)))),
            );
            self.end(time_ms, Event::Acknowledged);
        } else if note(TraceOutcome::Expired).is_some() {
            self.end(time_ms, Event::Expired);
        } else if settles(position.lane) {
            self.end(time_ms, if notes.is_some() { Event::Skipped } else { Event::Settled });
        }
    }

    fn end(&mut self, time_ms: Option<u64>, event: Event) {
        self.is_settled = true;
        self.events.push((time_ms, event));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_acked_together_share_one_trace_note_with_a_stable_encoding() {
        let acked = (10..110).rev().map(|at| (Offset::new(at), TraceOutcome::Acknowledged, Some(195)));
        let notes = Notes::new(200, acked.chain([(Offset::new(110), TraceOutcome::Expired, None)]).collect());
        let subscription = SubscriptionId::new(7);
        let (settled, retries, dead) = Default::default();
        let settlement =
            Settlement { subscription, generation: 1, settled, retries, dead, acknowledged: 100, expired: 1 };
        let command = PartitionCommand::SettleNoted(settlement, notes);
        assert_eq!(command.encode()[..], [18, 7, 1, 0, 0, 0, 100, 1, 200, 2, 10, 100, 0, 1, 5, 110, 1, 2, 0]);
        assert_eq!(PartitionCommand::decode(&command.encode()), Ok(command));
    }
}
