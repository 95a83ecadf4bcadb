//! [`Handler`]: a queue of calls from the Rust SDK to a Python function. `_handler.py` takes and answers them.

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use pyo3::IntoPyObjectExt as _;
use pyo3::prelude::*;
use quorate_client::{HandlerError, HandlerSlot};
use tokio::sync::{Notify, oneshot};

use crate::call::Call;
use crate::runtime::locked;

/// With this many jobs, the runtime's worker waits until Python has taken them, but at most for `BURST_PAUSE`.
const BURST_MIN: usize = 4;
const BURST_PAUSE: Duration = Duration::from_micros(200);

/// The exception of a handler.
#[derive(Debug)]
pub(crate) struct Raised {
    pub(crate) text: String,
    pub(crate) is_permanent: bool,
    retry_after: Option<Duration>,
}

impl Raised {
    fn plain(text: String) -> Self {
        Self { text, is_permanent: false, retry_after: None }
    }

    pub(crate) fn into_error(self) -> HandlerError {
        match self.retry_after {
            Some(delay) => HandlerError::retry_after(delay, self.text),
            None if self.is_permanent => HandlerError::permanent(self.text),
            None => self.text.into(),
        }
    }
}

/// The fields of Python's `Attempt`.
#[derive(IntoPyObject)]
struct AttemptFields(String, Option<String>, String, u32, Option<u32>);

