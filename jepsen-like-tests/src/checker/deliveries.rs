//! The deliveries of a history, with their acks and nacks.

use std::collections::BTreeMap;

use super::operations::End;
use crate::history::{Action, DeadLetter, Event, Phase, Settled};

/// Maximum time between sending a delivery and receiving it. The sender heard from a quorum within the last 250 ms (the
/// server's `DISPATCH_QUORUM_AGE_MAX`), and a silent connection is closed after 2.5 s (the keepalive of clients and
/// peers). The rest allows for queues. A delivery this old may contradict what leaders have confirmed since.
pub(super) const IN_TRANSIT_MS: u64 = 3_000;

/// The subscription events of a history.
#[derive(Debug, Default)]
pub struct Deliveries<'a> {
    /// The subscriptions, by name.
    pub subscriptions: BTreeMap<&'a str, Subscription<'a>>,
    /// The deliveries, in order of receipt.
    pub taken: Vec<Delivery<'a>>,
    /// Maps a delivery's operation number to its index in `taken`.
    numbers: BTreeMap<u64, usize>,
    /// Maps a pending ack's or nack's operation number to its index in `taken`.
    open: BTreeMap<u64, usize>,
    /// Dead letters, each as often as it was seen.
    pub letters: Vec<Letter<'a>>,
    /// How the last read of all dead letters ended, if there was one.
    pub letters_read: Option<Phase>,
    /// The outcome of the final wait for an empty backlog, and the messages left. `None` if the run did not get there.
    pub left: Option<(Phase, usize)>,
}

/// A subscription's settings.
#[derive(Clone, Copy, Debug, Default)]
pub struct Subscription<'a> {
    /// Whether messages of one key keep their order in it.
    pub ordered: bool,
    /// The region whose messages its filter asks for.
    pub region: Option<&'a str>,
    /// Attempts after which a message becomes a dead letter.
    pub max_attempts: Option<u32>,
}

impl Subscription<'_> {
    /// Whether the filter matches a message with this attribute.
    #[must_use]
    pub fn wants(&self, region: Option<&str>) -> bool {
        self.region.is_none() || self.region == region
    }
}

/// A dead letter that a reader saw.
#[derive(Clone, Copy, Debug)]
pub struct Letter<'a> {
    /// Its offset in the dead-letter topic.
    pub number: u64,
    /// The subscription and offset that it came from.
    pub place: Place<'a>,
    /// The message.
    pub message: &'a str,
    /// How often it was delivered.
    pub attempts: u32,
    /// The event's index in the history.
    pub at: usize,
    /// Its time.
    pub at_ms: u64,
}

impl std::fmt::Display for Letter<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Letter { number, place: Place { subscription, partition, offset }, message, attempts, .. } = self;
        write!(
            out,
            "dead letter {number}: {message} of {subscription} (partition {partition} offset {offset}), after {attempts} attempts"
        )
    }
}

/// A message's partition and offset, within a subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Place<'a> {
    /// The subscription.
    pub subscription: &'a str,
    /// The partition.
    pub partition: u32,
    /// The offset in it.
    pub offset: u64,
}

/// A delivery that a subscriber received.
#[derive(Clone, Copy, Debug)]
pub struct Delivery<'a> {
    /// The subscriber's name.
    pub subscriber: &'a str,
    /// The subscription, partition and offset.
    pub place: Place<'a>,
    /// The message.
    pub message: &'a str,
    /// Its ordering key; empty: none.
    pub key: &'a str,
    /// The delivery attempt, from 1.
    pub attempt: u32,
    /// The event's index in the history.
    pub at: usize,
    /// Its time.
    pub at_ms: u64,
    /// The subscriber's ack or nack, if any.
    pub reply: Option<Reply>,
}

/// An ack or a nack.
#[derive(Clone, Copy, Debug)]
pub struct Reply {
    /// True for an ack, and false for a nack.
    pub done: bool,
    /// The history index at which the request began.
    pub began: usize,
    /// The request's end. `None` if it never ended.
    pub end: Option<End>,
    /// The outcome that the broker reported.
    pub settled: Option<Settled>,
}

