//! Sends the requests, events and tasks of a bus.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Bytes;
use quorate_proto::v1::BusUse;
use quorate_types::{Executed, MessageId, Reason};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use super::settings::check_timeout;
use super::{Bus, CachedPublisher, EventOptions, SubmitOptions, check_name};
use crate::error::{Cause, ClientError};
use crate::message::Message;
use crate::outage::{FOREVER, wait_out};
use crate::publisher::{Published, Publisher};
use crate::requests::RequestBuilder;
use crate::retry::Backoff;

/// The time to store an event or a task.
#[derive(Clone, Copy)]
struct TimeLimit {
    began: Instant,
    timeout: Duration,
}

/// An event or a task, by its name.
#[derive(Clone, Copy)]
enum Addressee<'a> {
    Event(&'a str),
    Task(&'a str),
}

impl<'a> Addressee<'a> {
    fn name(self) -> &'a str {
        match self {
            Self::Event(name) | Self::Task(name) => name,
        }
    }

    /// The attribute that carries the name.
    fn attribute(self) -> &'static str {
        match self {
            Self::Event(_) => "event",
            Self::Task(_) => "task",
        }
    }

    /// Adds the name to a message, and to its deduplication id: all names share one topic, where equal ids collide.
    fn address(self, mut message: Message) -> Result<Message, ClientError> {
        check_name(self.name())?;
        if let Some((key, _)) = message.attributes.iter().find(|(key, _)| is_reserved(key)) {
            let text = format!("the attribute {key:?} is reserved; a key can't be `task`, `event` or `quorate.*`");
            return Err(ClientError::known(Reason::InvalidAttribute, text));
        }
        if let Some(id) = &message.deduplication_id {
            // The hash would hide an id that is empty or too long.
            message.validate()?;
            let hash = digest(&SHA256, format!("{}/{id}", self.name()).as_bytes());
            message.deduplication_id = Some(hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect());
        }
        Ok(message.attribute(self.attribute(), self.name()))
    }
}

/// Whether an attribute belongs to the bus or to the broker.
pub(super) fn is_reserved(key: &str) -> bool {
    key == "task" || key == "event" || key.starts_with("quorate.")
}

