//! [`Running`]: the messages that have a running handler. Each call of the handler is a *run*, and holds one of the
//! `concurrency` slots of `Subscriber::run`.
//!
//! A run can outlive its lease. It then *adopts* the redelivery of its message: the redelivery waits for the run's
//! result instead of getting a handler of its own, so that no message runs twice at once.

use std::collections::hash_map::Entry;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

use quorate_types::MessageId;
use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::attempt::{HandlerAttempt, SubscriberNames};
use super::batch::Batch;
use super::in_flight::{DeliveryNumber, SubscriberCommand};
use super::slot::SlotState;
use super::{Delivery, HandlerError, Settled, SubscriberControl};

/// The error text of a redelivery that has used up its time while it waited for the handler of an earlier attempt.
pub(super) const STILL_RUNNING: &str = "the handler of an earlier attempt is still running";

/// The running handlers of a subscriber. The subscriber, its worker and the handlers' tasks share this value.
#[derive(Debug, Default)]
pub(super) struct Running {
    names: Arc<SubscriberNames>,
    runs: Mutex<FxHashMap<MessageId, Arc<HandlerRun>>>,
    /// The number of runs that hold a slot.
    count: AtomicUsize,
    /// The number of runs that have given up their slot.
    overdue: AtomicUsize,
    /// The number of slots, as given to `Subscriber::run`.
    pub(super) concurrency: AtomicUsize,
    /// The most messages that `Subscriber::fetch` was asked for.
    pub(super) batch_size: AtomicUsize,
    /// The present size of the default prefetch window.
    pub(super) window: AtomicUsize,
    /// The number of deliveries that wait for a running handler of their ordering key.
    pub(super) waiting_for_keys: AtomicUsize,
    /// See `SubscriberBuilder::spare_slots`.
    pub(super) spare_slots: AtomicUsize,
    /// Notified when a run has ended, or has given up its slot.
    pub(super) ended: Notify,
    /// Whether `Subscriber::run` takes the deliveries. If not, the application takes them from the stream or with
    /// `fetch`, and is assumed to handle each delivery as soon as it has taken it.
    pub(super) has_handlers: AtomicBool,
    /// Whether a handler has asked for its `HandlerSlot`, as one does that works in another thread.
    pub(super) has_detached_work: AtomicBool,
    /// The deliveries before this number may have been prefetched by a process that crashed, so one of them may have
    /// caused the crash.
    pub(super) suspect_until: AtomicU64,
}

/// One call of the handler.
#[derive(Debug)]
pub(super) struct HandlerRun {
    pub(super) attempt: HandlerAttempt,
    /// The delivery that the handler got.
    pub(super) number: DeliveryNumber,
    generation: u32,
    batch: Option<Arc<Batch>>,
    pub(super) control: SubscriberControl,
    /// The handler's task, and when it started. Empty while the run waits for the node to confirm that the delivery is
    /// taken.
    pub(super) task: OnceLock<(AbortHandle, Instant)>,
    /// Whether the run counts against the concurrency.
    holds_slot: AtomicBool,
    pub(super) slot: SlotState,
    state: Mutex<RunState>,
}

#[derive(Debug, Default)]
struct RunState {
    /// The newest redelivery of the message.
    redelivery: Option<Box<Delivery>>,
    /// The delivery whose ack id the handler has put into a transaction.
    transacted: Option<DeliveryNumber>,
    /// The delivery that got the ack or nack.
    settled: Option<DeliveryNumber>,
    is_cancelled: bool,
}

impl Running {
    pub(super) fn new(names: SubscriberNames, spare_slots: u32) -> Self {
        Self { names: Arc::new(names), spare_slots: AtomicUsize::new(spare_slots as usize), ..Self::default() }
    }

    pub(super) fn slots_in_use(&self) -> usize {
        self.count.load(Ordering::Acquire)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.slots_in_use() == 0 && self.overdue.load(Ordering::Acquire) == 0
    }

    pub(super) fn has(&self, message_id: MessageId) -> bool {
        lock(&self.runs).contains_key(&message_id)
    }

    /// Returns the runs in the order of their deliveries.
    pub(super) fn all(&self) -> Vec<Arc<HandlerRun>> {
        let mut all: Vec<_> = lock(&self.runs).values().cloned().collect();
        all.sort_unstable_by_key(|run| run.number);
        all
    }

