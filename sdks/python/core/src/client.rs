//! [`Client`]: the settings of a connection, and the Rust client that each process makes from them.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use std::time::Duration;

use pyo3::prelude::*;
use quorate_client::{ClientBuilder, RetrySettings, TlsSettings};
use tokio_util::sync::CancellationToken;

use crate::call::Call;
use crate::error::Failure;
use crate::runtime::{self, PerProcess};
use crate::{duration, patience, sockets};

const CLOSED: &str = "the client is closed";
/// A client that has never reached a node fails after this time if every address refuses connections.
const STARTUP_PATIENCE: Duration = Duration::from_secs(2);

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Client {
    pub(crate) link: Link,
    #[pyo3(get)]
    timeout: f64,
}

/// The part of a client that everything it creates shares. The connections close when the last clone is dropped.
#[derive(Clone)]
pub(crate) struct Link(Arc<LinkState>);

struct LinkState {
    builder: ClientBuilder,
    client: PerProcess<quorate_client::Client>,
    /// Ends the calls that are waiting when the client is closed.
    closing: PerProcess<CancellationToken>,
    is_closed: AtomicBool,
    is_blocking: AtomicBool,
}

impl Link {
    /// Returns the Rust client of this process, which starts to connect on first use.
    pub(crate) fn client(&self) -> Result<quorate_client::Client, Failure> {
        if self.is_closed() {
            return Err(Failure::closed(CLOSED));
        }
        // This also seeds the thread's random numbers after a fork, before the client draws an id from them.
        let runtime = runtime::current();
        let client = self.0.client.get_or_try_init(|| {
            let _context = runtime.handle().enter();
            self.0.builder.clone().build()
        })?;
        Ok(quorate_client::Client::clone(&client))
    }

    /// Returns a call that fails with `CLIENT_CLOSED` if it has to wait while the client is closed.
    pub(crate) fn call<T>(&self, work: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Call
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let link = self.clone();
        // Boxed, because an `async` block would hold a large future twice.
        let mut work = Box::pin(work);
        Call::new(self.is_blocking(), async move {
            let was_open = !link.is_closed();
            if let Poll::Ready(outcome) = futures::poll!(&mut work) {
                return outcome;
            }
            let closing = link.0.closing.get_or_init(CancellationToken::new);
            if !link.is_closed()
                && let futures::future::Either::Left((outcome, _)) =
                    futures::future::select(work, pin!(closing.cancelled())).await
            {
                return outcome;
            }
            Err(Failure::Own { reason: "CLIENT_CLOSED", message: CLOSED.to_owned(), maybe_executed: was_open })
        })
    }

    /// Like [`Link::call`], for work that needs the Rust client.
    pub(crate) fn with_client<T, F>(&self, work: impl FnOnce(quorate_client::Client) -> F) -> PyResult<Call>
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
        F: Future<Output = Result<T, Failure>> + Send + 'static,
    {
        Ok(self.call(work(self.client()?)))
    }

    pub(crate) fn is_blocking(&self) -> bool {
        self.0.is_blocking.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::SeqCst)
    }
}

#[derive(FromPyObject)]
enum Key {
    Text(String),
    Function(Py<PyAny>),
}

fn call_key_function(function: &Py<PyAny>) -> Result<String, String> {
    let key = |py: Python<'_>| -> PyResult<String> { function.bind(py).call0()?.extract() };
    Python::try_attach(|py| key(py).map_err(|error| error.to_string()))
        .unwrap_or_else(|| Err("the interpreter is exiting".to_owned()))
}

/// The fields of `quorate.Tls`.
#[derive(FromPyObject)]
struct Tls {
    ca_file: Option<PathBuf>,
    server_name: Option<String>,
    cert_file: Option<PathBuf>,
    cert_key_file: Option<PathBuf>,
}

impl Tls {
    fn settings(self) -> PyResult<TlsSettings> {
        let mut settings = TlsSettings::new();
        if let Some(file) = self.ca_file {
            settings = settings.ca_file(std::path::absolute(file)?);
        }
        if let Some(name) = self.server_name {
            settings = settings.server_name(name);
        }
        if let Some((certificate, key)) = self.cert_file.zip(self.cert_key_file) {
            settings = settings.client_certificate(std::path::absolute(certificate)?, std::path::absolute(key)?);
        }
        Ok(settings)
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        servers: Vec<String>,
        key: Option<Key>,
        key_file: Option<PathBuf>,
        tls: Option<Tls>,
        timeout: f64,
        consumer_name: Option<String>,
    ) -> PyResult<Self> {
        let retry = RetrySettings { total: duration("timeout", timeout)?, ..RetrySettings::default() };
        let mut builder =
            quorate_client::Client::builder().servers(servers).retry(retry).startup_patience(STARTUP_PATIENCE);
        builder = match key {
            Some(Key::Text(key)) => builder.api_key(key),
            Some(Key::Function(function)) => builder.api_key_function(move || call_key_function(&function)),
            None => builder,
        };
        if let Some(file) = key_file {
            builder = builder.api_key_file(std::path::absolute(file)?);
        }
        if let Some(tls) = tls {
            builder = builder.tls(tls.settings()?);
        }
        if let Some(name) = consumer_name {
            builder = builder.consumer_name(name);
        }
        builder.check().map_err(Failure::from)?;
        let state = LinkState {
            builder: builder.on_connect(sockets::remember),
            client: PerProcess::new(),
            closing: PerProcess::new(),
            is_closed: AtomicBool::new(false),
            is_blocking: AtomicBool::new(false),
        };
        Ok(Self { link: Link(Arc::new(state)), timeout })
    }

    #[getter]
    fn blocking(&self) -> bool {
        self.link.is_blocking()
    }

    #[setter]
    fn set_blocking(&self, blocking: bool) {
        self.link.0.is_blocking.store(blocking, Ordering::Relaxed);
    }

    #[getter]
    fn closed(&self) -> bool {
        self.link.is_closed()
    }

    fn call(&self, path: String, request: &[u8], idempotent: bool) -> PyResult<Call> {
        let call = self.link.client()?.call(path, request.to_vec()).idempotent(idempotent);
        Ok(self.link.call(async move { Ok(Vec::from(call.send().await?)) }))
    }

    fn refresh_topic(&self, name: String) -> PyResult<Call> {
        self.link.with_client(async move |client| Ok(client.cluster().refresh_topic(&name).await?))
    }

    fn redrive(&self, subscription: String, filter: String, message_id: String) -> PyResult<Call> {
        self.link.with_client(async move |client| {
            let totals =
                client.subscriptions().redrive(subscription).filter(filter).message_id(message_id).run().await?;
            Ok((totals.redriven, totals.unavailable))
        })
    }

    fn delete_schedule(&self, name: String) -> PyResult<Call> {
        self.link.with_client(async move |client| Ok(client.schedules().delete(&name).await?))
    }

    fn create_projection(&self, name: String, topic: String, reconnect_timeout: Option<f64>) -> PyResult<Call> {
        let patience = patience(reconnect_timeout)?;
        self.link
            .with_client(async move |client| Ok(client.projection(name, topic).patience(patience).create().await?))
    }

    fn sleep(&self, seconds: f64) -> PyResult<Call> {
        let time = duration("seconds", seconds)?;
        Ok(self.link.call(async move {
            tokio::time::sleep(time).await;
            Ok(())
        }))
    }

    fn close(&self) {
        let state = &self.link.0;
        state.is_closed.store(true, Ordering::SeqCst);
        if let Some(closing) = state.closing.get() {
            closing.cancel();
        }
        if let Some(client) = state.client.take() {
            client.disconnect();
        }
    }
}
