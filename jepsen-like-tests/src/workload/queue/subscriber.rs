//! A subscriber of the `queue` workload.

use std::sync::Arc;
use std::time::Duration;

use quorate_client::{ClientError, Delivery, Settled as Response, Subscriber};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::{ACK_DEADLINE, Role};
use crate::history::{Action, Phase, Reservation, Settled};
use crate::workload::log::what_was_seen;
use crate::workload::{RunState, Stage};

/// How a subscriber behaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Behaviour {
    /// Extends its leases, and never disconnects.
    Steady,
    /// Does not extend its leases, and ignores some messages.
    Forgetful,
    /// Disconnects every few seconds, in various ways, and returns.
    Reconnecting,
}

/// A subscriber's reaction to a delivery.
#[derive(Clone, Copy, Debug)]
enum Reaction {
    Acknowledge {
        after: Duration,
    },
    Return {
        pause: Option<Duration>,
    },
    /// Releases the message without counting an attempt.
    Release,
    /// Ignores the message until its lease has expired.
    Forget,
    /// Drops the delivery, which nacks it.
    Drop,
}

/// How long a subscriber waits for a partition's leader before it reconnects.
const TIMEOUT: Duration = Duration::from_secs(8);

/// Messages that a subscriber may have in flight once the faults are over.
const LAST_WINDOW: u32 = 1_000;

/// Redeliverable messages that a forgetful subscriber forgets at the start of each stream.
const FORGOTTEN_FIRST: u64 = 2;

/// How long a graceful close waits for responses.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Behaviour {
    fn extends_for(self) -> Duration {
        if self == Self::Forgetful { Duration::ZERO } else { 3 * ACK_DEADLINE }
    }

    fn stays(self) -> Duration {
        let seconds = if self == Self::Reconnecting { 1..=8 } else { 3_600..=3_600 };
        Duration::from_secs(fastrand::u64(seconds))
    }

    /// Chooses what to do with a delivery. `is_early`: it is among the first redeliverable ones of its stream.
    fn reaction(self, stage: Stage, role: &Role, is_early: bool) -> Reaction {
        // In the final stage every subscriber acks at once, so that the backlog empties.
        if stage >= Stage::Final {
            return Reaction::Acknowledge { after: Duration::ZERO };
        }
        // Every run must let leases expire, and chance alone doesn't ensure that in a subscription with few messages.
        if self == Self::Forgetful && is_early {
            return Reaction::Forget;
        }
        if fastrand::u8(..100) < role.returned_percent {
            return Reaction::Return { pause: None };
        }
        let millis = |range| Duration::from_millis(fastrand::u64(range));
        match fastrand::u8(..100) {
            0..8 => Reaction::Return { pause: None },
            8..11 => Reaction::Return { pause: Some(millis(0..1_500)) },
            11..20 => Reaction::Acknowledge { after: millis(10..1_500) },
            // Acks close to the ack deadline.
            20..22 => Reaction::Acknowledge { after: ACK_DEADLINE.mul_f64(0.95 + fastrand::f64() / 5.0) },
            22..25 if self != Self::Steady => Reaction::Forget,
            25 => Reaction::Release,
            26 => Reaction::Drop,
            _ => Reaction::Acknowledge { after: Duration::ZERO },
        }
    }
}

/// Consumes through one stream after another, until `over` is set.
pub(super) async fn subscribe(
    course: RunState,
    process: &'static str,
    role: Role,
    behaviour: Behaviour,
    mut over: watch::Receiver<bool>,
) {
    course.reached(Stage::Faults).await;
    let mut reactions = JoinSet::new();
    let mut number_of_stream = 0;
    while !*over.borrow() {
        number_of_stream += 1;
        let name: Arc<str> = format!("{process}/{number_of_stream}").into();
        let mut one = Stream {
            course: &course,
            name,
            role,
            behaviour,
            reactions: &mut reactions,
            forgotten: Vec::new(),
            redeliverable: 0,
        };
        // After any error, the subscriber opens a new stream.
        let _ = one.consume(&mut over).await;
        while reactions.try_join_next().is_some() {}
        sleep(Duration::from_millis(fastrand::u64(20..500))).await;
    }
    while reactions.join_next().await.is_some() {}
}

/// The state of one subscriber stream.
struct Stream<'a> {
    course: &'a RunState,
    name: Arc<str>,
    role: Role,
    behaviour: Behaviour,
    /// Pending acks and nacks, which outlive the stream.
    reactions: &'a mut JoinSet<()>,
    /// Ignored deliveries, each with the time at which it is dropped.
    forgotten: Vec<(Instant, Delivery)>,
    /// Number of deliveries so far that are redelivered if their lease expires.
    redeliverable: u64,
}

