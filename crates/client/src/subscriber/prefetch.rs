//! [`PrefetchTracker`]: tracks which deliveries the application has taken. The others are only prefetched, and can be
//! returned without counting as an attempt.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use rustc_hash::FxHashSet;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::batch::Batch;
use super::in_flight::{DeliveryNumber, SubscriberCommand};

/// The boundary between taken and prefetched deliveries, shared by the subscriber and its worker. The application takes
/// deliveries in the order of their numbers.
#[derive(Debug, Default)]
pub(super) struct PrefetchTracker {
    /// True from when the worker is notified of a taken delivery until it reads the state. No further notification is
    /// sent meanwhile.
    notified: AtomicBool,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    paused: bool,
    is_stopped: bool,
    /// All deliveries before this one were taken or skipped.
    taken: DeliveryNumber,
    /// All deliveries before this one that weren't taken were returned to the broker.
    returned: DeliveryNumber,
    /// The in-flight deliveries that have lost their leases.
    lost: FxHashSet<DeliveryNumber>,
    /// When the first lease of a prefetched delivery runs out. From then on, no delivery can be taken.
    starts_until: Option<Instant>,
}

impl PrefetchTracker {
    /// Marks a delivery as taken. Returns false if the subscriber is paused or the delivery was returned, or its
    /// lease may be lost.
    pub(super) fn take(&self, number: DeliveryNumber) -> bool {
        let mut state = self.state();
        let is_in_time = state.starts_until.is_none_or(|until| Instant::now() < until);
        let may = is_in_time && !state.paused && number >= state.returned && !state.lost.contains(&number);
        if may {
            state.taken = state.taken.max(number.next());
        }
        may
    }

    /// Keeps a delivery from starting. Returns false if it has started already.
    pub(super) fn withdraw(&self, number: DeliveryNumber, batch: Option<&Batch>) -> bool {
        let mut state = self.state();
        let has_started = batch.map_or(number < state.taken, |batch| batch.has_started(number));
        if !has_started {
            state.lost.insert(number);
        }
        !has_started
    }

    pub(super) fn allow_starts_until(&self, until: Option<Instant>) {
        self.state().starts_until = until;
    }

    /// Like [`PrefetchTracker::allow_starts_until`], but never allows more time than before.
    pub(super) fn forbid_starts_from(&self, time: Instant) {
        let mut state = self.state();
        state.starts_until = Some(state.starts_until.map_or(time, |until| until.min(time)));
    }

    pub(super) fn mark_lost(&self, number: DeliveryNumber) {
        self.state().lost.insert(number);
    }

    pub(super) fn forget_lost(&self, number: DeliveryNumber) {
        self.state().lost.remove(&number);
    }

    /// Returns the number before which all deliveries were taken, skipped or returned.
    pub(super) fn done_upto(&self) -> DeliveryNumber {
        self.notified.store(false, Ordering::Relaxed);
        let state = self.state();
        state.taken.max(state.returned)
    }

    /// Marks all deliveries before `next` that the application hasn't taken as returned to the broker. Returns the
    /// range of the deliveries that this call has marked.
    pub(super) fn recall(&self, next: DeliveryNumber) -> Range<DeliveryNumber> {
        let mut state = self.state();
        let recalled = state.taken.max(state.returned)..next;
        state.returned = next;
        recalled
    }

    fn state(&self) -> MutexGuard<'_, State> {
        // A panic can't leave the state half updated, so poisoning is harmless.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Pauses and resumes a [`Subscriber`](crate::Subscriber) from anywhere; from
/// [`Subscriber::control`](crate::Subscriber::control). Cheap to clone.
#[derive(Debug, Clone)]
pub struct SubscriberControl {
    commands: mpsc::UnboundedSender<SubscriberCommand>,
    pub(super) prefetch: Arc<PrefetchTracker>,
}

impl SubscriberControl {
    pub(super) fn new(commands: mpsc::UnboundedSender<SubscriberCommand>, prefetch: Arc<PrefetchTracker>) -> Self {
        Self { commands, prefetch }
    }

    /// See [`Subscriber::pause`](crate::Subscriber::pause).
    pub fn pause(&self) {
        self.set_paused(true);
    }

