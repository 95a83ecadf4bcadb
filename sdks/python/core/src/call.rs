//! [`Call`]: a future of the Rust SDK that a thread waits for, or a coroutine awaits.

use std::any::TypeId;
use std::cell::RefCell;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, maybe_done};
use futures::{FutureExt as _, TryFutureExt as _};
use pyo3::IntoPyObjectExt as _;
use pyo3::exceptions::{PyRuntimeError, PyStopIteration};
use pyo3::prelude::*;

use crate::error::Failure;
use crate::logging;
use crate::runtime::{self, Process, Runtime, locked};
use crate::wakeups::TaskWaker;

/// How often a blocked thread lets Python run its signal handlers.
const SIGNAL_INTERVAL: Duration = Duration::from_millis(100);

type Conversion = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;

type WaitingCall = Arc<Mutex<dyn Future<Output = ()> + Send + Unpin>>;

thread_local! {
    /// The waker of all blocking calls of this thread.
    static SLEEPER: Arc<Sleeper> = Arc::new(Sleeper { thread: thread::current(), is_woken: AtomicBool::new(false) });
    /// The calls that the running signal handler has interrupted. The handler's own calls poll them too, because they
    /// may hold a lock that those need, as when the handler closes the client.
    static INTERRUPTED: RefCell<Vec<WaitingCall>> = const { RefCell::new(Vec::new()) };
}

/// The future is polled on the caller's thread, in the runtime's context. It must not take the GIL.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Call {
    /// Empty while the call is polled, and after its end.
    work: Mutex<Option<Work<Conversion>>>,
    is_blocking: bool,
}

struct Work<T> {
    future: Option<BoxFuture<'static, Result<T, Failure>>>,
    runtime: &'static Runtime,
    process: Process,
}

impl<T: Send + 'static> Work<T> {
    fn new(future: BoxFuture<'static, Result<T, Failure>>) -> Self {
        Self { future: Some(future), runtime: runtime::current(), process: Process::current() }
    }

    fn wait(mut self, py: Python<'_>) -> PyResult<T> {
        let sleeper = SLEEPER.with(Arc::clone);
        if let Poll::Ready(outcome) = self.poll_unpin(&mut Context::from_waker(&Arc::clone(&sleeper).into())) {
            return finish(py, outcome);
        }
        let runtime = self.runtime;
        let own = Arc::new(Mutex::new(maybe_done(self)));
        let outcome = || Pin::new(&mut *locked(&own)).take_output();
        let mut calls = INTERRUPTED.with_borrow(Vec::clone);
        calls.push(own.clone());
        loop {
            let outer_calls = INTERRUPTED.replace(calls);
            let handled = py.check_signals();
            calls = INTERRUPTED.replace(outer_calls);
            handled?;
            let poll = || py.detach(|| sleeper.poll_until_last_ends(&calls, runtime));
            if let Some(outcome) = outcome().or_else(|| poll().then(outcome).flatten()) {
                return finish(py, outcome);
            }
        }
    }
}

impl<T> Future for Work<T> {
    type Output = Result<T, Failure>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        if self.process != Process::current() {
            return Poll::Ready(Err(PyRuntimeError::new_err("this call belongs to the parent process").into()));
        }
        let _context = self.runtime.handle().enter();
        self.future.as_mut().map_or(Poll::Pending, |future| future.poll_unpin(context))
    }
}

impl<T> Drop for Work<T> {
    fn drop(&mut self) {
        let _context = self.runtime.handle().enter();
        self.process.discard(self.future.take());
    }
}

struct Sleeper {
    thread: Thread,
    is_woken: AtomicBool,
}

impl Sleeper {
    /// Polls the calls after each wakeup. Returns false if Python's signal handlers are due first.
    fn poll_until_last_ends(self: &Arc<Self>, calls: &[WaitingCall], runtime: &Runtime) -> bool {
        let waker = Waker::from(Arc::clone(self));
        let until = Instant::now() + SIGNAL_INTERVAL;
        while let Some(rest) = until.checked_duration_since(Instant::now()) {
            if !self.is_woken.swap(false, Ordering::Acquire) {
                thread::park_timeout(rest);
                continue;
            }
            let _no_fork = runtime.delay_forks();
            let mut has_ended = false;
            for call in calls {
                has_ended = locked(call).poll_unpin(&mut Context::from_waker(&waker)).is_ready();
            }
            if has_ended {
                return true;
            }
        }
        false
    }
}

impl Wake for Sleeper {
    fn wake(self: Arc<Self>) {
        self.is_woken.store(true, Ordering::Release);
        self.thread.unpark();
    }
}

impl Call {
    /// Unlike [`Link::call`](crate::client::Link::call), this call outlasts the closing of its client.
    pub(crate) fn new<T>(is_blocking: bool, future: impl Future<Output = Result<T, Failure>> + Send + 'static) -> Self
    where
        T: for<'py> IntoPyObject<'py> + Send + 'static,
    {
        let conversion = |value: T| -> Conversion {
            // PyO3 would convert `()` to an empty tuple.
            let is_unit = TypeId::of::<T>() == TypeId::of::<()>();
            Box::new(move |py| if is_unit { Ok(py.None()) } else { value.into_py_any(py) })
        };
        Self { work: Mutex::new(Some(Work::new(future.map_ok(conversion).boxed()))), is_blocking }
    }

    fn take(&self) -> PyResult<Work<Conversion>> {
        let work = locked(&self.work).take();
        work.ok_or_else(|| PyRuntimeError::new_err("this call has ended, or belongs to another thread"))
    }
}

/// Waits for a future as a blocking call does.
pub(crate) fn block_on<T: Send + 'static>(
    py: Python<'_>,
    future: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> PyResult<T> {
    Work::new(future.boxed()).wait(py)
}

fn finish<T>(py: Python<'_>, outcome: Result<T, Failure>) -> PyResult<T> {
    // The lines that a call has logged come before anything that its caller does next.
    logging::deliver(py)?;
    Ok(outcome?)
}

#[pymethods]
impl Call {
    /// Blocks until the call ends. An exception of a signal handler, such as `KeyboardInterrupt`, cancels it.
    pub(crate) fn wait(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        self.take()?.wait(py)?(py)
    }

    fn __await__(this: Py<Self>) -> Py<Self> {
        this
    }

    /// Yields an asyncio future that is done when the call can go on.
    fn __next__(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if self.is_blocking {
            return Err(PyStopIteration::new_err((self.wait(py)?,)));
        }
        let mut work = self.take()?;
        let waker = Arc::new(TaskWaker::default());
        if let Poll::Ready(outcome) = work.poll_unpin(&mut Context::from_waker(&Arc::clone(&waker).into())) {
            return Err(PyStopIteration::new_err((finish(py, outcome)?(py)?,)));
        }
        let future = waker.future(py)?;
        *locked(&self.work) = Some(work);
        Ok(future)
    }

    /// Python calls this when the awaiting task is cancelled.
    fn throw(&self, error: Bound<'_, PyAny>) -> PyResult<()> {
        self.close();
        Err(PyErr::from_value(error))
    }

    fn close(&self) {
        let work = locked(&self.work).take();
        drop(work);
    }
}
