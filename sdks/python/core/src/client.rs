//! [`Client`]: the settings of a connection, and the Rust client that each process makes from them.

use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use pyo3::prelude::*;
use quorate_client::{ClientBuilder, RetrySettings, TlsSettings};
use tokio_util::sync::CancellationToken;

use crate::call::Call;
use crate::error::Failure;
use crate::runtime::{self, PerProcess};
use crate::{FOREVER, duration};

const CLOSED: &str = "the client is closed";

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Client {
    pub(crate) link: Link,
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
        let client = self.0.client.get_or_try_init(|| {
            let _context = runtime::current().handle().enter();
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

    pub(crate) fn is_blocking(&self) -> bool {
        self.0.is_blocking.load(Ordering::Relaxed)
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::SeqCst)
    }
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
        key: Option<String>,
        key_file: Option<PathBuf>,
        tls: Option<Tls>,
        timeout: f64,
        consumer_name: Option<String>,
        blocking: bool,
    ) -> PyResult<Self> {
        let retry = RetrySettings { total: duration("timeout", timeout)?, ..RetrySettings::default() };
        let mut builder = quorate_client::Client::builder().servers(servers).retry(retry).startup_patience(FOREVER);
        if let Some(key) = key {
            builder = builder.api_key(key);
        }
        if let Some(file) = key_file {
            builder = builder.api_key_file(std::path::absolute(file)?);
        }
        if let Some(tls) = tls {
            builder = builder.tls(tls.settings()?);
        }
        if let Some(name) = consumer_name {
            builder = builder.consumer_name(name);
        }
        let state = LinkState {
            builder,
            client: PerProcess::new(),
            closing: PerProcess::new(),
            is_closed: AtomicBool::new(false),
            is_blocking: AtomicBool::new(blocking),
        };
        Ok(Self { link: Link(Arc::new(state)) })
    }

    #[getter]
    fn blocking(&self) -> bool {
        self.link.is_blocking()
    }

    /// At the interpreter's exit, an `AsyncClient` has no event loop any more.
    #[setter]
    fn set_blocking(&self, blocking: bool) {
        self.link.0.is_blocking.store(blocking, Ordering::Relaxed);
    }

    #[getter]
    fn closed(&self) -> bool {
        self.link.is_closed()
    }

    fn close(&self) {
        let state = &self.link.0;
        state.is_closed.store(true, Ordering::SeqCst);
        state.client.take();
        if let Some(closing) = state.closing.get() {
            closing.cancel();
        }
    }
}
