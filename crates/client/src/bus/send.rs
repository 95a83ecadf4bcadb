//! Sends the requests, events and tasks of a bus.

use std::time::Duration;

use quorate_types::{Executed, MessageId, Reason};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::time::{Instant, timeout_at};

use super::handler::Kind;
use super::{Bus, CachedPublisher, EventOptions, SubmitOptions, check_name, lock};
use crate::error::{Cause, ClientError};
use crate::message::Message;
use crate::outage::wait_out;
use crate::publisher::Publisher;

/// How long after the delivery timeout the bus still waits for the publisher to report the timeout itself. The
/// publisher's error is better, because it says whether the message was sent.
const PUBLISHER_GRACE: Duration = Duration::from_millis(250);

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

    async fn request<O: DeserializeOwned>(&self, name: &str, input: Message, retries: bool) -> Result<O, ClientError> {
        let request = self.0.client.request(format!("{}.{name}", self.0.name), input.data);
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
        check_name(name)?;
        let message = options.apply(Message::json(event)?.attribute("event", name));
        self.publish(&self.0.events, "events", None, message).await.map(drop)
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
        check_name(name)?;
        let message = options.apply(Message::json(task)?.attribute("task", name));
        self.publish(&self.0.tasks, "tasks", Some(name), message).await
    }

    /// Publishes a message to a topic of the bus. With `task`, first ensures that the task's subscription exists.
    async fn publish(
        &self,
        cached: &CachedPublisher,
        topic: &str,
        task: Option<&str>,
        message: Message,
    ) -> Result<MessageId, ClientError> {
        let deadline = Instant::now() + self.0.options.delivery_timeout;
        let publisher = async {
            match self.publisher(cached, topic).await {
                // Recreate the topic: the task must wait in a subscription until its first handler starts.
                Err(error) if error.is(Reason::TopicNotFound) && task.is_some() => {
                    Box::pin(self.restore()).await?;
                    self.publisher(cached, topic).await
                }
                publisher => publisher,
            }
        };
        let publisher = self.until(deadline, Executed::No, publisher).await?;

        let publishing = async {
            if let Some(task) = task {
                // The subscription is checked for every task, because a task that is published while its subscription
                // is missing is never delivered.
                let check = wait_out(true, task, || self.create_subscription(Kind::Task, task));
                self.until(deadline, Executed::No, self.0.task_checks.run(task, check)).await?;
            }
            let published = async { publisher.publish(message).await.map_err(|error| error.error().clone()) };
            Ok::<_, ClientError>(self.until(deadline + PUBLISHER_GRACE, Executed::Maybe, published).await?.message_id)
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

    async fn publisher(&self, cached: &CachedPublisher, topic: &str) -> Result<Publisher, ClientError> {
        let mut cached = cached.lock().await;
        if let Some(publisher) = &*cached {
            return Ok(publisher.clone());
        }
        let builder = self.0.client.publisher(format!("{}.{topic}", self.0.name));
        let publisher = Box::pin(builder.delivery_timeout(self.0.options.delivery_timeout).build()).await?;
        *cached = Some(publisher.clone());
        Ok(publisher)
    }

    async fn until<T>(
        &self,
        deadline: Instant,
        executed: Executed,
        call: impl Future<Output = Result<T, ClientError>>,
    ) -> Result<T, ClientError> {
        timeout_at(deadline, call).await.unwrap_or_else(|_| {
            let late =
                ClientError::new(Cause::Deadline, format!("not stored within {:?}", self.0.options.delivery_timeout));
            Err(self.0.client.router().mismatch().unwrap_or(late).with_executed(executed))
        })
    }
}
