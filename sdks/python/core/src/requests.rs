//! Requests, and the repliers that answer them.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use futures::{FutureExt as _, TryFutureExt as _};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use quorate_client::{ClientError, Reply, Request, RequestBuilder};
use tokio_util::sync::CancellationToken;
use tokio_util::task::{AbortOnDropHandle, TaskTracker};

use crate::call::Call;
use crate::client::{Client, Link};
use crate::duration;
use crate::error::Failure;
use crate::handlers::Handler;
use crate::runtime::{self, PerProcess, locked};

pub(crate) type Attributes = BTreeMap<String, String>;

fn reply_fields(reply: Reply) -> (Vec<u8>, Attributes) {
    (reply.data.into(), reply.attributes)
}

pub(crate) fn prepare(request: RequestBuilder, attributes: Attributes, timeout: f64) -> PyResult<RequestBuilder> {
    let request = request.timeout(duration("timeout", timeout)?);
    Ok(attributes.into_iter().fold(request, |request, (name, value)| request.attribute(name, value)))
}

pub(crate) fn send(link: &Link, request: RequestBuilder, retry_elsewhere: bool) -> Call {
    let request = if retry_elsewhere { request.retry_elsewhere() } else { request };
    link.call(async move {
        // As a task, the request wakes its caller once, and not after each of its steps.
        let reply = AbortOnDropHandle::new(tokio::spawn(request.into_future())).await;
        Ok(reply_fields(reply.map_err(|panic| PyRuntimeError::new_err(panic.to_string()))??))
    })
}

#[pyfunction]
pub(crate) fn request(
    client: &Client,
    name: String,
    data: &[u8],
    attributes: Attributes,
    timeout: f64,
    retry_elsewhere: bool,
) -> PyResult<Call> {
    let request = client.link.client()?.request(name, Bytes::copy_from_slice(data));
    Ok(send(&client.link, prepare(request, attributes, timeout)?, retry_elsewhere))
}

#[pyfunction]
pub(crate) fn gather(
    client: &Client,
    name: String,
    data: &[u8],
    attributes: Attributes,
    timeout: f64,
    max_replies: u32,
) -> PyResult<Call> {
    let request = prepare(client.link.client()?.request(name, Bytes::copy_from_slice(data)), attributes, timeout)?;
    Ok(client.link.call(async move {
        let gathered = request.gather(Some(max_replies)).await?;
        let replies: Vec<_> = gathered.replies.into_iter().map(reply_fields).collect();
        Ok((replies, gathered.errors, gathered.unanswered))
    }))
}

/// Calls Python's handler with a request's data, attributes and timeout. It returns data and attributes.
pub(crate) fn answer(
    handler: &Handler,
    request: Request,
) -> impl Future<Output = Result<Reply, String>> + Send + use<> {
    let convert = |reply: &Bound<'_, PyAny>| {
        let (data, attributes): (PyBackedBytes, Attributes) = reply.extract()?;
        Ok(Reply { data: Bytes::copy_from_slice(&data), attributes })
    };
    let fields = (Vec::from(request.data), request.attributes, request.timeout.as_secs_f64());
    handler.call(fields, convert).map_err(|raised| raised.text)
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Replier {
    link: Link,
    name: String,
    serving: PerProcess<Serving>,
}

#[derive(Default)]
struct Serving {
    /// The task that takes the requests, and the running handlers.
    work: TaskTracker,
    stopping: CancellationToken,
    /// Ends the task that takes the requests, once closing has waited long enough.
    abandoned: CancellationToken,
    unreported: Mutex<Option<ClientError>>,
}

impl Serving {
    async fn serve(&self, replier: &quorate_client::Replier, handler: &Handler, name: &str) {
        let close = async {
            self.stopping.cancelled().await;
            replier.close();
        };
        let run = async {
            if let Err(error) = replier.run(|request| self.work.track_future(answer(handler, request))).await {
                if replier.ready().now_or_never().is_some() {
                    tracing::error!(%error, "replier of {name} has stopped");
                }
                *locked(&self.unreported) = Some(error);
            }
            self.stopping.cancel();
        };
        self.abandoned.run_until_cancelled(futures::future::join(close, run)).await;
    }

    /// Returns the error that has ended the replier, but only to the first caller.
    fn report(&self) -> Result<(), Failure> {
        locked(&self.unreported).take().map_or(Ok(()), |error| Err(error.into()))
    }
}

#[pymethods]
impl Replier {
    #[new]
    fn new(client: &Client, name: String) -> Self {
        Self { link: client.link.clone(), name, serving: PerProcess::new() }
    }

    /// Returns once requests can arrive, or the replier has stopped.
    fn start(&self, handler: &Handler, concurrency: u32, reconnect_timeout: Option<f64>) -> PyResult<Call> {
        let replier = self.link.client()?.replier(&self.name).concurrency(concurrency);
        let replier = replier.patience(crate::patience(reconnect_timeout)?);
        let serving = self.serving.get_or_init(Serving::default);

        let task = {
            let serving = Arc::clone(&serving);
            let replier = replier.clone();
            let handler = handler.clone();
            let name = self.name.clone();
            async move { serving.serve(&replier, &handler, &name).await }
        };
        serving.work.spawn_on(task, &runtime::handle());
        Ok(self.link.call(async move {
            serving.stopping.run_until_cancelled(replier.ready()).await;
            serving.report()
        }))
    }

    fn stop(&self) {
        self.serving.get_or_init(Serving::default).stopping.cancel();
    }

    /// Waits for `stop`, or for the error that ends the replier.
    fn stopping(&self) -> Call {
        let serving = self.serving.get_or_init(Serving::default);
        Call::new(self.link.is_blocking(), async move {
            serving.stopping.cancelled().await;
            Ok(())
        })
    }

    fn close(&self, timeout: f64) -> PyResult<Call> {
        let timeout = duration("shutdown_timeout", timeout)?;
        let serving = self.serving.get_or_init(Serving::default);
        serving.stopping.cancel();
        serving.work.close();
        Ok(Call::new(self.link.is_blocking(), async move {
            let _abandon = serving.abandoned.drop_guard_ref();
            // The senders of the requests that are still unanswered get `REPLIER_LOST`.
            let _ = tokio::time::timeout(timeout, serving.work.wait()).await;
            serving.report()
        }))
    }
}
