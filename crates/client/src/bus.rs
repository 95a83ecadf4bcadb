//! [`Bus`]: requests, events, tasks and sagas between services, with handlers by name and JSON. With the feature `bus`.
//!
//! | | goes to | by way of |
//! |---|---|---|
//! | request | one program that handles its name, at once | [`Client::request`] |
//! | event | every service that has a handler for it | topic `BUS.events`, a subscription for each service and event |
//! | task | one worker, until it is done | topic `BUS.tasks`, a subscription for each task |
//! | saga | one worker per step, in order | keyed topic `BUS.sagas`, a subscription per action and compensation |
//!
//! The broker's `BusService` creates these topics and subscriptions, and its `SagaService` runs the sagas.
//! docs/clients/bus-protocol.md specifies the bus for other languages.

mod attempts;
mod definition;
mod event_options;
mod execute;
mod handler;
mod handler_options;
mod join;
mod middleware;
mod outcomes;
mod raw;
mod register;
mod results;
mod saga;
mod sagas;
mod send;
mod service;
mod settings;
mod task_options;
mod tasks;
mod typed_task;
mod work;

pub use definition::Saga;
pub use event_options::EventOptions;
pub use handler::{HandlerKind, MessageCall};
pub use handler_options::HandlerOptions;
pub use middleware::{Handled, HandlerCall, Proceed};
pub use quorate_types::saga::{SagaFailure, SagaIntervention, SagaStatus, SagaStep, step};
pub use raw::{RawAttempt, RawHandler};
pub use saga::{SagaCall, SagaState};
pub use sagas::{SagaQuery, Sagas};
pub use settings::{BusOptions, BusSettings};
pub use task_options::SubmitOptions;
pub use tasks::{ScheduleOptions, ScheduleTarget};
pub use typed_task::{Task, TaskHandle};

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_types::{NameError, TopicName};
use tokio::sync::Mutex as AsyncMutex;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use self::handler::Registered;
use self::join::SenderJoins;
use self::middleware::MiddlewareChain;
use self::outcomes::Outcomes;
use crate::client::Client;
use crate::error::ClientError;
use crate::outage::wait_out_for;
use crate::publisher::Publisher;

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
    /// Locked while handlers start, so that concurrent calls of [`Bus::start`] start none twice.
    starting: AsyncMutex<()>,
    middleware: MiddlewareChain,
    sender_joins: SenderJoins,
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
    /// Opens a bus for a service. Services of one system use the same bus; instances of one service have the same name,
    /// and share its events. This makes no call: the broker creates each topic and subscription when it is first used.
    ///
    /// # Errors
    /// `INVALID_NAME`.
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
        Self::new(client, bus, service, settings, options)
    }

    /// Like [`open_with_options`](Self::open_with_options), for a caller that isn't asynchronous.
    ///
    /// # Errors
    /// As [`open_with`](Self::open_with).
    pub fn new(
        client: Client,
        bus: impl Into<String>,
        service: impl Into<String>,
        settings: BusSettings,
        options: BusOptions,
    ) -> Result<Self, ClientError> {
        let name = bus.into();
        let service = service.into();
        settings.check()?;
        settings::check_timeout("delivery_timeout", options.delivery_timeout)?;
        check_name(&name)?;
        check_name(&service)?;
        Ok(Self(Arc::new(Parts {
            sagas: Sagas::of(&client, &name),
            client,
            name,
            service,
            handlers: Mutex::default(),
            starting: AsyncMutex::default(),
            middleware: MiddlewareChain::default(),
            sender_joins: SenderJoins::default(),
            outcomes: Outcomes::default(),
            events: CachedPublisher::default(),
            tasks: CachedPublisher::default(),
            settings,
            options,
            stopping: CancellationToken::new(),
            work: TaskTracker::new(),
        })))
    }

    /// Starts the handlers that were registered since the last call. When it returns, requests and messages reach them.
    /// It waits out an outage of the cluster. A [stop](Self::stop) ends the call.
    ///
    /// # Errors
    /// Why a subscription can't be created, or a request handler is refused.
    pub async fn start(&self) -> Result<(), ClientError> {
        self.0.stopping.run_until_cancelled(self.start_new_handlers()).await.unwrap_or(Ok(()))
    }

    async fn start_new_handlers(&self) -> Result<(), ClientError> {
        let _starting = self.0.starting.lock().await;
        let new: Vec<Registered> = lock(&self.0.handlers).iter().filter(|known| !known.is_started).cloned().collect();
        let patience = self.0.options.start_patience;
        for Registered { kind, name, handler, .. } in new {
            match handler {
                RawHandler::Request(handler) => {
                    wait_out_for(patience, &name, || work::answer(&self.0, &name, &handler)).await?;
                }
                RawHandler::Event(handler) | RawHandler::Task(handler) => {
                    let subscription = wait_out_for(patience, &name, || self.join_as_handler(kind, &name)).await?;
                    work::handle(self, kind, &name, subscription, handler);
                }
                RawHandler::Action(handler) | RawHandler::Compensation(handler) => {
                    wait_out_for(patience, &name, || self.join_as_handler(kind, &name)).await?;
                    work::take_steps(self, kind, &name, handler);
                }
            }
            let mut handlers = lock(&self.0.handlers);
            let started = handlers.iter_mut().filter(|known| known.kind == kind && known.name == name);
            started.for_each(|known| known.is_started = true);
        }
        Ok(())
    }

    /// Stops accepting work, and waits for running handlers, at most for [`BusSettings::stop_patience`]. Then it
    /// cancels those of events and tasks.
    pub async fn stop(&self) {
        self.begin_stop();
        // If a handler outlasts the timeout, its message is redelivered, so the timeout is no error.
        let _ = tokio::time::timeout(self.0.settings.stop_patience, self.0.work.wait()).await;
    }

    /// Like [`stop`](Self::stop), but doesn't wait. A handler may call this.
    pub fn begin_stop(&self) {
        self.0.stopping.cancel();
        self.0.work.close();
    }

    /// Waits until a stop has begun.
    pub async fn stopping(&self) {
        self.0.stopping.cancelled().await;
    }
}

impl Parts {
    /// The options of a handler; the defaults if this program has none of that name.
    fn options_of(&self, kind: HandlerKind, name: &str) -> HandlerOptions {
        let handlers = lock(&self.handlers);
        let found = handlers.iter().find(|known| known.kind == kind && known.name == name);
        found.map(|known| known.options.clone()).unwrap_or_default()
    }

    fn concurrency_of(&self, kind: HandlerKind, name: &str) -> u32 {
        self.options_of(kind, name).concurrency.unwrap_or(self.settings.concurrency)
    }
}

fn check_name(name: &str) -> Result<(), ClientError> {
    let invalid = |error: NameError| ClientError::known(error.reason(), error.to_string());
    TopicName::parse_plain(name).map(drop).map_err(invalid)
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
