//! [`Background`]: the one way to run work that no request waits for (docs/design/background-work.md).
//!
//! Each task has a name. A panic is logged and counted, and then restarts the task or stops the node. A task passes the
//! result of each attempt to [`report`], and a failure that lasts becomes a warning, a metric and a finding.

mod failures;
#[cfg(test)]
mod tests;

use std::any::Any;
use std::fmt::Display;
use std::ops::Range;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use backon::{BackoffBuilder, ExponentialBackoff, ExponentialBuilder};
use futures::FutureExt;
use futures::future::BoxFuture;
use quorate_consensus::RaftGroups;
use quorate_model::Reason;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, sleep_until, timeout_at};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::error::ApiError;
use super::failure::{FailureSignal, NodeFailure};
use super::gate::Gate;
use super::metrics::tasks::TaskMetrics;

pub(crate) use self::failures::{Failures, RETRY_INTERVAL_MAX};

/// The pause after a task's first panic. It doubles with each further one.
const RESTART_PAUSE: Duration = Duration::from_secs(1);
/// The longest pause after panics, or after failed passes of a periodic task.
const PAUSE_MAX: Duration = Duration::from_secs(15);
/// After this long without a panic, the pause is the shortest again.
const STABLE_AFTER: Duration = Duration::from_secs(60);

/// One pass of a periodic task, or the work for one of its subjects.
pub(crate) type Attempt<'a> = BoxFuture<'a, Result<(), ApiError>>;

/// When a task of [`Background::repeat`] makes its next pass.
pub(crate) enum Next {
    At(Instant),
    /// The task ends.
    Never,
}

/// When a task of [`Background::follow`] makes its next pass. A change that happened during the last pass wakes the
/// task at once, so none is missed.
pub(crate) enum Wake {
    At(Instant),
    OnChange,
    OnChangeOrAt(Instant),
    /// The task ends.
    Never,
}

/// The pauses between attempts. The first is the start of a range, and each further one doubles, up to the range's end.
pub(crate) struct Pauses {
    range: Range<Duration>,
    backoff: ExponentialBackoff,
}

/// Starts the background tasks of one node. Clones share the tasks and their failures.
#[derive(Clone)]
pub struct Background {
    tracker: TaskTracker,
    alarm: FailureSignal,
    failures: Arc<Failures>,
    /// The runtime on which tasks run; `None` stands for the runtime of the code that starts them.
    runtime: Option<Handle>,
    /// If set, tasks begin only once this is open.
    gate: Option<Gate>,
    stop: CancellationToken,
}

#[derive(Clone)]
struct Task {
    name: &'static str,
    failures: Arc<Failures>,
}

tokio::task_local! {
    static TASK: Task;
}

impl Next {
    pub(crate) fn after(pause: Duration) -> Self {
        Self::At(Instant::now() + pause)
    }
}

impl Wake {
    /// Wakes the task at the next change. If it `has_work`, it is also woken after `pause`.
    pub(crate) fn polling_if(has_work: bool, pause: Duration) -> Self {
        if has_work { Self::OnChangeOrAt(Instant::now() + pause) } else { Self::OnChange }
    }
}

impl Pauses {
    pub(crate) fn new(range: Range<Duration>) -> Self {
        let builder = ExponentialBuilder::new().with_min_delay(range.start).with_max_delay(range.end);
        Self { range, backoff: builder.without_max_times().build() }
    }

    pub(crate) fn next_pause(&mut self) -> Duration {
        self.backoff.next().unwrap_or(self.range.end)
    }

    /// Makes the next pause the shortest again.
    pub(crate) fn reset(&mut self) {
        *self = Self::new(self.range.clone());
    }
}

impl Background {
    /// Tasks run on the runtime that starts them, until `stop` is cancelled.
    pub(crate) fn new(metrics: TaskMetrics, alarm: FailureSignal, stop: CancellationToken) -> Self {
        let failures = Arc::new(Failures::new(metrics));
        Self { tracker: TaskTracker::new(), alarm, failures, runtime: None, gate: None, stop }
    }

    /// A runner whose tasks begin once `gate` is open.
    pub(crate) fn behind(&self, gate: &Gate) -> Self {
        Self { gate: Some(gate.clone()), ..self.clone() }
    }

    /// A runner whose tasks run on `runtime`.
    pub(crate) fn on(&self, runtime: &Handle) -> Self {
        Self { runtime: Some(runtime.clone()), ..self.clone() }
    }

