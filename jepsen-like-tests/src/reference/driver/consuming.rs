//! The calls that pull and settle messages. Streams, Pub/Sub, share groups and pushes are variants of the same steps.

use std::time::Duration;

use futures::future::try_join_all;
use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use quorate_pubsub::google;
use tokio::time::{Instant, sleep};

use super::connection::Refusal;
use super::resources::{ACK_DEADLINE_MS, duration};
use super::{DONE, Driver, Reply};
use crate::reference::mismatch::Mismatch;
use crate::reference::model::{Answer, Delivery, Marker, Model, Outcome, Place};
use crate::reference::operations::{Action, Consumer, Name, TopicName};
use crate::reference::run::AGREEMENT_TIME;

/// How long one request waits for a message. A message that shouldn't come has this time to come.
pub(super) const PULL_WAIT_MS: u64 = 150;

/// The shortest lease that the broker allows.
const SHORTEST_LEASE_MS: u64 = 1_000;

/// A lease that outlasts a transfer of leadership.
const TRANSFERRED_LEASE_MS: u64 = 3_000;

pub(super) fn marker_of(data: &[u8]) -> Marker {
    Marker(String::from_utf8_lossy(data).into_owned())
}

fn pubsub_name(name: Name) -> String {
    format!("projects/default/subscriptions/{name}")
}

/// Fails unless each of `count` acks, nacks or extensions has succeeded.
pub(super) fn check_outcomes(settlements: &[pb::Settlement], count: usize) -> Result<(), Refusal> {
    if settlements.len() != count {
        return Err(Refusal::new("a wrong number of outcomes", format!("{settlements:?}")));
    }
    match settlements.iter().find(|settlement| settlement.outcome() != pb::Outcome::Done) {
        Some(failed) => Err(Refusal::new(failed.outcome().as_str_name(), &failed.ack_id)),
        None => Ok(()),
    }
}

/// One nack for each delivery, so that each failure has an error text of its own.
fn nacks(action: Action, ack_ids: Vec<String>, model: &Model) -> impl Iterator<Item = pb::Nack> {
    let untouched = action == Action::Release;
    (0..).zip(ack_ids).map(move |(ahead, ack_id)| pb::Nack {
        ack_ids: vec![ack_id],
        error: if untouched { String::new() } else { model.next_marker(ahead).0 },
        untouched,
        dead_letter: action == Action::DeadLetter,
        pause: None,
    })
}

impl Driver {
    pub(super) async fn pull(
        &mut self,
        name: Name,
        count: u32,
        model: &Model,
        expected: Outcome,
    ) -> Result<Reply, Refusal> {
        let consumer = model.subscriptions.get(&name).map_or(Consumer::Pull, |subscription| subscription.consumer);
        let expected = if let Ok(Answer::Delivered(expected)) = expected { expected } else { 0 };
        let deliveries = match consumer {
            Consumer::Stream => self.receive_on_stream(name, expected).await?,
            _ => self.receive(name, consumer, count, expected).await?,
        };
        Ok(Reply::Deliveries(deliveries))
    }

    /// Pulls all due messages, and returns them at once without using an attempt.
    pub(crate) async fn pull_and_release(&mut self, name: Name, expected: usize) -> Result<Vec<Delivery>, Mismatch> {
        let deliveries = self.receive(name, Consumer::Pull, 1_000, expected).await?;
        if !deliveries.is_empty() {
            let ack_ids = self.ack_ids_of(name, deliveries.iter().map(|delivery| delivery.place));
            self.nack(name, pb::Nack { ack_ids, untouched: true, ..Default::default() }).await?;
        }
        Ok(deliveries)
    }

