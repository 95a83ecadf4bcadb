//! [`Bus`]: requests, events, tasks and sagas between services, with handlers by name and JSON. With the feature `bus`.
//!
//! | | goes to | by way of |
//! |---|---|---|
//! | request | one program that handles its name, at once | [`Client::request`] |
//! | event | every service that has a handler for it | topic `BUS.events`, a subscription for each service and event |
//! | task | one worker, until it is done | topic `BUS.tasks`, a subscription for each task |
//! | saga | one worker per step, in order | keyed topic `BUS.sagas`, a subscription per action and compensation |
//!
//! The broker's `SagaService` runs the sagas. In a cluster of an earlier release, the module `direct` appends their
//! states instead. docs/clients/bus-protocol.md specifies the bus for other languages.

mod attempts;
mod definition;
mod direct;
mod execute;
mod handler;
mod outcomes;
mod saga;
mod sagas;
mod service;
mod settings;
mod task_options;
mod work;

pub use definition::Saga;
pub use quorate_types::saga::{SagaFailure, SagaIntervention, SagaStatus, SagaStep, step};
pub use saga::{SagaCall, SagaState};
pub use sagas::{SagaQuery, Sagas};
pub use settings::BusSettings;
pub use task_options::TaskOptions;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::future::Future;
use std::sync::{Arc, Mutex, MutexGuard, Once, PoisonError};
use std::time::Duration;

use quorate_types::saga::{ACK_DEADLINE, DEADLINE, deadlines_subscription, filter};
use quorate_types::{Executed, NameError, Reason, TopicName};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex as AsyncMutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::handler::{AnyHandler, Kind, Registered, of_message, of_request, of_step};
use self::outcomes::Outcomes;
use crate::client::Client;
use crate::error::{Cause, ClientError};
use crate::message::Message;
use crate::publisher::{PublishError, Publisher};
use crate::reader::Start;
use crate::subscriptions::{DeadLetterPolicy, SubscriptionSpec};
use crate::topics::TopicSpec;

/// How long [`Bus::start`] waits for a node to accept a request handler.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Requests, events, tasks and sagas between the services of a system. Cheap to clone.
///
/// ```no_run
/// # use quorate_client::{Bus, Client, step};
/// # #[derive(serde::Serialize, serde::Deserialize)] struct Order { cents: u64 }
/// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
/// let bus = Bus::open(client, "shop", "orders").await?;
/// bus.register_action_handler("reserve", |order: Order, _| async move { Ok::<_, String>(order.cents) })?;
/// bus.register_compensate_handler("release", |_: Order, _| async { Ok::<_, String>(()) })?;
/// bus.register_action_handler("ship", |_: Order, _| async { Ok::<_, String>("tomorrow") })?;
/// bus.start().await?;
///
/// let saga = bus.create_saga("order", [step("reserve").undo("release"), step("ship")])?;
/// let ended = bus.execute_saga(&saga, "order-17", &Order { cents: 990 }).await?;
/// println!("{:?}", ended.status);
/// bus.stop().await;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Bus(Arc<Parts>);

struct Parts {
    client: Client,
    name: String,
    service: String,
    handlers: Mutex<Vec<Registered>>,
    /// Subscriptions that are known to exist.
    known: Mutex<BTreeSet<String>>,
    outcomes: Outcomes,
    events: CachedPublisher,
    tasks: CachedPublisher,
    sagas: Sagas,
    /// Ensures that the deadline handler is started only once.
    deadlines: Once,
    settings: BusSettings,
    stopping: CancellationToken,
    work: TaskTracker,
}

/// A topic's cached publisher, created for the first message.
type CachedPublisher = AsyncMutex<Option<Publisher>>;

impl Bus {
    /// Opens a bus for a service, and creates its topics if they aren't there. Services of one system use the same bus;
    /// instances of one service have the same name, and share its events.
    ///
    /// # Errors
    /// `INVALID_NAME`, or why the topics can't be created.
    pub async fn open(client: Client, bus: impl Into<String>, service: impl Into<String>) -> Result<Self, ClientError> {
        Self::open_with(client, bus, service, BusSettings::default()).await
    }

    /// Like [`open`](Self::open), with custom settings.
    ///
    /// # Errors
    /// As [`open`](Self::open); `INVALID_SETTING`.
    pub async fn open_with(
        client: Client,
        bus: impl Into<String>,
        service: impl Into<String>,
        settings: BusSettings,
    ) -> Result<Self, ClientError> {
        settings.check()?;
        let (name, service) = (bus.into(), service.into());
        for name in [&name, &service] {
            check_name(name)?;
        }
        create_topics(&client, &name, &settings).await?;
        Ok(Self(Arc::new(Parts {
            sagas: Sagas::of(&client, &name),
            client,
            name,
            service,
            handlers: Mutex::default(),
            known: Mutex::default(),
            outcomes: Outcomes::default(),
            events: CachedPublisher::default(),
            tasks: CachedPublisher::default(),
            deadlines: Once::new(),
            settings,
            stopping: CancellationToken::new(),
            work: TaskTracker::new(),
        })))
    }

