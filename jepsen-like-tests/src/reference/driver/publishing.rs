//! The calls that publish, cancel and delete messages.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::Timestamp;
use quorate_proto::v1 as pb;
use quorate_pubsub::google;
use tokio::time::{Instant, sleep};

use super::connection::Refusal;
use super::consuming::marker_of;
use super::{DONE, Driver, Reply};
use crate::reference::model::{Answer, Content, Model, Outcome};
use crate::reference::operations::{MessageOptions, Name, Protocol, Step, TopicName};
use crate::reference::run::AGREEMENT_TIME;

pub(super) fn timestamp(ms: u64) -> Timestamp {
    Timestamp::from(std::time::UNIX_EPOCH + Duration::from_millis(ms))
}

pub(super) fn message_of(content: &Content) -> pb::Message {
    // An erasure must remove a message's attributes too, so one of them repeats the marker.
    let mut attributes = BTreeMap::from([("marker".to_owned(), content.data.0.clone())]);
    attributes.extend(content.kind.map(|kind| ("kind".to_owned(), kind.to_string())));
    pb::Message {
        data: content.data.0.clone().into(),
        attributes,
        ordering_key: content.key.map(|key| key.to_string()).unwrap_or_default(),
        priority: content.priority,
        deliver_at: content.deliver_at_ms.map(timestamp),
        expire_at: content.expire_at_ms.map(timestamp),
        deduplication_id: None,
    }
}

impl Driver {
    /// Sends a step that publishes. If the model has room, it retries at a full queue, as the SDKs do: the cleanup
    /// may not have noticed the room yet.
    pub(super) async fn publish_when_there_is_room(
        &mut self,
        step: Step,
        model: &Model,
        expected: Outcome,
    ) -> Result<Reply, Refusal> {
        let began = Instant::now();
        loop {
            match self.publish(step, model).await {
                Err(refusal)
                    if (refusal.is_transient() || (refusal.reason == "QUEUE_FULL" && expected.is_ok()))
                        && began.elapsed() < AGREEMENT_TIME =>
                {
                    sleep(Duration::from_millis(500)).await;
                }
                result => return result,
            }
        }
    }

    async fn publish(&mut self, step: Step, model: &Model) -> Result<Reply, Refusal> {
        let plain = model.next_content(MessageOptions::PLAIN, 0);
        match step {
            Step::Publish { topic, count, partition, via, options } => {
                let messages = Vec::from_iter((0..count).map(|ahead| message_of(&model.next_content(options, ahead))));
                let partition = model.topics.get(&topic).and_then(|it| it.named_partition(partition, via, options.key));
                match via.unwrap_or(Protocol::Native) {
                    Protocol::Native => self.publish_natively(topic, partition, messages).await.map(drop)?,
                    Protocol::PubSub => self.publish_by_pubsub(topic, messages).await?,
                    Protocol::Kafka => self.produce(topic, partition.unwrap_or(0), messages).await?,
                    Protocol::Transaction => self.commit(topic, partition, messages, None).await.map(drop)?,
                }
                Ok(DONE)
            }
            Step::PublishOnce { topic } => {
                let message = pb::Message { deduplication_id: Some("once".to_owned()), ..message_of(&plain) };
                let published = self.publish_natively(topic, None, vec![message]).await?;
                Ok(Reply::Answer(Answer::Duplicate(published.iter().any(|it| it.duplicate == Some(true)))))
            }
            Step::Hold { topic } => {
                let handle = self.commit(topic, None, vec![message_of(&plain)], Some(pb::Hold::default())).await?;
                self.handles.insert(plain.data.number(), handle);
                Ok(DONE)
            }
            Step::RunSchedule { name } => {
                let request = pb::RunScheduleRequest { name: name.to_string(), ..Default::default() };
                self.connection.send("ScheduleService/RunSchedule", request).await.map(|()| DONE)
            }
            _ => Err(Refusal::new("a step that publishes nothing", step)),
        }
    }

