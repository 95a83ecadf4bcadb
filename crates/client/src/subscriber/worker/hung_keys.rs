//! Keeps a handler that never ends from blocking its ordering key for good.
//!
//! A handler that has outlasted `extend_for` may still finish, and no other handler of its key may run beside it. So
//! the worker cancels the handler only once its message has no attempt left. The key's next message starts when the
//! handler's future has been dropped.

use std::sync::Arc;
use std::time::Duration;

use quorate_proto::v1 as pb;
use quorate_proto::v1::subscribe_request::Request;
use tracing::warn;

use super::Worker;
use crate::subscriber::batch::Batch;
use crate::subscriber::in_flight::DeliveryNumber;
use crate::subscriber::running::{HandlerRun, STILL_RUNNING};

impl Worker {
    /// Supervises a call of the handler, `run`, for a message with an ordering key, once the message's `newest`
    /// delivery has been in progress for the `attempt_time` that one attempt may take. Every check of the leases calls
    /// this again, until the handler ends or a further redelivery of its message arrives and waits for it.
    pub(super) fn supervise_hung_key(&mut self, run: &HandlerRun, newest: DeliveryNumber, attempt_time: Duration) {
        let Some((_, start)) = run.task.get() else { return };
        let Some(entry) = self.in_flight.get(&newest) else { return };
        let Some(batch) = entry.batch.clone() else { return };
        let attempts_left = entry.attempts_left;
        let is_redelivery = newest != run.number;

        if is_redelivery && attempts_left.is_some() {
            self.charge_attempt(newest);
        }

        let is_out_of_attempts = if let Some(left) = attempts_left {
            left == 0
        } else {
            // Without a limit on attempts, the handler gets the time of two attempts. That time is measured, because a
            // leader's crash can bring a redelivery early in the first attempt.
            is_redelivery && start.elapsed() >= attempt_time * 2
        };
        if (is_out_of_attempts || self.has_later_batch(&batch, newest)) && run.cancel() {
            let subscription = &self.settings.subscription;
            let message_id = run.attempt.message_id;
            warn!(subscription, %message_id, "a hung handler is cancelled to free its ordering key");
        }
    }

    /// Frees the credit of an overdue delivery and of its batch. With little credit, the node could otherwise send
    /// neither the next attempt nor another message.
    pub(super) fn free_credit_of(&mut self, overdue: DeliveryNumber) {
        let Some(entry) = self.in_flight.get(&overdue) else { return };
        if !entry.holds_credit && entry.batch.is_none() {
            return;
        }
        let batch = entry.batch.clone();
        for (number, entry) in &mut self.in_flight {
            let is_of_batch =
                batch.as_ref().zip(entry.batch.as_ref()).is_some_and(|(own, other)| Arc::ptr_eq(own, other));
            if entry.holds_credit && (*number == overdue || is_of_batch) {
                entry.holds_credit = false;
                if let Some(stream) = self.assignment.stream_mut(entry.stream) {
                    stream.window.free(entry.bytes);
                }
            }
        }
    }

    /// Nacks a redelivery that has used up its time while it waited for the hung handler. The application never took
    /// the redelivery, so the expiry of its lease might not count as an attempt. The worker keeps its in-flight entry,
    /// because the handler may yet acknowledge it.
    pub(super) fn charge_attempt(&mut self, number: DeliveryNumber) {
        let Some(entry) = self.in_flight.get_mut(&number).filter(|entry| !entry.is_lost) else { return };
        entry.revoke(number, &self.control.prefetch);
        let stream = entry.stream;
        let ack_ids = vec![entry.ack_id.to_string()];
        let nack = pb::Nack { ack_ids, error: STILL_RUNNING.to_owned(), ..pb::Nack::default() };
        self.send_for(stream, Request::Nack(nack));
    }

    /// Returns true if the node has gone on with the key after the delivery `newest`, which belongs to `batch`. That
    /// happens when the hung handler's message has had its last attempt at another worker, or after a seek.
    fn has_later_batch(&self, batch: &Arc<Batch>, newest: DeliveryNumber) -> bool {
        self.in_flight.iter().any(|(number, entry)| {
            let Some(other) = &entry.batch else { return false };
            let is_waiting = !entry.is_lost && entry.sent_action.is_none();
            is_waiting && *number > newest && other.key_id == batch.key_id && !Arc::ptr_eq(other, batch)
        })
    }
}
