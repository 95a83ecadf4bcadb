//! The outcomes of queued messages, on their way to Python's futures.

use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use quorate_client::{PublishError, Published};
use tokio::sync::Notify;

use crate::call::Call;
use crate::error::Failure;
use crate::publisher::Stored;
use crate::runtime::{PerProcess, locked};

type Outcome = Result<Published, PublishError>;
/// Ends with a message's outcome, and the Python future that gets it.
type Pending = BoxFuture<'static, (Py<PyAny>, Outcome)>;

/// Returns the fields of a `Published`, or an exception.
fn to_python(py: Python<'_>, outcome: Outcome) -> PyResult<Py<PyAny>> {
    match outcome {
        Ok(published) => Stored::from(published).into_py_any(py),
        Err(error) => PyErr::from(Failure::from(error)).into_py_any(py),
    }
}

/// It gives its outcome once: to `outcome`, or to a [`Watcher`].
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Receipt(Mutex<Option<quorate_client::Receipt>>);

impl Receipt {
    pub(crate) fn new(receipt: quorate_client::Receipt) -> Self {
        Self(Mutex::new(Some(receipt)))
    }
}

#[pymethods]
impl Receipt {
    /// Returns `None` while the message has no outcome.
    fn outcome(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let outcome = locked(&self.0).as_mut().and_then(|receipt| receipt.now_or_never());
        outcome.map(|outcome| to_python(py, outcome)).transpose()
    }
}

/// Waits for many receipts at once.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Watcher(PerProcess<Watched>);

#[derive(Default)]
struct Watched {
    receipts: Mutex<FuturesUnordered<Pending>>,
    change: Arc<Change>,
}

#[derive(Default)]
struct Change(Notify);

impl Wake for Change {
    fn wake(self: Arc<Self>) {
        self.0.notify_one();
    }
}

#[pymethods]
impl Watcher {
    #[new]
    fn new() -> Self {
        Self(PerProcess::new())
    }

    fn add(&self, future: Py<PyAny>, receipt: &Receipt) {
        let watched = self.0.get_or_init(Watched::default);
        if let Some(receipt) = locked(&receipt.0).take() {
            locked(&watched.receipts).push(receipt.map(|outcome| (future, outcome)).boxed());
            watched.change.0.notify_one();
        }
    }

    /// Removes and returns the futures whose messages have their outcomes.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<(Py<PyAny>, Py<PyAny>)>> {
        let watched = self.0.get_or_init(Watched::default);
        let waker = Waker::from(Arc::clone(&watched.change));
        let mut ready = Vec::new();
        let mut receipts = locked(&watched.receipts);
        while let Poll::Ready(Some(entry)) = receipts.poll_next_unpin(&mut Context::from_waker(&waker)) {
            ready.push(entry);
        }
        drop(receipts);
        ready.into_iter().map(|(future, outcome)| Ok((future, to_python(py, outcome)?))).collect()
    }

    /// Waits until `take` may return more.
    fn changed(&self, blocking: bool) -> Call {
        let change = Arc::clone(&self.0.get_or_init(Watched::default).change);
        Call::new(blocking, async move {
            change.0.notified().await;
            Ok(())
        })
    }

    fn __len__(&self) -> usize {
        self.0.get().map_or(0, |watched| locked(&watched.receipts).len())
    }
}
