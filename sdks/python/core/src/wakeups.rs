//! Wakes the tasks of an event loop from any thread, without the GIL. `_wakeups.py` is the loop's side.

use std::sync::{Arc, Condvar, Mutex, PoisonError, Weak};
use std::task::Wake;
use std::time::Duration;
#[cfg(unix)]
use std::{io::Read as _, io::Write as _, os::fd::AsRawFd as _, os::unix::net::UnixStream};

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;

use crate::runtime::locked;

/// The asyncio futures of one event loop whose calls can go on.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Wakeups(Arc<ReadyFutures>);

struct ReadyFutures {
    futures: Mutex<Vec<Py<PyAny>>>,
    filled: Condvar,
    /// A byte from the first socket to the second announces that `futures` is no longer empty.
    #[cfg(unix)]
    sockets: (UnixStream, UnixStream),
}

impl ReadyFutures {
    fn push(&self, future: Py<PyAny>) {
        let mut futures = locked(&self.futures);
        futures.push(future);
        if futures.len() == 1 {
            drop(futures);
            // The write fails only if the socket is full of earlier announcements.
            #[cfg(unix)]
            let _ = (&self.sockets.0).write(&[0]);
            self.filled.notify_one();
        }
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        #[cfg(unix)]
        let sockets = UnixStream::pair()?;
        #[cfg(unix)]
        sockets.0.set_nonblocking(true).and(sockets.1.set_nonblocking(true))?;
        Ok(Self(Arc::new(ReadyFutures {
            futures: Mutex::default(),
            filled: Condvar::new(),
            #[cfg(unix)]
            sockets,
        })))
    }

    #[cfg(unix)]
    fn fileno(&self) -> i32 {
        self.0.sockets.1.as_raw_fd()
    }

    fn take(&self) -> Vec<Py<PyAny>> {
        // Read first, or the announcement of a later future could be lost.
        #[cfg(unix)]
        let _ = (&self.0.sockets.1).read(&mut [0; 64]);
        std::mem::take(&mut locked(&self.0.futures))
    }

    /// Like `take`, but waits up to a second for a future.
    fn wait(&self, py: Python<'_>) -> Vec<Py<PyAny>> {
        py.detach(|| {
            let futures = locked(&self.0.futures);
            let waited = self.0.filled.wait_timeout_while(futures, Duration::from_secs(1), |all| all.is_empty());
            drop(waited.unwrap_or_else(PoisonError::into_inner));
        });
        self.take()
    }
}

/// The waker of one poll of a call.
#[derive(Default)]
pub(crate) struct TaskWaker(Mutex<TaskState>);

#[derive(Default)]
enum TaskState {
    #[default]
    Polling,
    Waiting(Weak<ReadyFutures>, Py<PyAny>),
    Woken,
}

impl TaskWaker {
    /// Returns a future of the running loop, which is done once this waker has been woken.
    pub(crate) fn future(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        static NEW_FUTURE: PyOnceLock<Py<PyAny>> = PyOnceLock::new();
        let made = NEW_FUTURE.import(py, "quorate._wakeups", "new_future")?.call0()?;
        let (wakeups, future): (Bound<'_, Wakeups>, Py<PyAny>) = made.extract()?;
        let mut state = locked(&self.0);
        if matches!(*state, TaskState::Woken) {
            wakeups.get().0.push(future.clone_ref(py));
        } else {
            *state = TaskState::Waiting(Arc::downgrade(&wakeups.get().0), future.clone_ref(py));
        }
        Ok(future)
    }
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        let state = std::mem::replace(&mut *locked(&self.0), TaskState::Woken);
        if let TaskState::Waiting(ready, future) = state
            && let Some(ready) = ready.upgrade()
        {
            ready.push(future);
        }
    }
}