impl Stream<'_> {
    async fn consume(&mut self, over: &mut watch::Receiver<bool>) -> Result<(), ClientError> {
        let has_api_key = self.course.access().has_api_key();
        let client = self.course.client()?;
        let builder =
            client.subscriber(self.role.subscription).patience(TIMEOUT).extend_for(self.behaviour.extends_for());
        // The final backlog may have hundreds of thousands of messages, which would take too long with a small window.
        let is_last = self.course.stage() >= Stage::Final;
        let window = if is_last { LAST_WINDOW } else { fastrand::u32(5..=100) };
        let mut subscriber = builder.outstanding_messages(window).build().await?;
        let leaves_at = Instant::now() + self.behaviour.stays();
        // Reconnects when an API key becomes available.
        while self.course.access().has_api_key() == has_api_key {
            tokio::select! {
                next = self.receive(&mut subscriber) => match next? {
                    Some(received) => self.react(received),
                    None => return Ok(()),
                },
                () = sleep_until(leaves_at) => break,
                () = self.course.reached(Stage::Final), if !is_last => break,
                _ = over.wait_for(|over| *over) => break,
            }
        }
        self.leave(subscriber).await;
        Ok(())
    }

    /// Disconnects gracefully, abruptly, or after stalling with its messages in flight.
    async fn leave(&mut self, subscriber: Subscriber) {
        match fastrand::u8(..3) {
            0 => drop(subscriber.close(CLOSE_TIMEOUT).await),
            1 => drop(subscriber),
            _ => {
                sleep(Duration::from_millis(fastrand::u64(500..4_000))).await;
                drop(subscriber);
            }
        }
    }

    /// Takes the next delivery and records it, in one step. If the thread stalled between the two, another thread could
    /// first record a later nack of the same key, and the delivery would seem to overtake the nacked message.
    async fn receive(&self, subscriber: &mut Subscriber) -> Result<Option<Received>, ClientError> {
        let (reservation, next) = self.course.recorder().reserve_next(subscriber).await;
        Ok(next.transpose()?.map(|delivery| self.record(reservation, delivery)))
    }

    fn record(&self, reservation: Reservation<'_>, delivery: Delivery) -> Received {
        let message = &delivery.message;
        let seen = what_was_seen(message);
        let key = String::from_utf8_lossy(&message.ordering_key).into_owned();
        let of_key = seen.message.split_once('@').map_or("", |(_, key)| key);
        // A message with the wrong key gets a name that no publisher used, which a checker reports.
        let message = if of_key == key { seen.message } else { format!("{} with key {key}", seen.message) };
        let action = Action::Deliver {
            subscription: self.role.subscription.to_owned(),
            message: message.clone(),
            partition: seen.partition,
            offset: seen.offset,
            key,
            attempt: delivery.attempt,
        };
        let number = reservation.occurrence(&self.name, action);

        Received {
            delivery,
            course: self.course.clone(),
            name: Arc::clone(&self.name),
            subscription: self.role.subscription,
            message,
            number,
        }
    }

    fn react(&mut self, received: Received) {
        let delivery = &received.delivery;
        let now = Instant::now();
        self.forgotten.retain(|(until, _)| *until > now);

        let is_redeliverable =
            delivery.message.expire_at_ms.is_none() && self.role.max_attempts.is_none_or(|max| delivery.attempt < max);
        let is_early = is_redeliverable && self.redeliverable < FORGOTTEN_FIRST;
        self.redeliverable += u64::from(is_redeliverable);
        let reaction = self.behaviour.reaction(self.course.stage(), &self.role, is_early);
        match reaction {
            Reaction::Acknowledge { after } => {
                self.reactions.spawn(async move {
                    if !after.is_zero() {
                        sleep(after).await;
                    }
                    received.acknowledge().await;
                });
            }
            Reaction::Return { pause } => {
                self.reactions.spawn(received.nack(pause));
            }
            Reaction::Release => received.delivery.release(),
            Reaction::Forget => self.forgotten.push((now + 2 * ACK_DEADLINE, received.delivery)),
            Reaction::Drop => drop(received),
        }
    }
}

/// A delivery that the history has recorded.
struct Received {
    delivery: Delivery,
    course: RunState,
    name: Arc<str>,
    subscription: &'static str,
    message: String,
    number: u64,
}

impl Received {
    async fn acknowledge(self) {
        let action = |settled, why| Action::Acknowledge {
            subscription: self.subscription.to_owned(),
            message: self.message.clone(),
            delivery: self.number,
            settled,
            why,
        };
        let op = self.course.recorder().invoke(&self.name, action(None, String::new()));
        let (phase, settled, why) = match self.delivery.ack().await {
            Ok(response @ (Response::Done | Response::Already)) => (Phase::Ok, Some(recorded(response)), String::new()),
            Ok(response) => (Phase::Fail, Some(recorded(response)), String::new()),
            Err(error) => (Phase::Unknown, None, error.to_string()),
        };
        self.course.recorder().end(&op, phase, action(settled, why));
    }

    async fn nack(self, pause: Option<Duration>) {
        let action = |settled, why| Action::Return {
            subscription: self.subscription.to_owned(),
            message: self.message.clone(),
            delivery: self.number,
            pause_ms: pause.map(|pause| u64::try_from(pause.as_millis()).unwrap_or(u64::MAX)),
            settled,
            why,
        };
        let op = self.course.recorder().invoke(&self.name, action(None, String::new()));
        let response = match pause {
            Some(pause) => self.delivery.nack_after(pause, "not now").await,
            None => self.delivery.nack("not now").await,
        };
        let (phase, settled, why) = match response {
            Ok(response @ (Response::Done | Response::Already)) => (Phase::Ok, Some(recorded(response)), String::new()),
            // The nack may have taken effect before the stream was lost, and is not retried.
            Ok(response) => (Phase::Unknown, Some(recorded(response)), String::new()),
            Err(error) => (Phase::Unknown, None, error.to_string()),
        };
        self.course.recorder().end(&op, phase, action(settled, why));
    }
}

fn recorded(response: Response) -> Settled {
    match response {
        Response::Done => Settled::Done,
        Response::Already => Settled::Already,
        Response::LeaseLost => Settled::LeaseLost,
        Response::Seeked => Settled::Seeked,
    }
}