    /// Asks until `count` messages have come, or until the expected ones have come and a further request gets none.
    async fn receive(
        &mut self,
        name: Name,
        consumer: Consumer,
        count: u32,
        expected: usize,
    ) -> Result<Vec<Delivery>, Refusal> {
        // The timeout counts from the last delivery, because a share group sends each last attempt alone, after a wait.
        let mut began = Instant::now();
        let mut deliveries = Vec::new();
        // A pull of Pub/Sub returns at once, so it may be answered before a new dispatcher has read anything.
        let mut may_be_early = consumer == Consumer::PubSub && expected == 0;
        loop {
            let wanted = count.saturating_sub(u32::try_from(deliveries.len()).unwrap_or(u32::MAX));
            if wanted == 0 {
                return Ok(deliveries);
            }
            let received = match consumer {
                Consumer::Pull | Consumer::Stream | Consumer::Push => self.pull_natively(name, wanted).await?,
                Consumer::PubSub => self.pull_by_pubsub(name, wanted).await?,
                Consumer::ShareGroup => self.share_fetch(name, wanted).await?,
            };
            if received.is_empty() && std::mem::take(&mut may_be_early) {
                sleep(Duration::from_millis(PULL_WAIT_MS)).await;
            } else if received.is_empty() {
                if deliveries.len() >= expected || began.elapsed() > AGREEMENT_TIME {
                    return Ok(deliveries);
                }
                sleep(began.elapsed() / 4).await;
            } else {
                began = Instant::now();
            }
            deliveries.extend(received);
        }
    }

    async fn pull_natively(&mut self, name: Name, max_messages: u32) -> Result<Vec<Delivery>, Refusal> {
        let wait = Some(duration(PULL_WAIT_MS));
        let request = pb::PullRequest { subscription: name.to_string(), max_messages, wait, ..Default::default() };
        let response: pb::PullResponse = self.connection.pull("SubscriberService/Pull", request).await?;
        Ok(self.keep_ack_ids(name, response.deliveries))
    }

    /// Keeps the ack ids of native deliveries, and returns what the model compares.
    pub(super) fn keep_ack_ids(&mut self, name: Name, received: Vec<pb::Delivery>) -> Vec<Delivery> {
        let mut deliveries = Vec::new();
        for delivery in received {
            let received = delivery.message.unwrap_or_default();
            let place = Place { partition: received.partition, offset: received.offset };
            self.ack_ids.insert((name, place), delivery.ack_id);
            deliveries.push(Delivery {
                place,
                data: marker_of(&received.message.unwrap_or_default().data),
                attempt: Some(delivery.delivery_attempt),
                last_error: Some(Marker::parse(&delivery.last_error)),
            });
        }
        deliveries
    }

    async fn pull_by_pubsub(&mut self, name: Name, count: u32) -> Result<Vec<Delivery>, Refusal> {
        let request = google::PullRequest {
            subscription: pubsub_name(name),
            return_immediately: true,
            max_messages: count.cast_signed(),
        };
        let response: google::PullResponse = self.connection.pull("google.pubsub.v1.Subscriber/Pull", request).await?;

        let mut deliveries = Vec::new();
        for received in response.received_messages {
            let message = received.message.unwrap_or_default();
            let place = self.look_up_place(&message.message_id).await?;
            self.ack_ids.insert((name, place), received.ack_id);
            // Pub/Sub shows the attempt only with a dead-letter policy.
            let attempt = u32::try_from(received.delivery_attempt).ok().filter(|attempt| *attempt > 0);
            deliveries.push(Delivery { place, data: marker_of(&message.data), attempt, last_error: None });
        }
        Ok(deliveries)
    }

    /// Pub/Sub names a message only by its id. The driver learns ids from the logs, so it reads those again for a
    /// message that has arrived during the pull.
    async fn look_up_place(&mut self, message_id: &str) -> Result<Place, Refusal> {
        if self.place_of(message_id).is_none() {
            self.read_logs(TopicName::ALL).await.map_err(|mismatch| Refusal::new("a failed read", mismatch))?;
        }
        let found = self.place_of(message_id).map(|(_, place)| place);
        found.ok_or_else(|| Refusal::new("a message that no read has shown", message_id))
    }

    fn ack_ids_of(&self, name: Name, places: impl Iterator<Item = Place>) -> Vec<String> {
        places.filter_map(|place| self.ack_ids.get(&(name, place)).cloned()).collect()
    }

