//! [`Bus`]: requests, events, tasks and sagas between services, with handlers by name and JSON. With the feature `bus`.
//!
//! | | goes to | by way of |
//! |---|---|---|
//! | request | one program that handles its name, at once | [`Client::request`] |
//! | event | every service that has a handler for it | topic `BUS.events`, a subscription for each service and event |
//! | task | one worker, until it is done | topic `BUS.tasks`, a subscription for each task |
//! | saga | one worker per step, in order | keyed topic `BUS.sagas`, a subscription per action and compensation |
//!
//! The broker's `SagaService` runs the sagas. docs/clients/bus-protocol.md specifies the bus for other languages.

mod attempts;
mod definition;
mod event_options;
mod execute;
mod handler;
mod handler_options;
mod outcomes;
mod register;
mod saga;
mod sagas;
mod send;
mod service;
mod settings;
mod task_checks;
mod task_options;
mod tasks;
mod work;

pub use definition::Saga;
pub use event_options::EventOptions;
pub use handler::{HandlerError, MessageCall};
pub use handler_options::HandlerOptions;
pub use quorate_types::saga::{SagaFailure, SagaIntervention, SagaStatus, SagaStep, step};
pub use saga::{SagaCall, SagaState};
pub use sagas::{SagaQuery, Sagas};
pub use settings::{BusOptions, BusSettings};
pub use task_options::SubmitOptions;
pub use tasks::ScheduleOptions;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use quorate_types::saga::{ACK_DEADLINE, filter};
use quorate_types::{Executed, NameError, Reason, TopicName};
use tokio::sync::Mutex as AsyncMutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::handler::{AnyHandler, Kind, Registered};
use self::outcomes::Outcomes;
use self::task_checks::TaskChecks;
use crate::client::Client;
use crate::error::ClientError;
use crate::outage::wait_out;
use crate::publisher::Publisher;
use crate::reader::Start;
use crate::retry::Deadline;
use crate::subscriptions::{DeadLetterPolicy, Subscription, SubscriptionSpec};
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

