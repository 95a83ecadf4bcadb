//! [`KeyQueues`]: passes only one message of an ordering key to the handlers at a time.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::Either;
use tokio::sync::mpsc;

use super::batch::Batch;
use super::in_flight::DeliveryNumber;
use super::{Delivery, Subscriber};
use crate::error::ClientError;

/// Queues the messages whose ordering key has a running handler.
pub(super) struct KeyQueues {
    /// The queues, by [`Batch::key_id`].
    queues: BTreeMap<DeliveryNumber, KeyQueue>,
    count: usize,
    finished: (mpsc::UnboundedSender<DeliveryNumber>, mpsc::UnboundedReceiver<DeliveryNumber>),
}

/// The queue of a key that has a running handler.
struct KeyQueue {
    batch: Arc<Batch>,
    running: DeliveryNumber,
    waiting: VecDeque<Delivery>,
}

/// Held while a message is being handled. Dropping it lets the key's next message start.
#[derive(Debug)]
pub(super) struct KeyGuard(Option<(DeliveryNumber, mpsc::UnboundedSender<DeliveryNumber>)>);

impl Drop for KeyGuard {
    fn drop(&mut self) {
        if let Some((batch, finished)) = self.0.take() {
            // The receiver is gone if `run` has stopped.
            let _ = finished.send(batch);
        }
    }
}

impl KeyQueues {
    pub(super) fn new() -> Self {
        Self { queues: BTreeMap::new(), count: 0, finished: mpsc::unbounded_channel() }
    }

    /// Waits for the next message that can be handled. The caller must mark it as taken.
    pub(super) async fn next(
        &mut self,
        subscriber: &mut Subscriber,
    ) -> Option<Result<(Delivery, KeyGuard), ClientError>> {
        loop {
            // If there is no queue, no key has a running handler that could finish. That is always so in an unordered
            // subscription.
            let event = if self.queues.is_empty() {
                Either::Right(subscriber.deliveries.recv().await)
            } else {
                tokio::select! {
                    biased;
                    Some(key_id) = self.finished.1.recv() => Either::Left(key_id),
                    next = subscriber.deliveries.recv() => Either::Right(next),
                }
            };
            let delivery = match event {
                Either::Left(key_id) => self.next_of(key_id, subscriber.control.is_paused()),
                Either::Right(Some(Ok(delivery))) => self.admit(delivery, subscriber),
                Either::Right(Some(Err(error))) => return Some(Err(error)),
                Either::Right(None) => return None,
            };
            subscriber.running.waiting_for_keys.store(self.count, Ordering::Relaxed);
            if let Some(delivery) = delivery {
                let batch = delivery.batch.as_ref().map(|batch| (*batch.key_id, self.finished.0.clone()));
                return Some(Ok((delivery, KeyGuard(batch))));
            }
        }
    }

    /// Returns the delivery if it can be handled now. Otherwise queues it, or releases it if the queues are full.
    fn admit(&mut self, delivery: Delivery, subscriber: &Subscriber) -> Option<Delivery> {
        if !delivery.is_valid() {
            delivery.release();
            return None;
        }
        let Some(batch) = delivery.batch.clone() else { return Some(delivery) };
        let Some(queue) = self.queues.get_mut(&batch.key_id) else {
            let queue = KeyQueue { running: delivery.number, waiting: VecDeque::new(), batch };
            self.queues.insert(*queue.batch.key_id, queue);
            return Some(delivery);
        };
        // The first message of a new batch is queued even beyond the limit. If it were released, the node would deliver
        // it again at once.
        let newest = queue.waiting.back().and_then(|last| last.batch.as_ref()).unwrap_or(&queue.batch);
        // Busy keys get only half of the window, so that other keys can still arrive.
        let has_room = self.count < subscriber.window() / 2 || !Arc::ptr_eq(newest, &batch);
        if has_room && delivery.mark_taken(&subscriber.control) {
            self.count += 1;
            queue.waiting.push_back(delivery);
        } else {
            delivery.release();
        }
        None
    }

    /// Returns the key's next valid delivery after its handler has ended. Releases the revoked deliveries before that
    /// one. While the subscriber is paused, releases all waiting deliveries of the key.
    fn next_of(&mut self, batch: DeliveryNumber, is_paused: bool) -> Option<Delivery> {
        let mut queue = self.queues.remove(&batch)?;
        while let Some(next) = queue.waiting.pop_front() {
            self.count -= 1;
            if next.is_valid() && !is_paused {
                queue.running = next.number;
                queue.batch = next.batch.clone().unwrap_or(queue.batch);
                self.queues.insert(batch, queue);
                return Some(next);
            }
            next.release();
        }
        None
    }
}

impl Drop for KeyQueues {
    fn drop(&mut self) {
        for KeyQueue { batch, running, waiting } in std::mem::take(&mut self.queues).into_values() {
            // A later call of `run` wouldn't know about the running handler. Release the key's later messages, so that
            // the broker holds them back instead.
            batch.end_at(running.next());
            waiting.into_iter().for_each(Delivery::release);
        }
    }
}