    async fn publish_natively(
        &self,
        topic: TopicName,
        partition: Option<u32>,
        messages: Vec<pb::Message>,
    ) -> Result<Vec<pb::Published>, Refusal> {
        let count = messages.len();
        let request = pb::PublishRequest { topic: topic.to_string(), partition, messages };
        let response: pb::PublishResponse = self.connection.call("PublisherService/Publish", request).await?;
        if response.results.len() != count {
            return Err(Refusal::new("a wrong number of results", format!("{response:?}")));
        }
        let published = response.results.into_iter().map(|result| match result.outcome {
            Some(pb::publish_result::Outcome::Published(published)) => Ok(published),
            Some(pb::publish_result::Outcome::Error(error)) => Err(Refusal::new(&error.reason, error.message)),
            None => Err(Refusal::new("a result without an outcome", "")),
        });
        published.collect()
    }

    async fn publish_by_pubsub(&self, topic: TopicName, messages: Vec<pb::Message>) -> Result<(), Refusal> {
        let messages = messages.into_iter().map(|pb::Message { data, attributes, ordering_key, .. }| {
            google::PubsubMessage { data, attributes, ordering_key, ..Default::default() }
        });
        let request =
            google::PublishRequest { topic: format!("projects/default/topics/{topic}"), messages: messages.collect() };
        self.connection.send("google.pubsub.v1.Publisher/Publish", request).await
    }

    /// Commits a transaction, and returns its handle if it is a half message.
    async fn commit(
        &self,
        topic: TopicName,
        partition: Option<u32>,
        messages: Vec<pb::Message>,
        hold: Option<pb::Hold>,
    ) -> Result<String, Refusal> {
        let in_topic = |message| pb::TransactionMessage { topic: topic.to_string(), partition, message: Some(message) };
        let transaction_id = messages.first().map(|first| marker_of(&first.data).number()).unwrap_or_default();
        let messages = messages.into_iter().map(in_topic).collect();
        let request = pb::CommitTransactionRequest { transaction_id, messages, hold, ..Default::default() };
        let response: pb::CommitTransactionResponse =
            self.connection.call("TransactionService/CommitTransaction", request).await?;
        Ok(response.handle)
    }

    pub(super) async fn decide(&self, publishes: bool, model: &Model) -> Result<Reply, Refusal> {
        let handle = model.half_messages.first().and_then(|half| self.handles.get(&half.content.data.number()));
        let decision = if publishes { pb::TransactionDecision::Publish } else { pb::TransactionDecision::Discard };
        let request =
            pb::DecideTransactionRequest { handle: handle.cloned().unwrap_or_default(), decision: decision.into() };
        self.connection.send("TransactionService/DecideTransaction", request).await.map(|()| DONE)
    }

    pub(super) async fn cancel(
        &mut self,
        name: Name,
        message: usize,
        even_if_running: bool,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let found = model.subscriptions.get(&name).zip(model.place_for(name, message).ok());
        let message_id = found.map(|(subscription, place)| self.message_id(subscription.topic, place));
        let request = pb::CancelMessageRequest {
            message_id: message_id.unwrap_or_default(),
            subscription: name.to_string(),
            even_if_running,
        };
        let response: pb::CancelMessageResponse = self.connection.call("MessageService/CancelMessage", request).await?;

        let was_held = found.is_some_and(|(subscription, place)| subscription.held(None).contains(&place));
        if response.cancelled && was_held {
            self.await_lost_lease(name).await?;
        }
        Ok(Reply::Answer(Answer::Cancelled(response.cancelled)))
    }

    pub(super) async fn delete_message(
        &self,
        topic: TopicName,
        message: usize,
        model: &Model,
    ) -> Result<Reply, Refusal> {
        let place = model.topics.get(&topic).and_then(|topic| topic.place_at(message));
        let request =
            pb::DeleteMessagesRequest { message_ids: Vec::from_iter(place.map(|it| self.message_id(topic, it))) };
        let response: pb::DeleteMessagesResponse =
            self.connection.call("MessageService/DeleteMessages", request).await?;
        Ok(Reply::Answer(Answer::Deleted(response.deleted)))
    }

    pub(super) async fn purge(&self, topic: TopicName) -> Result<Reply, Refusal> {
        let request = pb::PurgeMessagesRequest { topic: topic.to_string(), ..Default::default() };
        let response: pb::PurgeMessagesResponse = self.connection.call("MessageService/PurgeMessages", request).await?;
        Ok(Reply::Answer(Answer::Deleted(response.deleted)))
    }
}