    /// See [`Subscriber::resume`](crate::Subscriber::resume).
    pub fn resume(&self) {
        self.set_paused(false);
    }

    /// Like [`pause`](Self::pause), but for good, so the nodes send nothing more. Use it at the start of a shutdown.
    pub fn stop(&self) {
        let mut state = self.prefetch.state();
        state.paused = true;
        if !std::mem::replace(&mut state.is_stopped, true) {
            // Sending fails only if the worker has ended.
            let _ = self.send(SubscriberCommand::Stop);
        }
    }

    fn set_paused(&self, paused: bool) {
        // Hold the lock until the command is queued, so that the worker sees concurrent calls in the same order.
        let mut state = self.prefetch.state();
        if state.is_stopped {
            return;
        }
        state.paused = paused;
        // Sending fails only if the worker has ended, and then there is nothing to pause or resume.
        let _ = self.send(SubscriberCommand::Pause(paused));
    }

    pub(super) fn is_paused(&self) -> bool {
        self.prefetch.state().paused
    }

    /// Whether this client knows that a delivery has lost its lease. All leases end with the worker.
    pub(super) fn is_lost(&self, number: DeliveryNumber, batch: Option<&Batch>) -> bool {
        self.commands.is_closed()
            || batch.is_some_and(|batch| !batch.is_valid(number))
            || self.prefetch.state().lost.contains(&number)
    }

    /// Like [`PrefetchTracker::take`], and notifies the worker, which reports the taken delivery to the broker.
    pub(super) fn take(&self, number: DeliveryNumber) -> bool {
        let may = self.prefetch.take(number);
        if may && !self.prefetch.notified.swap(true, Ordering::Relaxed) {
            // Sending fails only if the worker has ended, and then there is no stream to report on.
            let _ = self.send(SubscriberCommand::Taken);
        }
        may
    }

    /// Sends an ack, nack or release to the worker. A nack or release also revokes the later deliveries of the batch.
    pub(super) fn settle(&self, batch: Option<&Batch>, command: SubscriberCommand) {
        if let (
            Some(batch),
            SubscriberCommand::Nack { number, .. }
            | SubscriberCommand::DeadLetter { number, .. }
            | SubscriberCommand::Release { number, .. },
        ) = (batch, &command)
        {
            batch.end_at(*number);
        }
        // If the worker has ended, all its deliveries were already returned.
        let _ = self.send(command);
    }

    /// Waits until the worker has passed on the deliveries that it is decoding. If `settled` names a delivery, also
    /// waits until the node has confirmed its ack or nack.
    pub(super) async fn caught_up(&self, settled: Option<DeliveryNumber>) {
        let (done, caught_up) = oneshot::channel();
        // If the worker has ended, `done` is dropped, which also ends the wait.
        let _ = self.send(SubscriberCommand::CatchUp { settled, done });
        let _ = caught_up.await;
    }

    pub(super) fn send(&self, command: SubscriberCommand) -> Result<(), mpsc::error::SendError<SubscriberCommand>> {
        self.commands.send(command)
    }
}

#[cfg(test)]
mod tests {
    use super::{DeliveryNumber, PrefetchTracker};

    #[test]
    fn a_prefetched_delivery_is_either_consumed_or_returned_but_never_both() {
        let prefetch = PrefetchTracker::default();
        let nth = DeliveryNumber;
        assert!(prefetch.take(nth(0)) && prefetch.take(nth(1)));
        assert_eq!(prefetch.recall(nth(5)), nth(2)..nth(5));
        assert!((2..5).all(|number| !prefetch.take(nth(number))));
        assert!(prefetch.take(nth(5)));
        assert_eq!(prefetch.recall(nth(6)), nth(6)..nth(6));
        assert_eq!(prefetch.recall(nth(8)), nth(6)..nth(8));
    }

    #[test]
    fn a_recalled_delivery_is_withdrawn_only_if_the_application_has_not_taken_it() {
        let prefetch = PrefetchTracker::default();
        assert!(prefetch.take(DeliveryNumber(0)));
        assert!(!prefetch.withdraw(DeliveryNumber(0), None));

        assert!(prefetch.withdraw(DeliveryNumber(1), None));
        assert!(!prefetch.take(DeliveryNumber(1)));
        assert!(prefetch.take(DeliveryNumber(2)));
    }
}