impl Bus {
    /// Sends a request to a program that has a handler for it, and waits for the answer. It is executed at most once.
    ///
    /// # Errors
    /// As awaiting a [`RequestBuilder`](crate::RequestBuilder); `INVALID_JSON`.
    pub async fn send_request<O: DeserializeOwned>(
        &self,
        name: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<O, ClientError> {
        self.request(name, Message::json(input)?, false).await
    }

    /// Like [`send_request`](Self::send_request), and [retries](crate::RequestBuilder::retry_elsewhere) a failed
    /// request at another program.
    ///
    /// # Errors
    /// As [`send_request`](Self::send_request).
    pub async fn send_request_with_retry<O: DeserializeOwned>(
        &self,
        name: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<O, ClientError> {
        self.request(name, Message::json(input)?, true).await
    }

    /// Prepares a request whose JSON is already encoded.
    ///
    /// # Errors
    /// `INVALID_NAME`.
    pub fn raw_request(&self, name: &str, json: impl Into<Bytes>) -> Result<RequestBuilder, ClientError> {
        check_name(name)?;
        Ok(self.0.client.request(format!("{}.{name}", self.0.name), json))
    }

    async fn request<O: DeserializeOwned>(&self, name: &str, input: Message, retries: bool) -> Result<O, ClientError> {
        let request = self.raw_request(name, input.data)?;
        let reply = if retries { request.retry_elsewhere() } else { request }.await?;
        let wrong = |error| ClientError::new(Cause::Json, format!("the reply to {name:?} can't be read: {error}"));
        serde_json::from_slice(&reply.data).map_err(wrong)
    }

    /// Publishes an event: every service that has a handler for it gets it.
    ///
    /// # Errors
    /// `INVALID_JSON`, or why it can't be published.
    pub async fn publish_event(&self, name: &str, event: &(impl Serialize + ?Sized)) -> Result<(), ClientError> {
        self.publish_event_with(name, event, EventOptions::default()).await.map(drop)
    }

    /// Like [`publish_event`](Self::publish_event), with options. The outcome says whether the event is a duplicate.
    ///
    /// # Errors
    /// As [`publish_event`](Self::publish_event); an option beyond its limit.
    pub async fn publish_event_with(
        &self,
        name: &str,
        event: &(impl Serialize + ?Sized),
        options: EventOptions,
    ) -> Result<Published, ClientError> {
        self.publish_raw_event(name, options.apply(Message::json(event)?), None).await
    }

    /// Publishes a message whose data is JSON as an event. A `timeout` replaces the bus's delivery timeout.
    ///
    /// # Errors
    /// As [`publish_event`](Self::publish_event).
    pub async fn publish_raw_event(
        &self,
        name: &str,
        event: Message,
        timeout: Option<Duration>,
    ) -> Result<Published, ClientError> {
        self.publish(Addressee::Event(name), event, timeout).await
    }

    /// Submits a task to one of the programs that have a handler for it. If there is none, the task waits for the
    /// first.
    ///
    /// # Errors
    /// `INVALID_JSON`, or why it can't be published.
    pub async fn submit_task(&self, name: &str, task: &(impl Serialize + ?Sized)) -> Result<(), ClientError> {
        self.submit(name, task, SubmitOptions::default()).await.map(drop)
    }

    /// Like [`submit_task`](Self::submit_task), with options. Returns the message id that the handler gets.
    ///
    /// # Errors
    /// As [`submit_task`](Self::submit_task); an option beyond its limit.
    pub async fn submit(
        &self,
        name: &str,
        task: &(impl Serialize + ?Sized),
        options: SubmitOptions,
    ) -> Result<MessageId, ClientError> {
        Ok(self.submit_raw(name, options.apply(Message::json(task)?), None).await?.message_id)
    }

    /// Submits a message whose data is JSON as a task. A `timeout` replaces the bus's delivery timeout.
    ///
    /// # Errors
    /// As [`submit`](Self::submit).
    pub async fn submit_raw(
        &self,
        name: &str,
        task: Message,
        timeout: Option<Duration>,
    ) -> Result<Published, ClientError> {
        self.publish(Addressee::Task(name), task, timeout).await
    }

    async fn publish(
        &self,
        to: Addressee<'_>,
        message: Message,
        timeout: Option<Duration>,
    ) -> Result<Published, ClientError> {
        let message = to.address(message)?;
        let timeout = timeout.unwrap_or(self.0.options.delivery_timeout).min(FOREVER);
        check_timeout("timeout", timeout)?;
        let limit = TimeLimit { began: Instant::now(), timeout };

        let mut backoff = Backoff::new(self.0.client.router().retry());
        loop {
            let error = match self.publish_once(to, message.clone(), limit).await {
                Err(error) if error.is(Reason::TopicNotFound) && error.executed() == Executed::No => error,
                outcome => return outcome,
            };
            self.0.sender_joins.forget();
            // The cluster map may still have the deleted topic.
            let pause = backoff.after(&error);
            if limit.began.elapsed() + pause >= timeout {
                return Err(error);
            }
            sleep(pause).await;
        }
    }

    async fn publish_once(
        &self,
        to: Addressee<'_>,
        message: Message,
        limit: TimeLimit,
    ) -> Result<Published, ClientError> {
        let cached = match to {
            Addressee::Event(_) => &self.0.events,
            Addressee::Task(_) => &self.0.tasks,
        };
        let publisher = self.until(limit, self.publisher(cached, to)).await?;

        let has_id = message.deduplication_id.is_some();
        let error = match publisher.publish_within(message, limit.timeout.saturating_sub(limit.began.elapsed())).await {
            // The publisher also calls its own resent batch a duplicate.
            Ok(published) => return Ok(Published { duplicate: has_id && published.duplicate, ..published }),
            Err(error) if error.is_unknown() => error.error().clone().with_executed(Executed::Maybe),
            Err(error) => error.error().clone().with_executed(Executed::No),
        };
        if error.is(Reason::TopicNotFound) {
            // A publisher stays with its topic, even if another one with the same name is created.
            cached.lock().await.take_if(|known| known.topic_id() == publisher.topic_id());
        }
        Err(error)
    }

    /// Joins the bus if that is needed, and returns the publisher of the addressee's topic.
    async fn publisher(&self, cached: &CachedPublisher, to: Addressee<'_>) -> Result<Publisher, ClientError> {
        let join = || match to {
            Addressee::Event(_) => self.join_as_sender(BusUse::PublishEvents, ""),
            Addressee::Task(name) => self.join_as_sender(BusUse::SubmitTask, name),
        };
        // Once the cluster has been reached, a join waits for it as long as a publish does.
        let has_published = cached.lock().await.is_some();
        let topic = wait_out(has_published, to.name(), join).await?;

        let mut cached = cached.lock().await;
        if let Some(publisher) = &*cached {
            return Ok(publisher.clone());
        }
        let builder = self.0.client.publisher(topic).name_spans_after(to.attribute());
        Ok(cached.insert(Box::pin(builder.build()).await?).clone())
    }

    /// Limits the time of a call that precedes the publish.
    async fn until<T>(
        &self,
        limit: TimeLimit,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        timeout_at(limit.began + limit.timeout, call).await.unwrap_or_else(|_| {
            let late = ClientError::new(Cause::Deadline, format!("not stored within {:?}", limit.timeout));
            Err(self.0.client.router().mismatch().unwrap_or(late).with_executed(Executed::No))
        })
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn the_deduplication_id_on_the_wire_is_the_hash_of_the_name_and_the_id() {
        let addressed = Addressee::Task("charge").address(Message::new("1").deduplication_id("order-17")).unwrap();
        assert_eq!(
            addressed.deduplication_id.unwrap(),
            "29aed1119293c7f3e673ebe9d390e31618ae8ccc5201040b1f89ac521d52709d"
        );
        assert!(Addressee::Task("charge").address(Message::new("1").deduplication_id("")).is_err());
    }

    #[test]
    fn reserved_attributes_are_refused() {
        for key in ["task", "event", "quorate.planned_time"] {
            let refused = Addressee::Event("paid").address(Message::new("1").attribute(key, "x")).unwrap_err();
            assert!(refused.is(Reason::InvalidAttribute), "{refused}");
        }
    }
}