    /// A runner whose tasks end when `stop` is cancelled, instead of when the node stops.
    #[must_use]
    pub fn until(&self, stop: CancellationToken) -> Self {
        Self { stop, ..self.clone() }
    }

    pub(crate) fn failures(&self) -> &Failures {
        &self.failures
    }

    /// Logs and counts a panic in a task of the Raft groups like one in a task of this runner.
    pub(crate) fn observe_panics_of(&self, groups: &RaftGroups) {
        let failures = Arc::clone(&self.failures);
        groups.observe_panics(move |task, message| failures.note_panic(task, message));
    }

    /// Waits until all tasks have ended.
    pub(crate) async fn ended(&self) {
        self.tracker.close();
        self.tracker.wait().await;
    }

    /// Runs a task. After a panic and a pause, `run` starts it again with another clone of `context`.
    pub fn spawn<C, F>(&self, name: &'static str, context: C, run: impl Fn(C) -> F + Send + 'static)
    where
        C: Clone + Send + 'static,
        F: Future<Output = ()> + Send + 'static,
    {
        self.start(name, restarting(Box::new(move || run(context.clone()).boxed())));
    }

    /// Runs a task that can't be started again. Its panic stops the node.
    pub fn spawn_once(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let work = work.boxed();
        let alarm = self.alarm.clone();
        let guarded = async move {
            if let Some(message) = panic_of(work).await {
                alarm.raise(NodeFailure::new(Reason::Internal, format!("the task {name} panicked: {message}")));
            }
        };
        self.start(name, guarded.boxed());
    }

    /// Runs a worker that isn't restarted here, because its owner starts another when it has ended. After a panic, the
    /// worker ends only after a pause, so that a repeated panic can't become a busy loop.
    pub(crate) fn spawn_worker(&self, name: &'static str, work: BoxFuture<'static, ()>) -> JoinHandle<()> {
        let guarded = async move {
            if panic_of(work).await.is_some() {
                sleep(RESTART_PAUSE).await;
            }
        };
        self.start(name, guarded.boxed())
    }

    /// Runs `pass` once in each period, and less often while it fails. Each pass gets the state `S` that the previous
    /// one has left. After a panic, that state is the default again.
    pub fn every<C, S>(
        &self,
        name: &'static str,
        period: Duration,
        context: C,
        pass: for<'a> fn(&'a C, &'a mut S) -> BoxFuture<'a, Result<(), ApiError>>,
    ) where
        C: Clone + Send + Sync + 'static,
        S: Default + Send + 'static,
    {
        self.spawn(name, context, move |context| async move {
            let mut state = S::default();
            let mut pauses = Pauses::new(period..PAUSE_MAX.max(period));
            let mut ticks = interval_at(Instant::now() + period, period);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                ticks.tick().await;
                let result = pass(&context, &mut state).await;
                report("", &result);
                if result.as_ref().is_err_and(is_failure) {
                    ticks.reset_after(pauses.next_pause());
                } else {
                    pauses.reset();
                }
            }
        });
    }

    /// Runs `pass` after `first_pause`, and then at the time that each pass returns. A panic resets its state.
    ///
    /// Unlike with [`Self::every`], a failure doesn't slow the task down, and the pass calls [`report`] itself.
    pub(crate) fn repeat<C, S>(
        &self,
        name: &'static str,
        first_pause: Duration,
        context: C,
        pass: for<'a> fn(&'a C, &'a mut S) -> BoxFuture<'a, Next>,
    ) where
        C: Clone + Send + Sync + 'static,
        S: Default + Send + 'static,
    {
        self.spawn(name, context, move |context| async move {
            let mut state = S::default();
            if !first_pause.is_zero() {
                sleep(first_pause).await;
            }
            while let Next::At(time) = pass(&context, &mut state).await {
                sleep_until(time).await;
            }
        });
    }

    /// Like [`Self::repeat`], for a task that a change of a watched value can wake, such as a new cluster map. The
    /// first pass runs at once. The task ends if it waits for a change, and the value's sender is gone.
    pub(crate) fn follow<C, S, T>(
        &self,
        name: &'static str,
        changes: watch::Receiver<T>,
        context: C,
        pass: for<'a> fn(&'a C, &'a mut S) -> BoxFuture<'a, Wake>,
    ) where
        C: Clone + Send + Sync + 'static,
        S: Default + Send + 'static,
        T: Send + Sync + 'static,
    {
        self.spawn(name, (context, changes), move |(context, mut changes)| async move {
            let mut state = S::default();
            loop {
                changes.mark_unchanged();
                let wake = pass(&context, &mut state).await;
                let changed = match wake {
                    Wake::At(time) => sleep_until(time).map(Ok).await,
                    Wake::OnChange => changes.changed().await,
                    Wake::OnChangeOrAt(time) => timeout_at(time, changes.changed()).await.unwrap_or(Ok(())),
                    Wake::Never => return,
                };
                if changed.is_err() {
                    return;
                }
            }
        });
    }

    fn start(&self, name: &'static str, work: BoxFuture<'static, ()>) -> JoinHandle<()> {
        self.failures.register(name);
        let task = Task { name, failures: Arc::clone(&self.failures) };
        let work = match self.gate.clone() {
            Some(gate) => async move { gate.opened().await }.then(|()| work).boxed(),
            None => work,
        };
        let work = TASK.scope(task, self.stop.clone().run_until_cancelled_owned(work)).map(drop);
        match &self.runtime {
            Some(runtime) => self.tracker.spawn_on(work, runtime),
            None => self.tracker.spawn(work),
        }
    }
}

