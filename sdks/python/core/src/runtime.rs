//! The Tokio runtime of this process, and values that a forked child must leave alone.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, RwLock, RwLockReadGuard, RwLockWriteGuard, mpsc};
use std::time::SystemTime;

use pyo3::exceptions::PyRuntimeError;
use pyo3::prelude::*;
use tokio::runtime::{Builder, Handle};

use crate::error::Failure;

/// The number of forks between the first process and this one.
static FORKS: AtomicU32 = AtomicU32::new(0);
static RUNTIME: PerProcess<&'static Runtime> = PerProcess::new();

thread_local! {
    /// Saves several system calls for each message. The guard sees every fork, also one that Python doesn't know of.
    static PROCESS_ID: RefCell<(forkguard::Guard, u32)> = RefCell::new((forkguard::new(), std::process::id()));
    /// Saves a lock on each call.
    static KNOWN_RUNTIME: Cell<Option<(Process, &'static Runtime)>> = const { Cell::new(None) };
    static PAUSE: RefCell<Option<Pause>> = const { RefCell::new(None) };
}

/// Identifies a process. The id alone could be that of a dead ancestor. The count alone would miss the forks of a
/// server such as uWSGI, which doesn't run Python's hooks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Process {
    id: u32,
    forks: u32,
}

impl Process {
    pub(crate) fn current() -> Self {
        let id = PROCESS_ID.with_borrow_mut(|(guard, id)| {
            if guard.detected_fork() {
                *id = std::process::id();
            }
            *id
        });
        Self { id, forks: FORKS.load(Ordering::Relaxed) }
    }

    /// Drops a value that this process made, unless the caller is a forked child. There, a destructor could wait for a
    /// thread that doesn't exist, or unregister a socket from the poller that the child shares with its parent.
    pub(crate) fn discard<T>(self, value: T) {
        if self != Self::current() {
            let _leaked = std::mem::ManuallyDrop::new(value);
        }
    }
}

/// A value that belongs to the process that made it. A forked child neither uses nor drops its parent's value.
pub(crate) struct PerProcess<T>(Mutex<Option<(Process, Arc<T>)>>);

impl<T> PerProcess<T> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(None))
    }

    pub(crate) fn get(&self) -> Option<Arc<T>> {
        self.own().as_ref().map(|(_, value)| Arc::clone(value))
    }

    /// `make` runs under a lock, so it must not call Python.
    pub(crate) fn get_or_try_init<E>(&self, make: impl FnOnce() -> Result<T, E>) -> Result<Arc<T>, E> {
        let mut slot = self.own();
        if let Some((_, value)) = &*slot {
            return Ok(Arc::clone(value));
        }
        let value = Arc::new(make()?);
        *slot = Some((Process::current(), Arc::clone(&value)));
        Ok(value)
    }

    pub(crate) fn get_or_init(&self, make: impl FnOnce() -> T) -> Arc<T> {
        let Ok(value) = self.get_or_try_init(|| Ok::<_, Infallible>(make()));
        value
    }

    pub(crate) fn take(&self) -> Option<Arc<T>> {
        self.own().take().map(|(_, value)| value)
    }

    fn own(&self) -> MutexGuard<'_, Option<(Process, Arc<T>)>> {
        let mut slot = locked(&self.0);
        if let Some((maker, inherited)) = slot.take_if(|(maker, _)| *maker != Process::current()) {
            maker.discard(inherited);
        }
        slot
    }
}

impl<T> Default for PerProcess<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Drop for PerProcess<T> {
    fn drop(&mut self) {
        if let Some((maker, value)) = self.0.get_mut().unwrap_or_else(PoisonError::into_inner).take() {
            let _context = (maker == Process::current()).then(|| current().handle().enter());
            maker.discard(value);
        }
    }
}

pub(crate) struct Runtime {
    tokio: tokio::runtime::Runtime,
    /// A thread shares this lock while it polls a call without the GIL, and a fork excludes all such threads.
    polling: RwLock<()>,
}

impl Runtime {
    fn start() -> &'static Self {
        // One worker wakes no other, which keeps a call's latency low, and a fork has only this worker to pause.
        let mut builder = Builder::new_multi_thread();
        builder.worker_threads(1).thread_name("quorate").on_thread_start(seed_random_numbers).enable_all();
        let tokio = builder.build().expect("the process has the threads and file descriptors for a client");
        Box::leak(Box::new(Self { tokio, polling: RwLock::default() }))
    }

    pub(crate) fn handle(&self) -> &Handle {
        self.tokio.handle()
    }

    pub(crate) fn delay_forks(&self) -> RwLockReadGuard<'_, ()> {
        self.polling.read().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Returns the runtime of this process, which starts on first use. Its worker never takes the GIL.
pub(crate) fn current() -> &'static Runtime {
    let process = Process::current();
    if let Some((owner, runtime)) = KNOWN_RUNTIME.get()
        && owner == process
    {
        return runtime;
    }
    seed_random_numbers();
    let runtime = *RUNTIME.get_or_init(Runtime::start);
    KNOWN_RUNTIME.set(Some((process, runtime)));
    runtime
}

pub(crate) fn handle() -> Handle {
    current().handle().clone()
}

/// Forked children inherit the state of the generator, and would all choose the same ids for their requests.
fn seed_random_numbers() {
    fastrand::seed(RandomState::new().hash_one((std::process::id(), SystemTime::now())));
}

/// Calls Python in a thread of its own. The call goes on if this future is dropped.
pub(crate) async fn attach_blocking<T: Send + 'static>(
    work: impl FnOnce(Python<'_>) -> PyResult<T> + Send + 'static,
) -> Result<T, Failure> {
    match handle().spawn_blocking(|| Python::try_attach(work)).await {
        Ok(Some(outcome)) => Ok(outcome?),
        Ok(None) => Err(Failure::closed("the interpreter is exiting")),
        Err(panic) => Err(PyRuntimeError::new_err(panic.to_string()).into()),
    }
}

/// Keeps the core's threads out of its code, so that a child inherits no held lock. Dropping it resumes them.
struct Pause {
    _callers: RwLockWriteGuard<'static, ()>,
    _worker: mpsc::Sender<()>,
    process: Process,
}

#[pyfunction]
pub(crate) fn before_fork(py: Python<'_>) {
    let Some(runtime) = RUNTIME.get().as_deref().copied() else { return };
    py.detach(|| {
        let callers = runtime.polling.write().unwrap_or_else(PoisonError::into_inner);
        let (report_pause, paused) = mpsc::channel::<()>();
        let (resume, resumed) = mpsc::channel();
        // Each side signals by dropping its sender.
        runtime.tokio.spawn(async move {
            drop(report_pause);
            let _ = resumed.recv();
        });
        let _ = paused.recv();
        PAUSE.set(Some(Pause { _callers: callers, _worker: resume, process: Process::current() }));
    });
}

#[pyfunction]
pub(crate) fn after_fork(in_child: bool) {
    FORKS.fetch_add(in_child.into(), Ordering::Relaxed);
    if let Some(pause) = PAUSE.take() {
        pause.process.discard(pause);
    }
}

/// Locks a mutex even after a panic, which has already reached its caller as an exception.
pub(crate) fn locked<T: ?Sized>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
