//! [`Subscriber::fetch`]: several deliveries at once.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout_at};

use super::in_flight::SubscriberCommand;
use super::{Delivery, Subscriber};
use crate::error::ClientError;
use crate::outage::FOREVER;

/// The time for a node to fill a window that was just enlarged for a batch.
const FILL_TIME: Duration = Duration::from_millis(50);

impl Subscriber {
    /// Returns up to `max_messages` deliveries as soon as there are any, or none after `timeout`. A batch is never
    /// larger than [`outstanding_messages`](super::SubscriberBuilder::outstanding_messages). Settle the deliveries one
    /// by one, or with [`Delivery::ack_all`]. If the process crashes, each of them counts a failed attempt. Dropping
    /// this future costs no attempt.
    ///
    /// # Errors
    /// The error that ends the subscriber's stream, and `CLIENT_CLOSED` after it; `INVALID_SETTING` for 0 messages.
    pub async fn fetch(&mut self, max_messages: usize, timeout: Duration) -> Result<Vec<Delivery>, ClientError> {
        if max_messages == 0 {
            return Err(ClientError::invalid_setting("max_messages is 0; it must be at least 1"));
        }
        let span = self.spans.receive(&self.topic);
        span.end(self.next_batch(max_messages, timeout).await)
    }

    async fn next_batch(&mut self, max_messages: usize, timeout: Duration) -> Result<Vec<Delivery>, ClientError> {
        self.running.has_handlers.store(false, Ordering::Relaxed);
        let deadline = Instant::now() + timeout.min(FOREVER);
        let earlier_size = self.running.batch_size.fetch_max(max_messages, Ordering::Relaxed);
        if self.outstanding_messages.is_none() && max_messages > earlier_size.max(1) {
            // Sending fails only if the worker has ended, which the next step reports.
            let _ = self.control.send(SubscriberCommand::Resize);
            if self.deliveries.len() < max_messages {
                sleep_until(deadline.min(Instant::now() + FILL_TIME)).await;
            }
        }
        let mut batch = UnseenDeliveries(Vec::new());
        while batch.0.is_empty()
            && let Ok(first) = timeout_at(deadline, self.deliveries.recv()).await
        {
            batch.0.push(first.ok_or_else(|| ClientError::closed("subscriber"))??);
            self.control.caught_up(None).await;
            while batch.0.len() < max_messages
                && let Ok(next) = self.deliveries.try_recv()
            {
                batch.0.push(next?);
            }
            batch.0.extract_if(.., |delivery| !delivery.is_deliverable(&self.control)).for_each(Delivery::release);
        }
        Ok(std::mem::take(&mut batch.0))
    }
}

/// Deliveries that the application hasn't seen, so dropping them must not count as an attempt.
struct UnseenDeliveries(Vec<Delivery>);

impl Drop for UnseenDeliveries {
    fn drop(&mut self) {
        self.0.drain(..).for_each(Delivery::release);
    }
}
