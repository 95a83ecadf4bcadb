//! Sends the requests, events and tasks of a bus.

use std::time::Duration;

use bytes::Bytes;
use quorate_types::{Executed, MessageId, Reason};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep, timeout_at};

use super::handler::Kind;
use super::resources::BusTopic;
use super::settings::check_timeout;
use super::{Bus, CachedPublisher, EventOptions, SubmitOptions, check_name, lock};
use crate::error::{Cause, ClientError};
use crate::message::Message;
use crate::outage::{FOREVER, wait_out};
use crate::publisher::Publisher;
use crate::requests::RequestBuilder;
use crate::retry::Backoff;

/// The time to store an event or a task.
#[derive(Clone, Copy)]
struct TimeLimit {
    began: Instant,
    timeout: Duration,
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
        self.publish_event_with(name, event, EventOptions::default()).await
    }

    /// Like [`publish_event`](Self::publish_event), with a key or a deduplication id.
    ///
    /// # Errors
    /// As [`publish_event`](Self::publish_event); an option beyond its limit.
    pub async fn publish_event_with(
        &self,
        name: &str,
        event: &(impl Serialize + ?Sized),
        options: EventOptions,
    ) -> Result<(), ClientError> {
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
    ) -> Result<(), ClientError> {
        check_name(name)?;
        self.publish(None, event.attribute("event", name), timeout).await.map(drop)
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
        self.submit_raw(name, options.apply(Message::json(task)?), None).await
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
    ) -> Result<MessageId, ClientError> {
        check_name(name)?;
        self.publish(Some(name), task.attribute("task", name), timeout).await
    }

    /// Publishes the task of this name, or else an event.
    async fn publish(
        &self,
        task: Option<&str>,
        message: Message,
        timeout: Option<Duration>,
    ) -> Result<MessageId, ClientError> {
        let timeout = timeout.unwrap_or(self.0.options.delivery_timeout).min(FOREVER);
        check_timeout("timeout", timeout)?;
        let limit = TimeLimit { began: Instant::now(), timeout };

        // A task waits in a new topic for its first handler. An event doesn't, because no service has a subscription
        // there yet.
        let may_restore = task.is_some() || self.0.is_on_demand;
        let mut backoff = Backoff::new(self.0.client.router().retry());
        loop {
            let error = match self.publish_once(task, message.clone(), limit).await {
                Err(error) if may_restore && error.is(Reason::TopicNotFound) && error.executed() == Executed::No => {
                    error
                }
                outcome => return outcome,
            };
            let restored = async {
                Box::pin(self.restore()).await?;
                // The cluster map may still have the deleted topic.
                sleep(backoff.after(&error)).await;
                Ok(())
            };
            self.until(limit, restored).await?;
        }
    }

    async fn publish_once(
        &self,
        task: Option<&str>,
        message: Message,
        limit: TimeLimit,
    ) -> Result<MessageId, ClientError> {
        let (cached, topic) = match task {
            Some(_) => (&self.0.tasks, BusTopic::Tasks),
            None => (&self.0.events, BusTopic::Events),
        };
        let publisher = self.until(limit, self.publisher(cached, topic)).await?;

        let publishing = async {
            if let Some(task) = task {
                // The subscription is checked for every task, because a task that is published while its subscription
                // is missing is never delivered.
                let check = wait_out(true, task, || self.create_subscription(Kind::Task, task));
                self.until(limit, self.0.task_checks.run(task, check)).await?;
            }
            let published =
                publisher.publish_within(message, limit.timeout.saturating_sub(limit.began.elapsed())).await;
            published.map(|published| published.message_id).map_err(|error| {
                let executed = if error.is_unknown() { Executed::Maybe } else { Executed::No };
                error.error().clone().with_executed(executed)
            })
        };
        let published = publishing.await;

        if published.as_ref().is_err_and(|error| error.is(Reason::TopicNotFound)) {
            // The topic and its subscriptions were deleted. Clear the caches, so that the next message looks the topic
            // up by name.
            let mut cached = cached.lock().await;
            if cached.as_ref().is_some_and(|known| known.topic_id() == publisher.topic_id()) {
                *cached = None;
                lock(&self.0.known).clear();
            }
        }
        published
    }

    async fn publisher(&self, cached: &CachedPublisher, topic: BusTopic) -> Result<Publisher, ClientError> {
        let mut cached = cached.lock().await;
        if let Some(publisher) = &*cached {
            return Ok(publisher.clone());
        }
        self.ensure_topic(topic).await?;
        let builder = self.0.client.publisher(topic.name_in(&self.0.name));
        let publisher = Box::pin(builder.build()).await?;
        *cached = Some(publisher.clone());
        Ok(publisher)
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