/// Reports the result of the calling task's attempt for a subject, such as a partition. A success clears the earlier
/// failures of that subject.
pub fn report<T>(subject: impl Display, result: &Result<T, ApiError>) {
    let cause = result.as_ref().err().filter(|error| is_failure(error)).map(ApiError::message);
    report_cause(&subject, cause);
}

/// Like [`report`], for a task with errors of another type. `cause` is the error's text, or `None` for a success.
pub(crate) fn report_cause(subject: &dyn Display, cause: Option<&str>) {
    // Outside a background task, this does nothing: a request that runs the same code returns the error to its caller.
    _ = TASK.try_with(|task| task.failures.note(task.name, subject, cause));
}

/// Whether an error needs an operator if it lasts. Other errors end by themselves, as an election does, or have a
/// finding of their own in `quorate diagnose`.
pub(crate) fn is_failure(error: &ApiError) -> bool {
    !error.is_about_leadership()
        && !matches!(error.reason(), Reason::Draining | Reason::NotYetSupported | Reason::QueueFull)
}

/// Makes an attempt for one of the calling task's subjects, and reports it. A panic or a hang affects no other subject.
pub(crate) async fn attempt(subject: impl Display, timeout: Duration, work: Attempt<'_>) {
    match AssertUnwindSafe(tokio::time::timeout(timeout, work)).catch_unwind().await {
        Ok(Ok(result)) => report(subject, &result),
        Ok(Err(_)) => report_cause(&subject, Some(&format!("it didn't finish within {timeout:?}"))),
        Err(panic) => drop(note_panic(&*panic)),
    }
}

/// Calls `work` for one of the calling task's subjects. If it panics, this counts the panic and returns `None`.
pub(crate) fn catching<T>(work: impl FnOnce() -> T) -> Option<T> {
    std::panic::catch_unwind(AssertUnwindSafe(work)).map_err(|panic| note_panic(&*panic)).ok()
}

/// Spawns a short-lived part of a request or of another task. It has no name and isn't restarted. Its owner sees a
/// panic as a closed channel, or as an error of the handle.
pub(crate) fn spawn_scoped<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    spawn_scoped_on(&Handle::current(), work)
}

/// Like [`spawn_scoped`], on another runtime.
#[allow(clippy::disallowed_methods, reason = "the only spawn outside the runner")]
pub(crate) fn spawn_scoped_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    runtime.spawn(work)
}

/// Runs the future that `make` returns, and after each panic a new one, until one ends normally.
fn restarting(make: Box<dyn Fn() -> BoxFuture<'static, ()> + Send>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut pauses = Pauses::new(RESTART_PAUSE..PAUSE_MAX);
        loop {
            let started = Instant::now();
            let work = catching(&make);
            if let Some(work) = work
                && panic_of(work).await.is_none()
            {
                return;
            }
            if started.elapsed() >= STABLE_AFTER {
                pauses.reset();
            }
            sleep(pauses.next_pause()).await;
        }
    })
}

/// Runs `work`, and returns the message of its panic.
async fn panic_of(work: BoxFuture<'static, ()>) -> Option<String> {
    let panic = AssertUnwindSafe(work).catch_unwind().await.err()?;
    Some(note_panic(&*panic))
}

fn note_panic(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<&str>().copied().or_else(|| panic.downcast_ref::<String>().map(String::as_str));
    let message = text.unwrap_or("no message").to_owned();
    _ = TASK.try_with(|task| task.failures.note_panic(task.name, &message));
    message
}
