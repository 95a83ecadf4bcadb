//! [`Subscriber`]: a subscriber that several threads or tasks can read, stop and close.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::{BoxFuture, Shared};
use futures::{FutureExt as _, StreamExt as _};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use quorate_client::{ClientError, HandlerError, SubscriberControl};
use tokio::sync::{MappedMutexGuard, Mutex, MutexGuard};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tracing::{error, warn};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::delivery::{Delivered, Delivery, Origin};
use crate::envelope::Opener;
use crate::error::Failure;
use crate::handlers::{Handler, Raised};
use crate::runtime::{self, PerProcess, Process};
use crate::{duration, patience};

/// In the Rust SDK, an `extend_for` of zero would also stop the supervision of handlers.
const EXTEND_FOR_MIN: Duration = Duration::from_millis(1);

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Subscriber {
    settings: Arc<SubscriberSettings>,
    session: PerProcess<Consumption>,
}

struct SubscriberSettings {
    link: Link,
    subscription: String,
    outstanding: (Option<u32>, u64),
    extend_for: Duration,
    reconnect_timeout: Duration,
    shutdown_timeout: Duration,
    opener: Option<quorate_client::Opener>,
}

/// The subscriber's life in one process.
struct Consumption {
    settings: Arc<SubscriberSettings>,
    origin: Arc<Origin>,
    subscriber: Mutex<Option<quorate_client::Subscriber>>,
    /// The subscriber's control and its topic, which are needed while `run` holds the lock.
    started: OnceLock<(SubscriberControl, String)>,
    is_running: AtomicBool,
    stopping: CancellationToken,
    /// The error that has ended the subscriber.
    error: OnceLock<ClientError>,
    closing: OnceLock<Shared<BoxFuture<'static, ()>>>,
}

impl Consumption {
    /// Starts the subscriber on first use. Call it only through `until_stopped`.
    async fn lock(&self) -> Result<MappedMutexGuard<'_, quorate_client::Subscriber>, Failure> {
        let mut subscriber = self.subscriber.lock().await;
        if subscriber.is_none() && !self.stopping.is_cancelled() {
            let built = Box::pin(self.build()).await?;
            let (control, _) = self.started.get_or_init(|| (built.control(), built.topic().to_owned()));
            // `stop` may have come too early to find the control.
            if self.stopping.is_cancelled() {
                control.stop();
            }
            *subscriber = Some(built);
        }
        MutexGuard::try_map(subscriber, Option::as_mut).map_err(|_| Failure::closed("the subscriber is closed"))
    }

    async fn build(&self) -> Result<quorate_client::Subscriber, Failure> {
        let settings = &self.settings;
        let (messages, bytes) = settings.outstanding;
        let builder = settings.link.client()?.subscriber(settings.subscription.clone()).outstanding_bytes(bytes);
        let mut builder = builder.extend_for(settings.extend_for).patience(settings.reconnect_timeout);
        if let Some(messages) = messages {
            builder = builder.outstanding_messages(messages);
        }
        Ok(builder.build().await?)
    }

    /// After `stop`, returns the default value, or the error that has stopped the subscriber.
    async fn until_stopped<T: Default>(&self, work: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        match self.stopping.run_until_cancelled(work).await {
            Some(Ok(value)) => Ok(value),
            Some(Err(failure)) if !self.stopping.is_cancelled() => Err(failure),
            _ => self.error.get().map_or_else(|| Ok(T::default()), |error| Err(error.clone().into())),
        }
    }

    fn fail(&self, error: ClientError) -> Failure {
        error!(subscription = self.settings.subscription, %error, "a subscriber has stopped");
        let _ = self.error.set(error.clone());
        self.stop();
        error.into()
    }

    fn stop(&self) {
        self.stopping.cancel();
        if let Some((control, _)) = self.started.get() {
            control.stop();
        }
    }

    fn deliver(&self, delivery: quorate_client::Delivery) -> impl Future<Output = Delivered> + use<> {
        Delivery::deliver(delivery, &self.origin, self.settings.opener.clone())
    }

    fn handle(
        &self,
        handler: &Handler,
        delivery: quorate_client::Delivery,
    ) -> impl Future<Output = Result<(), HandlerError>> + use<> {
        let delivered = self.deliver(delivery);
        let handler = handler.clone();
        async move { handler.call(delivered.await, |_| Ok(())).await.map_err(Raised::into_error) }
    }

    async fn shut_down(self: Arc<Self>) {
        let Some(subscriber) = self.subscriber.lock().await.take() else { return };
        let outcome = subscriber.shut_down(self.settings.shutdown_timeout).await.into_result();
        self.origin.is_closed.store(true, Ordering::Relaxed);
        if let (Err(error), None) = (outcome, self.error.get()) {
            warn!(subscription = self.settings.subscription, %error, "some acks are unconfirmed");
        }
    }
}