    /// Lets the run that is handling the delivery's message adopt the delivery. Returns the delivery if there is no
    /// such run.
    pub(super) fn offer(&self, delivery: Delivery) -> Option<Delivery> {
        let runs = lock(&self.runs);
        let Some(run) = runs.get(&delivery.message.message_id) else { return Some(delivery) };
        run.adopt(delivery);
        None
    }

    /// Registers a new run for a delivery, and returns both. Returns `None` if an earlier run of the same message
    /// adopts the delivery instead.
    pub(super) fn begin(&self, mut delivery: Delivery) -> Option<(Delivery, Arc<HandlerRun>)> {
        let message_id = delivery.message.message_id;
        let run = Arc::new(HandlerRun {
            attempt: HandlerAttempt::of(&delivery, &self.names),
            number: delivery.number,
            generation: delivery.generation,
            batch: delivery.batch.clone(),
            control: delivery.control.clone()?,
            task: OnceLock::new(),
            holds_slot: AtomicBool::new(true),
            slot: SlotState::default(),
            state: Mutex::default(),
        });
        match lock(&self.runs).entry(message_id) {
            Entry::Occupied(earlier) => {
                earlier.get().adopt(delivery);
                None
            }
            Entry::Vacant(free) => {
                self.count.fetch_add(1, Ordering::Relaxed);
                delivery.run = Some(Arc::clone(free.insert(Arc::clone(&run))));
                Some((delivery, run))
            }
        }
    }

    /// Removes a run that has ended, and frees its slot. If the run still has a redelivery, the run's result didn't
    /// apply to that delivery, which is released.
    pub(super) fn end(&self, run: &HandlerRun) {
        self.forget(run);
        let counter = if run.holds_slot.swap(false, Ordering::AcqRel) { &self.count } else { &self.overdue };
        counter.fetch_sub(1, Ordering::Release);
        self.ended.notify_one();
    }

    /// Lets the next delivery of a run's message start a run of its own.
    pub(super) fn forget(&self, run: &HandlerRun) {
        if let Entry::Occupied(found) = lock(&self.runs).entry(run.attempt.message_id)
            && std::ptr::eq(&**found.get(), run)
        {
            found.remove();
        }
        if let Some(redelivery) = lock(&run.state).redelivery.take() {
            redelivery.release();
        }
    }

    /// Lets another handler start in the place of this run. Returns false if that has happened before, or if
    /// `freed_max` runs have no slot.
    pub(super) fn free_slot(&self, run: &HandlerRun, freed_max: usize) -> bool {
        // The run is counted as overdue before it gives up its slot, because it may end at any moment, and `end` then
        // decrements that count.
        let has_room = self.overdue.fetch_add(1, Ordering::AcqRel) < freed_max;
        let is_freed = has_room && run.holds_slot.swap(false, Ordering::AcqRel);
        let counter = if is_freed { &self.count } else { &self.overdue };
        counter.fetch_sub(1, Ordering::Release);
        if is_freed {
            self.ended.notify_one();
        }
        is_freed
    }
}

impl HandlerRun {
    pub(super) fn holds_slot(&self) -> bool {
        self.holds_slot.load(Ordering::Acquire)
    }

    pub(super) fn is_ordered(&self) -> bool {
        self.batch.is_some()
    }

    fn adopt(&self, delivery: Delivery) {
        if let Some(older) = lock(&self.state).redelivery.replace(Box::new(delivery)) {
            older.release();
        }
    }

    /// The delivery that holds the message's lease, as far as this client knows.
    pub(super) fn newest(&self) -> DeliveryNumber {
        // A redelivery from another generation follows a seek. The message must then be handled again, so that
        // redelivery doesn't belong to this run.
        let state = lock(&self.state);
        state.redelivery.as_ref().filter(|it| it.generation == self.generation).map_or(self.number, |it| it.number)
    }

