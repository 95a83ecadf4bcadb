//! Tracks the acknowledged publishes that are not yet settled in every matching subscription, as far as clients can
//! know. A run waits for them at its end, and the checker requires that none is left. A message is settled when it is
//! acknowledged, dead-lettered or expired.

use std::collections::BTreeMap;

use crate::history::{Action, DeadLetter, Event, Phase};

/// A message whose ack got no response counts as settled if it is not redelivered within this time.
const UNANSWERED_ACK_MS: u64 = 10_000;

/// The unsettled messages of a history. Events are added one by one, during the run or later.
#[derive(Debug, Default)]
pub struct Outstanding {
    /// The subscriptions, with the region that each one's filter selects.
    subscriptions: BTreeMap<String, Option<String>>,
    /// The acknowledged publishes.
    published: BTreeMap<String, Published>,
    /// The expiry time of each message that has one.
    expiries: BTreeMap<String, u64>,
    /// By subscription and message.
    states: BTreeMap<String, BTreeMap<String, State>>,
    /// Time of the last event.
    now_ms: u64,
}

#[derive(Debug)]
struct Published {
    place: (u32, u64),
    region: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// Delivered this many times, without a successful ack.
    Taken(u32),
    /// Acknowledged at this time, without an answer.
    AckUnanswered(u64),
    Settled,
}

/// A message that is not settled in a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Missing<'a> {
    /// The subscription.
    pub subscription: &'a str,
    /// The message.
    pub message: &'a str,
    /// Its partition and offset.
    pub place: (u32, u64),
    /// How often it was delivered.
    pub deliveries: u32,
}

impl Outstanding {
    /// Adds the next event.
    pub fn add(&mut self, event: &Event) {
        self.now_ms = event.at_ms;

        match (&event.action, event.phase) {
            (Action::Subscription { subscription, region, .. }, Phase::Ok) => {
                self.subscriptions.insert(subscription.clone(), region.clone());
            }
            (Action::Publish { message, terms, .. }, Phase::Invoke) => {
                if let Some(expiry_ms) = terms.expiry_ms {
                    self.expiries.insert(message.clone(), event.at_ms + expiry_ms);
                }
            }
            (Action::Publish { message, partition, terms, offset: Some(offset), .. }, Phase::Ok) => {
                let published = Published { place: (*partition, *offset), region: terms.region.clone() };
                self.published.insert(message.clone(), published);
            }
            (Action::DeadLetter { letter }, _) => self.add_dead_letter(letter),
            (Action::DeadLetters { seen, .. }, _) => seen.iter().for_each(|letter| self.add_dead_letter(letter)),
            (Action::Deliver { subscription, message, .. }, _) => {
                let state = self.state(subscription, message);
                *state = match *state {
                    State::Taken(times) => State::Taken(times + 1),
                    State::AckUnanswered(_) => State::Taken(2),
                    State::Settled => State::Settled,
                };
            }
            (Action::Acknowledge { subscription, message, .. }, Phase::Ok) => {
                *self.state(subscription, message) = State::Settled;
            }
            (Action::Acknowledge { subscription, message, .. }, Phase::Unknown) => {
                let state = self.state(subscription, message);
                if *state != State::Settled {
                    *state = State::AckUnanswered(event.at_ms);
                }
            }
            _ => {}
        }
    }

    fn add_dead_letter(&mut self, letter: &DeadLetter) {
        *self.state(&letter.subscription, &letter.message) = State::Settled;
    }

    fn state(&mut self, subscription: &str, message: &str) -> &mut State {
        let states = self.states.entry(subscription.to_owned()).or_default();
        states.entry(message.to_owned()).or_insert(State::Taken(0))
    }

    /// Lists the messages that are unsettled at `now_ms`.
    pub fn missing(&self, now_ms: u64) -> impl Iterator<Item = Missing<'_>> {
        self.subscriptions.iter().flat_map(move |(subscription, wanted)| {
            let states = self.states.get(subscription);
            self.published.iter().filter_map(move |(message, Published { place, region })| {
                let is_wanted = wanted.is_none() || wanted == region;
                if !is_wanted || self.expiries.get(message).is_some_and(|expires_ms| *expires_ms <= now_ms) {
                    return None;
                }
                let deliveries = match states.and_then(|states| states.get(message)) {
                    Some(State::Settled) => return None,
                    Some(State::AckUnanswered(at_ms)) if *at_ms + UNANSWERED_ACK_MS <= now_ms => return None,
                    Some(State::AckUnanswered(_)) => 1,
                    Some(State::Taken(times)) => *times,
                    None => 0,
                };
                Some(Missing { subscription, message, place: *place, deliveries })
            })
        })
    }
}
