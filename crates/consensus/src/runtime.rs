//! openraft's runtime: tokio, with three differences.
//!
//! Randomness comes from `fastrand`, whose per-thread generator the simulation seeds (docs/design/builds.md). The
//! channels are smaller than tokio's, which saves cache misses with many groups (docs/design/raft.md). The tasks
//! spawned at a group's start are recorded, so that the supervisor can abort a hung group.

pub(crate) mod queue;
pub(crate) mod watch;

use std::convert::Infallible;
use std::future::Future;
use std::task::Poll;
use std::time::Duration;

use openraft_rt::{AsyncRuntime, OptionalSend};
use openraft_rt_tokio::TokioRuntime;

use crate::watchdog::CoreTasks;

/// Moves the calling task to the end of the run queue. Unlike `yield_now`, it waits neither for a poll of the I/O
/// driver nor for tasks that become ready later.
pub(crate) async fn after_ready_tasks() {
    let mut has_waited = false;
    std::future::poll_fn(|context| {
        if std::mem::replace(&mut has_waited, true) {
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Ends the process if a Raft task panics. A release build rebuilds the group instead, which would hide the fault from
/// a test. Panics that a test has planted pass.
#[cfg(debug_assertions)]
fn abort_on_panic<T: Future>(task: T) -> impl Future<Output = T::Output> {
    use futures::FutureExt as _;
    std::panic::AssertUnwindSafe(task).catch_unwind().map(|outcome| {
        outcome.unwrap_or_else(|panic| {
            let text = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref().copied());
            let text = text.unwrap_or_default();
            // A timer panics if it is polled while its runtime shuts down.
            if text != "planted" && !text.contains("being shutdown") && quorate_model::sabotage::warning().is_none() {
                // The test harness captures the panic's own message, and would not print it.
                let _ = std::io::Write::write_all(
                    &mut std::io::stderr(),
                    format!("a Raft task panicked: {text}\n").as_bytes(),
                );
                std::process::abort();
            }
            std::panic::resume_unwind(panic)
        })
    })
}

#[derive(Debug)]
pub(crate) struct SeedableRuntime(TokioRuntime);

impl AsyncRuntime for SeedableRuntime {
    type JoinError = <TokioRuntime as AsyncRuntime>::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::JoinHandle<T>;
    type Sleep = <TokioRuntime as AsyncRuntime>::Sleep;
    type Instant = <TokioRuntime as AsyncRuntime>::Instant;
    type TimeoutError = <TokioRuntime as AsyncRuntime>::TimeoutError;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = <TokioRuntime as AsyncRuntime>::Timeout<R, T>;
    type ThreadLocalRng = ThreadRandom;
    type Mpsc = queue::CompactQueue;
    type Watch = watch::CompactWatch;
    type Oneshot = <TokioRuntime as AsyncRuntime>::Oneshot;
    type Mutex<T: OptionalSend + 'static> = <TokioRuntime as AsyncRuntime>::Mutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        #[cfg(debug_assertions)]
        let future = abort_on_panic(future);
        let task = TokioRuntime::spawn(future);
        CoreTasks::note(|| task.abort_handle());
        task
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(deadline)
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(duration: Duration, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(deadline: Self::Instant, future: F) -> Self::Timeout<R, F> {
        TokioRuntime::timeout_at(deadline, future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        ThreadRandom
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// Adapts the thread's `fastrand` generator to the `rand` trait that openraft requires.
pub(crate) struct ThreadRandom;

impl rand::TryRng for ThreadRandom {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok(fastrand::u32(..))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(fastrand::u64(..))
    }

    fn try_fill_bytes(&mut self, bytes: &mut [u8]) -> Result<(), Infallible> {
        fastrand::fill(bytes);
        Ok(())
    }
}
