//! Supervises handlers that continue beyond their time limit, and frees their slots where that is allowed.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tracing::{error, warn};

use super::Worker;
use crate::subscriber::in_flight::DeliveryNumber;
use crate::subscriber::running::HandlerRun;

/// The most cancellable handlers that continue beyond `extend_for` without counting towards the concurrency. Further
/// ones keep their slots.
const OVERDUE_RUNS_MAX: usize = 1_000;

impl Worker {
    /// Supervises a handler without a timeout, once its message's `newest` delivery has been in progress for the
    /// `attempt_time` that one attempt may take. Every check of the leases calls this again.
    pub(super) fn supervise_overdue(&mut self, run: &HandlerRun, newest: DeliveryNumber, attempt_time: Duration) {
        if run.slot.mark_overdue() {
            let subscription = &self.settings.subscription;
            let message_id = run.attempt.message_id;
            warn!(subscription, %message_id, "a handler has outlasted extend_for; another worker may get its message");
        }
        let is_blocking = run.slot.is_blocking();
        if !is_blocking && self.running.free_slot(run, OVERDUE_RUNS_MAX) {
            return;
        }
        self.free_credit_of(newest);
        if run.holds_slot() {
            self.supervise_hung(run);
        }

        let is_redelivery = newest != run.number;
        if is_blocking {
            if is_redelivery {
                self.charge_attempt(newest);
            }
        } else if run.is_ordered() {
            self.supervise_hung_key(run, newest, attempt_time);
        } else if !run.holds_slot() && is_redelivery {
            // The handler may never end, so the redelivery gets a second call of the handler, which may succeed.
            self.running.forget(run);
        }
    }

    /// Reports a handler that can't be ended, and replaces its slot with a spare one if there is any.
    pub(super) fn supervise_hung(&self, run: &HandlerRun) {
        if run.slot.mark_hung() {
            error!(subscription = self.settings.subscription, message_id = %run.attempt.message_id, "a handler is hung");
        }
        self.running.free_slot(run, self.running.spare_slots.load(Ordering::Relaxed));
    }

    /// Leaves the messages to other subscribers for as long as hung handlers hold all slots.
    pub(super) fn stall_if_all_hung(&mut self, hung_slots: usize) {
        let is_stalled = hung_slots > 0 && hung_slots >= self.running.concurrency.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.is_stalled, is_stalled) != is_stalled {
            self.apply_pause();
        }
    }
}