type Conversion<R> = fn(&Bound<'_, PyAny>) -> PyResult<R>;
type Argument = Box<dyn FnOnce(Python<'_>) -> PyResult<Py<PyAny>> + Send>;
/// Passes on the outcome of a call. If it can't convert a result, it may be called again.
type Answer = Box<dyn FnMut(Result<&Bound<'_, PyAny>, Raised>) -> PyResult<()> + Send>;

#[pyclass(frozen, module = "quorate._core")]
#[derive(Clone)]
pub(crate) struct Handler(Arc<JobQueue>);

#[derive(Default)]
struct JobQueue {
    state: Mutex<QueueState>,
    /// An event loop takes the jobs instead of threads.
    is_for_loop: bool,
    wakes_thread: Condvar,
    wakes_loop: Notify,
    emptied: Condvar,
    next_id: AtomicU64,
}

#[derive(Default)]
struct QueueState {
    jobs: VecDeque<Arc<Job>>,
    /// The jobs whose coroutines the event loop must cancel.
    cancelled: Vec<u64>,
    is_announcing: bool,
    /// A thread was told to wake, and hasn't got the GIL yet. No other thread is woken until then, because it would
    /// only compete for the GIL with one that can do all the jobs.
    is_waking: bool,
    /// No thread has taken the wakeup yet.
    has_wakeup: bool,
    is_closed: bool,
}

struct Job {
    id: u64,
    state: Mutex<JobState>,
}

struct JobState {
    /// Empty once the function was called.
    argument: Option<Argument>,
    /// Empty once the function has ended.
    answer: Option<Answer>,
    /// Keeps a subscriber's slot and ordering key until the function has ended, even after its time limit.
    slot: Option<HandlerSlot>,
    is_on_loop: bool,
    is_cancelled: bool,
}

impl Handler {
    /// Calls the function with `argument`. Dropping the future cancels a coroutine, but a thread goes on.
    pub(crate) fn call<A, R>(
        &self,
        argument: A,
        convert: Conversion<R>,
    ) -> impl Future<Output = Result<R, Raised>> + Send + use<A, R>
    where
        A: for<'py> IntoPyObject<'py> + Send + 'static,
        R: Send + 'static,
    {
        let queue = Arc::clone(&self.0);
        async move {
            let (_waiter, outcome) = queue.submit(argument, convert);
            outcome.await
        }
    }

    /// Like [`Handler::call`], but fails after `limit`, unless the function is running in a thread.
    pub(crate) fn call_within<A, R>(
        &self,
        limit: Duration,
        argument: A,
        convert: Conversion<R>,
    ) -> impl Future<Output = Result<R, Raised>> + Send + use<A, R>
    where
        A: for<'py> IntoPyObject<'py> + Send + 'static,
        R: Send + 'static,
    {
        let queue = Arc::clone(&self.0);
        async move {
            let (waiter, outcome) = queue.submit(argument, convert);
            let mut outcome = pin!(outcome);
            match tokio::time::timeout(limit, &mut outcome).await {
                Ok(outcome) => outcome,
                Err(_) if waiter.cancel() => {
                    let seconds = (limit.as_secs_f64() * 1000.0).round() / 1000.0;
                    Err(Raised::plain(format!("TimeoutError: not done within {seconds} s")))
                }
                Err(_) => outcome.await,
            }
        }
    }
}

impl JobQueue {
    fn submit<A, R>(
        self: Arc<Self>,
        argument: A,
        convert: Conversion<R>,
    ) -> (Waiter, impl Future<Output = Result<R, Raised>>)
    where
        A: for<'py> IntoPyObject<'py> + Send + 'static,
        R: Send + 'static,
    {
        let (sender, outcome) = oneshot::channel();
        let mut sender = Some(sender);
        let answer: Answer = Box::new(move |result| {
            let outcome = match result {
                Ok(value) => Ok(convert(value)?),
                Err(raised) => Err(raised),
            };
            // The caller may have stopped waiting.
            let _ = sender.take().map(|sender| sender.send(outcome));
            Ok(())
        });
        let state = JobState {
            argument: Some(Box::new(move |py| argument.into_py_any(py))),
            answer: Some(answer),
            slot: HandlerSlot::current(),
            is_on_loop: false,
            is_cancelled: false,
        };
        let job = Arc::new(Job { id: self.next_id.fetch_add(1, Ordering::Relaxed), state: Mutex::new(state) });
        self.push(Arc::clone(&job));
        let outcome = async move {
            let Ok(outcome) = outcome.await else { return std::future::pending().await };
            outcome
        };
        (Waiter { queue: self, job }, outcome)
    }

    fn push(self: &Arc<Self>, job: Arc<Job>) {
        let mut state = locked(&self.state);
        if state.is_closed {
            return job.abandon();
        }
        state.jobs.push_back(job);
        if !std::mem::replace(&mut state.is_announcing, true) {
            tokio::spawn(Arc::clone(self).announce());
        }
    }

    /// Hands the jobs to Python together. Otherwise, each job and each answer would cost a switch between threads.
    async fn announce(self: Arc<Self>) {
        tokio::task::yield_now().await;
        let mut state = locked(&self.state);
        state.is_announcing = false;
        let is_burst = state.jobs.len() >= BURST_MIN;
        drop(state);
        if self.is_for_loop {
            self.wakes_loop.notify_one()
        } else {
            self.wake_thread(locked(&self.state))
        }
        if is_burst {
            // Answers don't wake a worker that waits here, so it finds them together.
            drop(self.emptied.wait_timeout_while(locked(&self.state), BURST_PAUSE, |state| !state.jobs.is_empty()));
        }
    }

    fn wake_thread(&self, mut state: MutexGuard<'_, QueueState>) {
        if !state.is_waking && !state.jobs.is_empty() {
            state.is_waking = true;
            state.has_wakeup = true;
            drop(state);
            self.wakes_thread.notify_one();
        }
    }

    fn sleep(&self) {
        let woken = self.wakes_thread.wait_while(locked(&self.state), |state| !state.has_wakeup && !state.is_closed);
        woken.unwrap_or_else(PoisonError::into_inner).has_wakeup = false;
    }
}

impl Job {
    /// Gives up a job that nothing will run, as after the end of an event loop. If it failed, so would every further
    /// one, and each would cost an attempt. So a subscriber stops, and any other caller waits for its own time limit.
    fn abandon(&self) {
        let mut state = locked(&self.state);
        if let (Some(mut answer), Some(slot)) = (state.answer.take(), state.slot.take()) {
            slot.resign();
            let _ = answer(Err(Raised::plain("the handler is closed".to_owned())));
        }
    }
}

/// The Rust SDK's side of a job. Dropping it cancels the job.
struct Waiter {
    queue: Arc<JobQueue>,
    job: Arc<Job>,
}

impl Waiter {
    /// Returns false if that is too late, because the function has ended or runs in a thread.
    fn cancel(&self) -> bool {
        let mut state = locked(&self.job.state);
        if state.answer.is_none() || std::mem::replace(&mut state.is_cancelled, true) {
            return false;
        }
        if state.argument.take().is_some() {
            state.answer = None;
            state.slot = None;
            return true;
        }
        let is_on_loop = state.is_on_loop;
        drop(state);
        if is_on_loop {
            locked(&self.queue.state).cancelled.push(self.job.id);
            self.queue.wakes_loop.notify_one();
        }
        is_on_loop
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        self.cancel();
    }
}

#[pymethods]
impl Handler {
    #[new]
    fn new(is_for_loop: bool) -> Self {
        Self(Arc::new(JobQueue { is_for_loop, ..JobQueue::default() }))
    }

    /// Blocks until there is a job for this thread. Returns `None` after `close`.
    fn take(&self, py: Python<'_>) -> Option<Invocation> {
        let mut state = locked(&self.0.state);
        while state.jobs.is_empty() && !state.is_closed {
            drop(state);
            py.detach(|| self.0.sleep());
            state = locked(&self.0.state);
            state.is_waking = false;
        }
        let job = state.jobs.pop_front()?;
        let is_last = state.jobs.is_empty();
        self.0.wake_thread(state);
        if is_last {
            self.0.emptied.notify_one();
        }
        Some(Invocation(job))
    }

    /// Gives an event loop the number of jobs to take, and the ids of those to cancel. Gives `None` after `close`.
    fn events(&self) -> Call {
        let queue = Arc::clone(&self.0);
        Call::new(false, async move {
            loop {
                {
                    let mut state = locked(&queue.state);
                    let count = if queue.is_for_loop { state.jobs.len() } else { 0 };
                    if count > 0 || !state.cancelled.is_empty() {
                        return Ok(Some((count, std::mem::take(&mut state.cancelled))));
                    }
                    if state.is_closed {
                        return Ok(None);
                    }
                }
                queue.wakes_loop.notified().await;
            }
        })
    }

    fn close(&self) {
        let mut state = locked(&self.0.state);
        state.is_closed = true;
        state.jobs.drain(..).for_each(|job| job.abandon());
        self.0.wakes_thread.notify_all();
        self.0.wakes_loop.notify_one();
    }
}

/// Python's side of a job.
#[pyclass(frozen, module = "quorate._core")]
pub(crate) struct Invocation(Arc<Job>);

#[pymethods]
impl Invocation {
    #[getter]
    fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the argument, or `None` if the job was cancelled meanwhile.
    fn start(&self, py: Python<'_>) -> PyResult<Option<Py<PyAny>>> {
        let argument = locked(&self.0.state).argument.take();
        argument.map(|convert| convert(py)).transpose()
    }

    /// Returns `None` unless the job is the running handler of a subscription's message.
    fn attempt(&self) -> Option<AttemptFields> {
        let attempt = locked(&self.0.state).slot.as_ref()?.attempt().clone();
        let label = attempt.label().map(str::to_owned);
        let message_id = attempt.message_id.to_string();
        Some(AttemptFields(attempt.subscription().to_owned(), label, message_id, attempt.number, attempt.left))
    }

    /// Says that the job goes on as a coroutine. Returns false if it is cancelled already.
    fn enter_loop(&self) -> bool {
        let mut state = locked(&self.0.state);
        state.is_on_loop = true;
        state.slot.iter().for_each(|slot| slot.set_cancellable(true));
        !state.is_cancelled
    }

    fn succeed(&self, result: &Bound<'_, PyAny>) -> PyResult<()> {
        // The conversion may run Python code, so the lock isn't held meanwhile.
        let Some(mut answer) = locked(&self.0.state).answer.take() else { return Ok(()) };
        let answered = answer(Ok(result));
        let mut state = locked(&self.0.state);
        match answered {
            Ok(()) => state.slot = None,
            Err(_) => state.answer = Some(answer),
        }
        answered
    }

    /// Reports an exception. Returns true if the caller should log it, which is needless after a cancellation.
    fn fail(&self, text: String, is_permanent: bool, retry_after: Option<f64>) -> PyResult<bool> {
        let retry_after = retry_after.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
        let mut state = locked(&self.0.state);
        if let Some(slot) = state.slot.take().filter(|_| !state.is_cancelled) {
            slot.mark_error_logged();
        }
        if let Some(mut answer) = state.answer.take() {
            answer(Err(Raised { text, is_permanent, retry_after }))?;
        }
        Ok(!state.is_cancelled)
    }
}

impl Drop for Invocation {
    fn drop(&mut self) {
        self.0.abandon();
    }
}