/// The state that all clones of a [`Bus`] and its background tasks share.
struct Parts {
    client: Client,
    name: String,
    service: String,
    handlers: Mutex<Vec<Registered>>,
    /// The names of the subscriptions that are known to exist, by the kind and name of their handler.
    known: Mutex<BTreeMap<(Kind, String), String>>,
    task_checks: TaskChecks,
    outcomes: Outcomes,
    events: CachedPublisher,
    tasks: CachedPublisher,
    sagas: Sagas,
    settings: BusSettings,
    options: BusOptions,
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
        Self::open_with_options(client, bus, service, settings, BusOptions::default()).await
    }

    /// Like [`open_with`](Self::open_with), with further options.
    ///
    /// # Errors
    /// As [`open_with`](Self::open_with).
    pub async fn open_with_options(
        client: Client,
        bus: impl Into<String>,
        service: impl Into<String>,
        settings: BusSettings,
        options: BusOptions,
    ) -> Result<Self, ClientError> {
        settings.check()?;
        settings::check_timeout("delivery_timeout", options.delivery_timeout)?;
        let name = bus.into();
        let service = service.into();
        for name in [&name, &service].into_iter().chain(&options.ordered_tasks) {
            check_name(name)?;
        }
        wait_out(options.waits_at_start, &name, || create_topics(&client, &name, &settings)).await?;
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
            settings,
            options,
            task_checks: TaskChecks::default(),
            stopping: CancellationToken::new(),
            work: TaskTracker::new(),
        })))
    }

    /// Starts the handlers that were registered since the last call. When it returns, requests and messages reach them.
    ///
    /// # Errors
    /// Why a subscription can't be created.
    pub async fn start(&self) -> Result<(), ClientError> {
        let new: Vec<Registered> = lock(&self.0.handlers).iter().filter(|known| !known.is_started).cloned().collect();
        let waits = self.0.options.waits_at_start;
        for registered in new {
            let Registered { kind, name, handler, .. } = &registered;
            match handler {
                AnyHandler::Request(handler) => {
                    let replier = work::answer(&self.0, name, handler);
                    if waits {
                        let router = self.0.client.router();
                        wait_out(true, name, || router.any_by(Deadline::after(START_TIMEOUT))).await?;
                    }
                    let ready = tokio::time::timeout(START_TIMEOUT, replier.ready());
                    let late = |_| ClientError::deadline("no node takes the handler's offer", Executed::Maybe);
                    ready.await.map_err(late)?;
                }
                AnyHandler::Message(handler) => {
                    wait_out(waits, name, || self.ensure(*kind, name)).await?;
                    work::handle(self, *kind, name.clone(), Arc::clone(handler));
                }
                AnyHandler::Step(handler) => {
                    wait_out(waits, name, || self.ensure(*kind, name)).await?;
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
        // If a handler outlasts the timeout, its message is redelivered, so the timeout is no error.
        let _ = tokio::time::timeout(self.0.settings.stop_patience, self.0.work.wait()).await;
    }

    /// Creates the bus's topics again after one was deleted, and then the subscriptions of this program's started
    /// handlers.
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

    /// Creates a handler's subscription unless it is known to exist, and updates it if its attempts or its retry policy
    /// differ from the handler's options. Returns the subscription's name, which is empty for a request handler.
    async fn ensure(&self, kind: Kind, name: &str) -> Result<String, ClientError> {
        let key = (kind, name.to_owned());
        if let Some(subscription) = lock(&self.0.known).get(&key) {
            return Ok(subscription.clone());
        }
        let Some(found) = self.create_subscription(kind, name).await? else { return Ok(String::new()) };
        let options = self.0.options_of(kind, name);
        let mut update = options.update_of(&found, &format!("{}.failed", self.0.name));
        if let Some(of_step) = options.update_of_step().filter(|_| kind.is_step() && update.is_none()) {
            update = (!found.retries_steps).then_some(of_step);
        }
        if let Some(update) = update {
            self.0.client.subscriptions().update(&found.name, update).await?;
        }
        lock(&self.0.known).insert(key, found.name.clone());
        Ok(found.name)
    }

    /// Asks the broker for a handler's subscription, and creates it if it is missing. Returns `None` for a request
    /// handler, which has no subscription.
    async fn create_subscription(&self, kind: Kind, name: &str) -> Result<Option<Subscription>, ClientError> {
        let Parts { client, name: bus, service, settings, options, .. } = &*self.0;
        let (subscription, topic, filter) = match kind {
            Kind::Event => (format!("{bus}.{service}.on.{name}"), "events", format!("attributes.event == \"{name}\"")),
            Kind::Task => (format!("{bus}.task.{name}"), "tasks", format!("attributes.task == \"{name}\"")),
            Kind::Action => (format!("{bus}.do.{name}"), "sagas", filter(&format!("do:{name}"))),
            Kind::Compensation => (format!("{bus}.undo.{name}"), "sagas", filter(&format!("undo:{name}"))),
            Kind::Request => return Ok(None),
        };

        let HandlerOptions { attempts, retry_policy, .. } = self.0.options_of(kind, name);
        let ordered = kind == Kind::Task && options.ordered_tasks.contains(name);
        let is_step = kind.is_step();
        let dead_letters = DeadLetterPolicy {
            topic: format!("{bus}.failed"),
            max_delivery_attempts: attempts.or(Some(settings.attempts)),
        };
        let spec = SubscriptionSpec {
            filter,
            // Start at the earliest offset, so that sagas continue even if their subscription was deleted. Superseded
            // states are only acknowledged.
            start: is_step.then_some(Start::Earliest),
            ack_deadline: is_step.then_some(ACK_DEADLINE),
            // The subscription of a saga's step has no dead-letter policy: a saga counts the attempts of its steps
            // itself, and never gives up on a compensation.
            dead_letter_policy: (!is_step).then_some(dead_letters),
            retry_policy: retry_policy.or_else(|| Some(settings.retry_policy.clone())),
            ordered,
            ..SubscriptionSpec::named(&subscription, format!("{bus}.{topic}"))
        };

        let found = client.subscriptions().create_if_missing(spec).await?;
        if ordered && !found.ordered {
            let message = format!("ordered_tasks has {name:?}, but subscription {subscription:?} exists without order");
            return Err(ClientError::known(Reason::SubscriptionExists, message).with_fact("subscription", subscription));
        }
        Ok(Some(found))
    }
}

impl Parts {
    /// The options of a handler; the defaults if this program has none of that name.
    fn options_of(&self, kind: Kind, name: &str) -> HandlerOptions {
        let handlers = lock(&self.handlers);
        handlers.iter().find(|it| it.kind == kind && it.name == name).map(|it| it.options.clone()).unwrap_or_default()
    }

    fn concurrency_of(&self, kind: Kind, name: &str) -> u32 {
        self.options_of(kind, name).concurrency.unwrap_or(self.settings.concurrency)
    }
}

/// How long the topic of tasks keeps a settled task, counted from its submission. A failed task can be redriven only
/// during this time.
const FINISHED_TASKS_KEPT: Duration = Duration::from_secs(7 * 24 * 3_600);

async fn create_topics(client: &Client, bus: &str, settings: &BusSettings) -> Result<(), ClientError> {
    let spec =
        |topic: &str| TopicSpec { partitions: Some(settings.partitions), ..TopicSpec::named(format!("{bus}.{topic}")) };
    for topic in ["events", "failed"] {
        client.topics().create_if_missing(spec(topic)).await?;
    }
    let queues = client.topics().with_queue(true).with_acknowledged_retention(Some(FINISHED_TASKS_KEPT));
    queues.create_if_missing(spec("tasks")).await?;
    client.topics().create_keyed_if_missing(spec("sagas")).await.map(drop)
}

fn check_name(name: &str) -> Result<(), ClientError> {
    let invalid = |error: NameError| ClientError::known(error.reason(), error.to_string());
    TopicName::parse_plain(name).map(drop).map_err(invalid)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
