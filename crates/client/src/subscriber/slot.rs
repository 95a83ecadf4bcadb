//! [`HandlerSlot`]: keeps a handler's place in `Subscriber::run` for work that outlives the handler's future.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::time::Instant;

use super::attempt::HandlerAttempt;
use super::in_flight::SubscriberCommand;
use super::key_queues::KeyGuard;
use super::running::{HandlerRun, Running};

/// How long work may outlive its handler's future before it counts as hung.
const HUNG_AFTER: Duration = Duration::from_secs(1);

tokio::task_local! {
    static CURRENT: Arc<Occupancy>;
}

/// One run's slot and ordering key. Dropping it frees both.
#[derive(Debug)]
pub(super) struct Occupancy {
    pub(super) run: Arc<HandlerRun>,
    pub(super) running: Arc<Running>,
    pub(super) _key_guard: KeyGuard,
}

impl Occupancy {
    /// Makes this the occupancy that [`HandlerSlot::current`] finds while `handled` is polled.
    pub(super) fn scope<F: Future>(self: &Arc<Self>, handled: F) -> impl Future<Output = F::Output> + use<F> {
        CURRENT.scope(Arc::clone(self), handled)
    }
}

impl Drop for Occupancy {
    fn drop(&mut self) {
        self.running.end(&self.run);
    }
}

/// The place of a running handler in [`Subscriber::run`](crate::Subscriber::run). Until it is dropped, the handler
/// counts towards the concurrency, and neither its message nor the next one of its ordering key gets another handler.
///
/// A time limit drops a handler's future, but not the work that it has given to a thread. Give that work the slot:
///
/// ```no_run
/// # use quorate_client::{Delivery, HandlerSlot};
/// # fn resize(image: &[u8]) {}
/// async fn handle(job: Delivery) -> Result<(), tokio::task::JoinError> {
///     let slot = HandlerSlot::current();
///     tokio::task::spawn_blocking(move || {
///         resize(&job.message.data);
///         drop(slot);
///     })
///     .await
/// }
/// ```
///
/// Such work can only be asked to stop, so [`Delivery::lease_lost`](crate::Delivery::lease_lost) stays true from its
/// time limit on. A handler that has seen that may have stopped early, so its `Ok` acknowledges nothing.
#[derive(Debug)]
pub struct HandlerSlot(Arc<Occupancy>);

impl HandlerSlot {
    /// Returns the slot of the handler whose future calls this, or `None` elsewhere.
    #[must_use]
    pub fn current() -> Option<Self> {
        let slot = Self(CURRENT.try_with(Arc::clone).ok()?);
        slot.state().is_held.store(true, Ordering::Relaxed);
        slot.0.running.has_detached_work.store(true, Ordering::Relaxed);
        slot.set_cancellable(false);
        Some(slot)
    }

    /// The handler's attempt, for work that writes its own logs or spans.
    #[must_use]
    pub fn attempt(&self) -> &HandlerAttempt {
        &self.0.run.attempt
    }

    /// Says whether the work ends soon after the handler's future is dropped. By default it doesn't, so beyond
    /// [`extend_for`](crate::SubscriberBuilder::extend_for) the handler is never dropped, and keeps its slot.
    pub fn set_cancellable(&self, is_cancellable: bool) {
        self.state().is_blocking.store(!is_cancellable, Ordering::Relaxed);
    }

    /// Keeps the subscriber from logging the handler's error, because the work has logged it with more detail.
    pub fn mark_error_logged(&self) {
        self.state().mark_error_logged();
    }

    /// Returns the message without counting an attempt, and [stops](crate::SubscriberControl::stop) the subscriber. Use
    /// it if nothing is left that could do the work.
    pub fn resign(self) {
        let run = &self.0.run;
        run.control.stop();
        run.settle(SubscriberCommand::Release { number: run.number, answer: None });
    }

    fn state(&self) -> &SlotState {
        &self.0.run.slot
    }
}

/// The progress of a run beyond its time limit, and the effects of its [`HandlerSlot`].
#[derive(Debug, Default)]
pub(super) struct SlotState {
    is_held: AtomicBool,
    is_blocking: AtomicBool,
    is_error_logged: AtomicBool,
    is_overdue: AtomicBool,
    /// The handler has learned that it is overdue.
    may_have_quit: AtomicBool,
    is_hung: AtomicBool,
    /// The handler has returned, and the bus is storing its result.
    is_finishing: AtomicBool,
    /// When the worker first found the run without its future.
    abandoned_at: OnceLock<Instant>,
}

impl SlotState {
    pub(super) fn is_blocking(&self) -> bool {
        self.is_blocking.load(Ordering::Relaxed)
    }

    pub(super) fn mark_error_logged(&self) {
        self.is_error_logged.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_error_logged(&self) -> bool {
        self.is_error_logged.load(Ordering::Relaxed)
    }

    /// Returns true the first time.
    pub(super) fn mark_overdue(&self) -> bool {
        !self.is_overdue.swap(true, Ordering::Relaxed)
    }

    pub(super) fn is_overdue(&self) -> bool {
        self.is_overdue.load(Ordering::Relaxed)
    }

    /// Returns true if the work should stop, and remembers that the handler was told so.
    pub(super) fn asks_to_stop(&self) -> bool {
        let asks = self.is_overdue() && self.is_held.load(Ordering::Relaxed);
        if asks {
            self.may_have_quit.store(true, Ordering::Relaxed);
        }
        asks
    }

    pub(super) fn may_have_quit(&self) -> bool {
        self.may_have_quit.load(Ordering::Relaxed)
    }

    /// Returns true the first time.
    pub(super) fn mark_hung(&self) -> bool {
        !self.is_hung.swap(true, Ordering::Relaxed)
    }

    pub(super) fn mark_finishing(&self) {
        self.is_finishing.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_finishing(&self) -> bool {
        self.is_finishing.load(Ordering::Relaxed)
    }

    pub(super) fn is_hung(&self) -> bool {
        self.is_hung.load(Ordering::Relaxed)
    }

    /// Records that the handler's future is gone. Returns true if that was so long ago that its work hangs.
    pub(super) fn note_abandoned(&self, now: Instant) -> bool {
        now >= *self.abandoned_at.get_or_init(|| now) + HUNG_AFTER
    }
}