    pub(super) async fn settle(
        &mut self,
        name: Name,
        action: Action,
        only: Option<usize>,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let subscription =
            model.subscriptions.get(&name).ok_or_else(|| Refusal::new("an unknown subscription", name))?;
        let places = subscription.held(only);
        let ack_ids = self.ack_ids_of(name, places.iter().copied());
        match subscription.consumer {
            Consumer::Pull => self.settle_natively(name, action, ack_ids, model).await?,
            Consumer::Stream => {
                let requests = match action {
                    Action::Ack => vec![Request::Ack(pb::Ack { ack_ids })],
                    _ => nacks(action, ack_ids, model).map(Request::Nack).collect(),
                };
                self.settle_on_stream(name, requests, places.len()).await?;
            }
            Consumer::PubSub => self.settle_by_pubsub(name, action, ack_ids).await?,
            Consumer::ShareGroup => self.share_acknowledge(name, action, &places).await?,
            Consumer::Push => self.answer_posts(name, action, &places)?,
        }
        Ok(DONE)
    }

    async fn settle_natively(
        &mut self,
        name: Name,
        action: Action,
        ack_ids: Vec<String>,
        model: &Model,
    ) -> Result<(), Refusal> {
        let subscription = name.to_string();

        match action {
            Action::Ack => {
                let count = ack_ids.len();
                let request = pb::AcknowledgeRequest { subscription, ack_ids };
                let response: pb::AcknowledgeResponse =
                    self.connection.call("SubscriberService/Acknowledge", request).await?;
                check_outcomes(&response.settlements, count)
            }
            Action::Commit => {
                let request = pb::CommitTransactionRequest { subscription, ack_ids, ..Default::default() };
                self.connection.send("TransactionService/CommitTransaction", request).await
            }
            Action::Nack | Action::DeadLetter | Action::Release => {
                // The nacks go out together, as those of a worker do.
                try_join_all(nacks(action, ack_ids, model).map(|nack| self.nack(name, nack))).await.map(drop)
            }
            Action::Extend => self.extend(name, ack_ids, ACK_DEADLINE_MS).await,
            Action::Abandon => {
                self.extend(name, ack_ids, SHORTEST_LEASE_MS).await?;
                sleep(Duration::from_millis(2 * SHORTEST_LEASE_MS)).await;
                Ok(())
            }
            Action::AbandonInTransfer => {
                self.extend(name, ack_ids, TRANSFERRED_LEASE_MS).await?;
                let transfer = self.transfer_leaders(model.subscriptions[&name].topic).await;
                transfer.map_err(|mismatch| Refusal::new("a failed transfer", mismatch))?;
                sleep(Duration::from_millis(TRANSFERRED_LEASE_MS + 2 * SHORTEST_LEASE_MS)).await;
                Ok(())
            }
        }
    }

    async fn nack(&self, name: Name, nack: pb::Nack) -> Result<(), Refusal> {
        let count = nack.ack_ids.len();
        let request = pb::NackRequest { subscription: name.to_string(), nack: Some(nack) };
        let response: pb::NackResponse = self.connection.call("SubscriberService/Nack", request).await?;
        check_outcomes(&response.settlements, count)
    }

    async fn extend(&self, name: Name, ack_ids: Vec<String>, lease_ms: u64) -> Result<(), Refusal> {
        let count = ack_ids.len();
        let extend = Some(pb::Extend { ack_ids, ack_deadline: Some(duration(lease_ms)) });
        let request = pb::ModifyAckDeadlineRequest { subscription: name.to_string(), extend };
        let response: pb::ModifyAckDeadlineResponse =
            self.connection.call("SubscriberService/ModifyAckDeadline", request).await?;
        check_outcomes(&response.settlements, count)
    }

    async fn settle_by_pubsub(&self, name: Name, action: Action, ack_ids: Vec<String>) -> Result<(), Refusal> {
        let subscription = pubsub_name(name);
        if action == Action::Ack {
            let request = google::AcknowledgeRequest { subscription, ack_ids };
            return self.connection.send("google.pubsub.v1.Subscriber/Acknowledge", request).await;
        }
        // A deadline of 0 is Pub/Sub's nack.
        let request = google::ModifyAckDeadlineRequest { subscription, ack_deadline_seconds: 0, ack_ids };
        self.connection.send("google.pubsub.v1.Subscriber/ModifyAckDeadline", request).await
    }
}