    /// Whether the delivery that [`HandlerRun::newest`] returns has lost its lease.
    pub(super) fn is_lease_lost(&self) -> bool {
        if self.slot.asks_to_stop() {
            return true;
        }
        let state = lock(&self.state);
        match state.redelivery.as_ref().filter(|it| it.generation == self.generation) {
            Some(redelivery) => self.control.is_lost(redelivery.number, redelivery.batch.as_deref()),
            None => self.control.is_lost(self.number, self.batch.as_deref()),
        }
    }

    /// Has the handler's future dropped at its next `.await`, which ends the run. A handler that blocks its thread
    /// keeps its key until then, and may still succeed. Returns false if the run is already cancelled or settled.
    pub(super) fn cancel(&self) -> bool {
        let Some((task, _)) = self.task.get() else { return false };
        let mut state = lock(&self.state);
        if state.is_cancelled || state.settled.is_some() {
            return false;
        }
        state.is_cancelled = true;
        drop(state);
        task.abort();
        true
    }

    /// Like [`HandlerRun::newest`], for a transaction that acknowledges the message.
    pub(super) fn transact(&self) -> DeliveryNumber {
        let newest = self.newest();
        *lock(&self.state).transacted.insert(newest)
    }

    /// The delivery that got the ack or nack, if there was one.
    pub(super) fn settled(&self) -> Option<DeliveryNumber> {
        lock(&self.state).settled
    }

    /// Sends an ack, nack or release, unless the run has already sent one. If the run has adopted a redelivery to which
    /// the result applies, the command goes to that redelivery, and the original delivery is released.
    pub(super) fn settle(&self, mut command: SubscriberCommand) {
        use SubscriberCommand::{Ack, DeadLetter, Nack, Release};

        let mut state = lock(&self.state);
        if state.settled.is_some() {
            // Only work that has outlived the handler's future can wait for an answer here.
            return command.answer(if self.slot.is_overdue() { Settled::LeaseLost } else { Settled::Already });
        }
        if let Nack { error, .. } | DeadLetter { error, .. } = &command
            && !self.slot.is_error_logged()
        {
            self.attempt.log_failure(error, matches!(command, DeadLetter { .. }));
        }
        let transacted = state.transacted;
        let is_nack = matches!(command, Nack { .. });
        let redelivery = state.redelivery.take_if(|redelivery| {
            redelivery.generation == self.generation
                // A transaction that named an older delivery may have failed with `DELIVERY_LOST`, and the handler may
                // have ignored that. Acknowledging the redelivery would then lose the transaction's messages.
                && transacted.is_none_or(|number| number == redelivery.number)
                // A nack applies only to a redelivery of the same attempt, so that one run never costs two attempts.
                && (!is_nack || redelivery.attempt == self.attempt.number)
        });
        let Some(mut redelivery) = redelivery else {
            state.settled = Some(self.number);
            return self.control.settle(self.batch.as_deref(), command);
        };
        if let Ack { number, .. } | Nack { number, .. } | DeadLetter { number, .. } | Release { number, .. } =
            &mut command
        {
            *number = redelivery.number;
        }
        state.settled = Some(redelivery.number);
        redelivery.send_command(|_| command);
        self.control.settle(self.batch.as_deref(), Release { number: self.number, answer: None });
    }

    /// Nacks the redelivery that waits for this run, if `is_overdue` returns true for its number.
    pub(super) fn fail_redelivery(&self, is_overdue: impl Fn(DeliveryNumber) -> bool) {
        let Some(mut redelivery) = lock(&self.state).redelivery.take_if(|it| is_overdue(it.number)) else { return };
        let error = STILL_RUNNING.to_owned();
        self.attempt.repeated_by(&redelivery).log_failure(&error, false);
        redelivery.send_command(|number| SubscriberCommand::Nack { number, pause: None, error, answer: None });
    }

    /// Fails the attempt, and so asks work that outlives the handler's future to stop.
    pub(super) fn fail(&self, error: impl Into<HandlerError>) {
        self.slot.mark_overdue();
        let number = self.number;
        let HandlerError { text: error, is_permanent, retry_after: pause } = error.into();
        self.settle(if is_permanent {
            SubscriberCommand::DeadLetter { number, error, answer: oneshot::channel().0 }
        } else {
            SubscriberCommand::Nack { number, pause, error, answer: None }
        });
    }
}

/// Locks a mutex, ignoring poisoning: no critical section here can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