impl Subscriber {
    fn session(&self) -> Arc<Consumption> {
        self.session.get_or_init(|| {
            let is_blocking = self.settings.link.is_blocking();
            Consumption {
                settings: Arc::clone(&self.settings),
                origin: Arc::new(Origin { process: Process::current(), is_blocking, is_closed: false.into() }),
                subscriber: Mutex::default(),
                started: OnceLock::new(),
                is_running: false.into(),
                stopping: CancellationToken::new(),
                error: OnceLock::new(),
                closing: OnceLock::new(),
            }
        })
    }

    fn call<T>(&self, work: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        Call::new(self.settings.link.is_blocking(), work)
    }
}

#[pymethods]
impl Subscriber {
    #[new]
    fn new(
        client: &Client,
        subscription: String,
        outstanding: (Option<u32>, u64),
        extend_for: f64,
        reconnect_timeout: Option<f64>,
        shutdown_timeout: f64,
        opener: Option<&Opener>,
    ) -> Result<Self, Failure> {
        let settings = SubscriberSettings {
            link: client.link.clone(),
            subscription,
            outstanding,
            extend_for: duration("extend_for", extend_for)?.max(EXTEND_FOR_MIN),
            reconnect_timeout: patience(reconnect_timeout)?,
            shutdown_timeout: duration("shutdown_timeout", shutdown_timeout)?,
            opener: opener.map(|opener| opener.inner.clone()),
        };
        Ok(Self { settings: Arc::new(settings), session: PerProcess::new() })
    }

    /// The call gives the topic's name, or "" if the subscriber was stopped first.
    fn start(&self) -> Call {
        let session = self.session();
        self.call(async move {
            if session.started.get().is_none() {
                session.until_stopped(async { session.lock().await.map(drop) }).await?;
            }
            Ok(session.started.get().map(|(_, topic)| topic.clone()).unwrap_or_default())
        })
    }

    /// The call gives `None` after `stop`.
    fn next(&self) -> Call {
        let session = self.session();
        self.call(async move {
            let next = async {
                let next = session.lock().await?.next().await.transpose().map_err(|error| session.fail(error))?;
                let Some(delivery) = next else { return Ok(None) };
                Ok(Some(session.deliver(delivery).await))
            };
            session.until_stopped(next).await
        })
    }

    fn fetch(&self, count: usize, timeout: f64) -> Result<Call, Failure> {
        let deadline = Instant::now() + duration("timeout", timeout)?;
        let session = self.session();
        Ok(self.call(async move {
            let fetched = async {
                let Ok(subscriber) = timeout_at(deadline, session.lock()).await else { return Ok(Vec::new()) };
                let batch = subscriber?.fetch(count, deadline - Instant::now()).await;
                let batch = batch.map_err(|error| session.fail(error))?;
                let openings: Vec<_> = batch.into_iter().map(|delivery| session.deliver(delivery)).collect();
                let mut delivered = Vec::with_capacity(openings.len());
                for opening in openings {
                    delivered.push(opening.await);
                }
                Ok(delivered)
            };
            session.until_stopped(fetched).await
        }))
    }

    /// Runs in the background until `stop`, even if the call is cancelled.
    fn run(
        &self,
        handler: &Handler,
        concurrency: usize,
        timeout: Option<f64>,
        spare_slots: u32,
        isolation_timeout: Option<f64>,
    ) -> Result<Call, Failure> {
        let timeout = timeout.map(|seconds| duration("timeout", seconds)).transpose()?;
        let isolation_timeout = isolation_timeout.map(|seconds| duration("isolation_timeout", seconds)).transpose()?;
        let session = self.session();
        if session.is_running.swap(true, Ordering::Relaxed) && !session.stopping.is_cancelled() {
            return Err(PyRuntimeError::new_err("the subscriber is running already").into());
        }
        let handler = handler.clone();
        let running = runtime::handle().spawn(async move {
            let run = async {
                let mut subscriber = session.lock().await?;
                subscriber.set_spare_slots(spare_slots);
                if let Some(timeout) = timeout {
                    subscriber.set_handler_timeout(timeout);
                }
                if let Some(timeout) = isolation_timeout {
                    subscriber.set_isolation_timeout(timeout);
                }
                let ended = subscriber.run(concurrency, |delivery| session.handle(&handler, delivery)).await;
                ended.map_err(|error| session.fail(error))
            };
            session.until_stopped(run).await
        });
        Ok(self.call(running.map(|ended| ended.map_err(|panic| PyRuntimeError::new_err(panic.to_string()))?)))
    }

    fn stop(&self) {
        self.session().stop();
    }

    /// Closes in the background, so that cancelling the call doesn't cut the shutdown short.
    fn close(&self) -> Call {
        let session = self.session();
        session.stop();
        let shut_down = || runtime::handle().spawn(Arc::clone(&session).shut_down()).map(drop).boxed().shared();
        self.call(session.closing.get_or_init(shut_down).clone().map(Ok))
    }
}
