//! Key-value stores, with their lists and watches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::SystemTime;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use quorate_client::{Change, ClientError, Entry, Expected, ListOptions, WatchOptions};
use tokio::sync::{Mutex, OnceCell};
use tokio_util::sync::CancellationToken;

use crate::call::Call;
use crate::client::{Client, Link};
use crate::error::Failure;
use crate::patience;
use crate::runtime::PerProcess;

type EntryFields = (String, Vec<u8>, String, SystemTime);

fn entry_fields(entry: Entry) -> EntryFields {
    (entry.key, entry.value.into(), entry.revision.to_string(), entry.update_time)
}

#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Store {
    link: Link,
    name: String,
}

#[pymethods]
impl Store {
    #[new]
    fn new(client: &Client, name: String) -> Self {
        Self { link: client.link.clone(), name }
    }

    fn get(&self, key: String) -> PyResult<Call> {
        let store = self.link.client()?.store(&self.name);
        Ok(self.link.call(async move { Ok(store.get(&key).await?.map(entry_fields)) }))
    }

    fn put(&self, key: String, value: &[u8], expected: String) -> PyResult<Call> {
        let store = self.link.client()?.store(&self.name);
        let value = Bytes::copy_from_slice(value);
        Ok(self
            .link
            .call(async move { Ok(store.put_if(&key, value, expected.parse::<Expected>()?).await?.to_string()) }))
    }

    fn delete(&self, key: String, expected: String) -> PyResult<Call> {
        let store = self.link.client()?.store(&self.name);
        Ok(self.link.call(async move { Ok(store.delete_if(&key, expected.parse::<Expected>()?).await?) }))
    }

    fn list(&self, prefix: String, keys_only: bool, page_size: u32, by_revision: bool) -> Changes {
        let mut options = ListOptions::default();
        options.keys_only = keys_only;
        options.by_revision = by_revision;
        options.page_size = Some(page_size);
        self.changes(move |store| std::future::ready(Ok(store.list_with(&prefix, options).map_ok(Change::Put).boxed())))
    }

    fn watch(&self, prefix: String, only_new: bool, reconnect_timeout: Option<f64>) -> PyResult<Changes> {
        let mut options = WatchOptions::default();
        options.only_new = only_new;
        options.patience = Some(patience(reconnect_timeout)?);
        Ok(self.changes(move |store| {
            let prefix = prefix.clone();
            async move { Ok(store.open_watch(&prefix, options).await?.boxed()) }
        }))
    }
}

impl Store {
    fn changes<F>(&self, open: impl Fn(quorate_client::Store) -> F + Send + Sync + 'static) -> Changes
    where
        F: Future<Output = Result<ChangeStream, ClientError>> + Send + 'static,
    {
        let name = self.name.clone();
        Changes {
            link: self.link.clone(),
            open: Arc::new(move |client| open(client.store(&name)).boxed()),
            source: PerProcess::new(),
            has_started: AtomicBool::new(false),
            is_closed: AtomicBool::new(false),
        }
    }
}

type ChangeStream = BoxStream<'static, Result<Change, ClientError>>;
type Opening = BoxFuture<'static, Result<ChangeStream, ClientError>>;

/// A list or a watch.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Changes {
    link: Link,
    open: Arc<dyn Fn(quorate_client::Client) -> Opening + Send + Sync>,
    source: PerProcess<Source>,
    has_started: AtomicBool,
    is_closed: AtomicBool,
}

#[derive(Default)]
struct Source {
    /// The error that has ended the stream replaces it, so that no later call takes the failure for a normal end.
    stream: OnceCell<Mutex<Result<ChangeStream, ClientError>>>,
    closing: CancellationToken,
}

#[derive(IntoPyObject)]
enum Item {
    Entry(EntryFields),
    Deleted((String,)),
    Mark(&'static str),
}

#[pymethods]
impl Changes {
    fn start(&self) -> PyResult<Call> {
        self.call(false)
    }

    /// Returns `None` at the end. A cancelled call loses nothing.
    fn next(&self) -> PyResult<Call> {
        self.call(true)
    }

    fn close(&self) {
        self.is_closed.store(true, Ordering::SeqCst);
        if let Some(source) = self.source.take() {
            source.closing.cancel();
        }
    }
}

impl Changes {
    fn call(&self, takes_item: bool) -> PyResult<Call> {
        let source = self.source.get_or_try_init(|| {
            let is_inherited = self.has_started.swap(true, Ordering::SeqCst);
            if is_inherited { Err(()) } else { Ok(Source::default()) }
        });
        if self.is_closed.load(Ordering::SeqCst) {
            return Ok(self.link.call(async { Ok(()) }));
        }
        let source = source.map_err(|()| PyRuntimeError::new_err("a list or a watch can't continue after a fork"))?;
        let client = self.link.client()?;
        let open = Arc::clone(&self.open);
        Ok(self.link.call(async move {
            let item = async {
                let stream = source
                    .stream
                    .get_or_try_init(|| async { Ok::<_, ClientError>(Mutex::new(Ok(open(client).await?))) });
                let stream = stream.await?;
                if takes_item { next_item(&mut *stream.lock().await).await } else { Ok(None) }
            };
            source.closing.run_until_cancelled(item).await.unwrap_or(Ok(None))
        }))
    }
}

async fn next_item(stream: &mut Result<ChangeStream, ClientError>) -> Result<Option<Item>, Failure> {
    let change = stream.as_mut().map_err(|error| error.clone())?.try_next().await;
    let change = change.inspect_err(|error| *stream = Err(error.clone()))?;
    Ok(change.map(|change| match change {
        Change::Put(entry) => Item::Entry(entry_fields(entry)),
        Change::Deleted(key) => Item::Deleted((key,)),
        Change::CaughtUp => Item::Mark("caught_up"),
        _ => Item::Mark("reset"),
    }))
}