impl Delivery<'_> {
    /// The end of the ack, if the broker confirmed it.
    #[must_use]
    pub fn confirmed(&self) -> Option<End> {
        self.reply.filter(|reply| reply.done)?.end.filter(|end| end.phase == Phase::Ok)
    }

    /// The history index at which the ack began, unless the broker rejected it.
    #[must_use]
    pub fn acknowledged(&self) -> Option<usize> {
        let reply = self.reply.filter(|reply| reply.done)?;
        reply.end.is_none_or(|end| end.phase != Phase::Fail).then_some(reply.began)
    }

    /// The end of the nack, if the broker confirmed it.
    #[must_use]
    pub fn returned(&self) -> Option<End> {
        let reply = self.reply.filter(|reply| !reply.done && reply.settled == Some(Settled::Done))?;
        reply.end.filter(|end| end.phase == Phase::Ok)
    }
}

impl std::fmt::Display for Delivery<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Delivery { subscriber, place, message, attempt, at_ms, .. } = self;
        let Place { subscription, partition, offset } = place;
        write!(
            out,
            "{message} of {subscription} (partition {partition} offset {offset}), attempt {attempt}, taken by {subscriber} at {at_ms} ms"
        )
    }
}

impl<'a> Deliveries<'a> {
    /// Adds one event of a history.
    pub(super) fn add(&mut self, at: usize, event: &'a Event) {
        match &event.action {
            Action::Subscription { subscription, ordered, region, max_attempts } => {
                let ordered = *ordered;
                let region = region.as_deref();
                let max_attempts = *max_attempts;
                self.subscriptions.insert(subscription, Subscription { ordered, region, max_attempts });
            }
            Action::Deliver { subscription, message, partition, offset, key, attempt } => {
                self.numbers.insert(event.op, self.taken.len());
                self.taken.push(Delivery {
                    subscriber: &event.process,
                    place: Place { subscription, partition: *partition, offset: *offset },
                    message,
                    key,
                    attempt: *attempt,
                    at,
                    at_ms: event.at_ms,
                    reply: None,
                });
            }
            Action::Acknowledge { delivery, settled, .. } => self.add_reply(at, event, *delivery, true, *settled),
            Action::Return { delivery, settled, .. } => self.add_reply(at, event, *delivery, false, *settled),
            Action::DeadLetter { letter } => self.letters.push(seen(at, event.at_ms, letter)),
            Action::DeadLetters { seen: letters, .. } if event.phase != Phase::Invoke => {
                self.letters.extend(letters.iter().map(|letter| seen(at, event.at_ms, letter)));
                self.letters_read = Some(event.phase);
            }
            Action::Emptied { left } if event.phase != Phase::Invoke => self.left = Some((event.phase, *left)),
            _ => {}
        }
    }

    fn add_reply(&mut self, at: usize, event: &Event, delivery: u64, done: bool, settled: Option<Settled>) {
        let position = match event.phase {
            Phase::Invoke => self.numbers.get(&delivery).copied(),
            _ => self.open.remove(&event.op),
        };
        let Some((position, taken)) = position.and_then(|at| Some((at, self.taken.get_mut(at)?))) else { return };
        if event.phase == Phase::Invoke {
            self.open.insert(event.op, position);
            taken.reply = Some(Reply { done, began: at, end: None, settled: None });
        } else if let Some(reply) = &mut taken.reply {
            reply.end = Some(End { at, at_ms: event.at_ms, phase: event.phase });
            reply.settled = settled;
        }
    }

    /// Groups the deliveries by subscription and offset, in order of receipt.
    pub(super) fn by_place(&self) -> BTreeMap<Place<'a>, Vec<&Delivery<'a>>> {
        let mut by_place: BTreeMap<Place<'a>, Vec<&Delivery<'a>>> = BTreeMap::new();
        for delivery in &self.taken {
            by_place.entry(delivery.place).or_default().push(delivery);
        }
        by_place
    }

    /// Groups the dead letters by source. A letter that was seen several times appears once.
    pub(super) fn letters_by_place(&self) -> BTreeMap<Place<'a>, Vec<&Letter<'a>>> {
        let mut by_place: BTreeMap<Place<'a>, Vec<&Letter<'a>>> = BTreeMap::new();
        for letter in &self.letters {
            let of_place = by_place.entry(letter.place).or_default();
            if of_place.iter().all(|known| known.number != letter.number) {
                of_place.push(letter);
            }
        }
        by_place
    }
}

fn seen(at: usize, at_ms: u64, letter: &DeadLetter) -> Letter<'_> {
    let DeadLetter { letter: number, subscription, message, partition, offset, attempts } = letter;
    let place = Place { subscription, partition: *partition, offset: *offset };
    Letter { number: *number, place, message, attempts: *attempts, at, at_ms }
}