    /// Answers requests of this name; see [`send_request`](Self::send_request).
    ///
    /// # Errors
    /// `INVALID_SETTING` if this program has a handler for it already, `INVALID_NAME`.
    pub fn register_request_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register(Kind::Request, name, AnyHandler::Request(of_request(handler)))
    }

    /// Registers a handler for events of this name. A service receives every event from the time that one of its
    /// instances first starts the handler; its instances share the events. Failures are retried according to
    /// [`BusSettings`].
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_event_handler<I, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.register(Kind::Event, name, AnyHandler::Message(of_message(handler)))
    }

    /// Registers a handler for tasks of this name. Each task goes to one of the programs that have a handler. Failures
    /// are retried according to [`BusSettings`].
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_task_handler<I, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
    {
        self.register(Kind::Task, name, AnyHandler::Message(of_message(handler)))
    }

    /// Registers a handler for an action of sagas. It gets the input of the saga, and may be called more than once for
    /// the same step, with the same [`SagaCall::key`].
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_action_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register(Kind::Action, name, AnyHandler::Step(of_step(handler)))
    }

    /// Registers a handler that undoes an action of sagas. It is called until it succeeds, also if there is nothing to
    /// undo: an action that timed out may have done nothing.
    ///
    /// # Errors
    /// As [`register_request_handler`](Self::register_request_handler).
    pub fn register_compensate_handler<I, O, E, F>(
        &self,
        name: &str,
        handler: impl Fn(I, SagaCall) -> F + Send + Sync + 'static,
    ) -> Result<(), ClientError>
    where
        I: DeserializeOwned + Send + 'static,
        O: Serialize + Send + 'static,
        E: Display + Send + 'static,
        F: Future<Output = Result<O, E>> + Send + 'static,
    {
        self.register(Kind::Compensation, name, AnyHandler::Step(of_step(handler)))
    }

    fn register(&self, kind: Kind, name: &str, handler: AnyHandler) -> Result<(), ClientError> {
        check_name(name)?;
        let mut handlers = lock(&self.0.handlers);
        if handlers.iter().any(|known| known.kind == kind && known.name == name) {
            let text = format!("there is a handler for the {} {name:?} already", kind.word());
            return Err(ClientError::invalid_setting(text));
        }
        handlers.push(Registered { kind, name: name.to_owned(), handler, is_started: false });
        Ok(())
    }

    /// Starts the handlers that were registered since the last call. When it returns, requests and messages reach them.
    ///
    /// # Errors
    /// Why a subscription can't be created.
    pub async fn start(&self) -> Result<(), ClientError> {
        let new: Vec<Registered> = lock(&self.0.handlers).iter().filter(|known| !known.is_started).cloned().collect();
        for registered in new {
            let Registered { kind, name, handler, .. } = &registered;
            match handler {
                AnyHandler::Request(handler) => {
                    let replier = work::answer(&self.0, name, handler);
                    let ready = tokio::time::timeout(START_TIMEOUT, replier.ready());
                    ready
                        .await
                        .map_err(|_| ClientError::deadline("no node takes the handler's offer", Executed::Maybe))?;
                }
                AnyHandler::Message(handler) => {
                    self.ensure(*kind, name).await?;
                    work::handle(self, *kind, name.clone(), Arc::clone(handler));
                }
                AnyHandler::Step(handler) => {
                    self.ensure(*kind, name).await?;
                    work::take_steps(self, *kind, name.clone(), Arc::clone(handler));
                }
            }
            let mut handlers = lock(&self.0.handlers);
            let started = handlers.iter_mut().filter(|known| known.kind == *kind && known.name == *name);
            started.for_each(|known| known.is_started = true);
        }
        Ok(())
    }

    /// Stops accepting work, and waits for running handlers, at most for [`BusSettings::stop_patience`].
    pub async fn stop(&self) {
        self.0.stopping.cancel();
        self.0.work.close();
        // Messages of handlers that take longer are redelivered.
        let _ = tokio::time::timeout(self.0.settings.stop_patience, self.0.work.wait()).await;
    }

    fn watch_deadlines(&self) {
        self.0.deadlines.call_once(|| work::take_deadlines(self));
    }

    /// Sends a request to a program that has a handler for it, and waits for the answer. It is executed at most once.
    ///
    /// # Errors
    /// As awaiting a [`RequestBuilder`](crate::RequestBuilder); `INVALID_JSON`.
    pub async fn send_request<O: DeserializeOwned>(
        &self,
        name: &str,
        input: &(impl Serialize + ?Sized),
    ) -> Result<O, ClientError> {
        let data = Message::json(input)?.data;
        let reply = self.0.client.request(format!("{}.{name}", self.0.name), data).await?;
        let wrong = |error| ClientError::new(Cause::Json, format!("the reply to {name:?} can't be read: {error}"));
        serde_json::from_slice(&reply.data).map_err(wrong)
    }

    /// Publishes an event: every service that has a handler for it gets it.
    ///
    /// # Errors
    /// `INVALID_JSON`, or why it can't be published.
    pub async fn publish_event(&self, name: &str, event: &(impl Serialize + ?Sized)) -> Result<(), ClientError> {
        check_name(name)?;
        self.publish(&self.0.events, "events", None, Message::json(event)?.attribute("event", name)).await
    }

    /// Submits a task to one of the programs that have a handler for it. If there is none, the task waits for the
    /// first.
    ///
    /// # Errors
    /// `INVALID_JSON`, or why it can't be published.
    pub async fn submit_task(&self, name: &str, task: &(impl Serialize + ?Sized)) -> Result<(), ClientError> {
        self.submit_task_with(name, task, TaskOptions::default()).await
    }

    /// Like [`submit_task`](Self::submit_task), with a priority or a delay.
    ///
    /// # Errors
    /// As [`submit_task`](Self::submit_task); `INVALID_ARGUMENT` for a priority above 9.
    pub async fn submit_task_with(
        &self,
        name: &str,
        task: &(impl Serialize + ?Sized),
        options: TaskOptions,
    ) -> Result<(), ClientError> {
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
    ) -> Result<(), ClientError> {
        let publisher = match self.publisher(cached, topic).await {
            // Recreate the topic: the task must wait in a subscription until its first handler starts.
            Err(error) if error.is(Reason::TopicNotFound) && task.is_some() => {
                self.restore().await?;
                self.publisher(cached, topic).await?
            }
            publisher => publisher?,
        };
        let publishing = async {
            if let Some(task) = task {
                self.ensure(Kind::Task, task).await?;
            }
            publisher.publish(message).await.map(drop).map_err(|error: PublishError| error.error().clone())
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
        let publisher = self.0.client.publisher(format!("{}.{topic}", self.0.name)).build().await?;
        *cached = Some(publisher.clone());
        Ok(publisher)
    }

    /// Creates the topics again after one was deleted, and the subscriptions of this program's handlers.
    async fn restore(&self) -> Result<(), ClientError> {
        lock(&self.0.known).clear();
        create_topics(&self.0.client, &self.0.name, &self.0.settings).await?;
        let started: Vec<(Kind, String)> =
            lock(&self.0.handlers).iter().filter(|it| it.is_started).map(|it| (it.kind, it.name.clone())).collect();
        for (kind, name) in started {
            self.ensure(kind, &name).await?;
        }
        Ok(())
    }

    /// Creates a handler's subscription unless it exists, and returns its name. Senders call this too, so that messages
    /// published before the first handler starts aren't lost.
    async fn ensure(&self, kind: Kind, name: &str) -> Result<String, ClientError> {
        let Parts { client, name: bus, service, known, settings, .. } = &*self.0;
        let (subscription, topic, filter) = match kind {
            Kind::Event => (format!("{bus}.{service}.on.{name}"), "events", format!("attributes.event == \"{name}\"")),
            Kind::Task => (format!("{bus}.task.{name}"), "tasks", format!("attributes.task == \"{name}\"")),
            Kind::Action => (format!("{bus}.do.{name}"), "sagas", filter(&format!("do:{name}"))),
            Kind::Compensation => (format!("{bus}.undo.{name}"), "sagas", filter(&format!("undo:{name}"))),
            Kind::Deadline => (deadlines_subscription(bus), "sagas", filter(DEADLINE)),
            Kind::Request => return Ok(String::new()),
        };
        if lock(known).contains(&subscription) {
            return Ok(subscription);
        }
        let is_step = matches!(kind, Kind::Action | Kind::Compensation | Kind::Deadline);
        let dead_letters =
            DeadLetterPolicy { topic: format!("{bus}.failed"), max_delivery_attempts: Some(settings.attempts) };
        let spec = SubscriptionSpec {
            filter,
            // Start at the earliest offset, so that sagas continue even if their subscription was deleted. Superseded
            // states are only acknowledged.
            start: is_step.then_some(Start::Earliest),
            ack_deadline: is_step.then_some(ACK_DEADLINE),
            // A saga counts the attempts of its steps itself, and never gives up undoing one.
            dead_letter_policy: Some(dead_letters).filter(|_| !is_step),
            retry_policy: Some(settings.retry_policy.clone()),
            ..SubscriptionSpec::named(&subscription, format!("{bus}.{topic}"))
        };
        client.subscriptions().create_if_missing(spec).await?;
        lock(known).insert(subscription.clone());
        Ok(subscription)
    }
}

async fn create_topics(client: &Client, bus: &str, settings: &BusSettings) -> Result<(), ClientError> {
    let spec =
        |topic: &str| TopicSpec { partitions: Some(settings.partitions), ..TopicSpec::named(format!("{bus}.{topic}")) };
    for topic in ["events", "tasks", "failed"] {
        client.topics().create_if_missing(spec(topic)).await?;
    }
    client.topics().create_keyed_if_missing(spec("sagas")).await.map(drop)
}

fn check_name(name: &str) -> Result<(), ClientError> {
    let invalid = |error: NameError| ClientError::known(error.reason(), error.to_string());
    TopicName::parse_plain(name).map(drop).map_err(invalid)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
