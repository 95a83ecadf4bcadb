//! [`PublisherRegistry`]: the publishers that closing their client must flush, including those that were dropped.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, mpsc, oneshot};

use super::status::PublisherStatus;
use super::worker::Request;
use super::{PublishError, Shared};

/// The most ended publishers that are remembered for their failures. Closing reports only one failure.
const FAILED_PUBLISHERS_MAX: usize = 100;

#[derive(Debug, Default)]
pub(crate) struct PublisherRegistry(Mutex<Vec<RegisteredPublisher>>);

#[derive(Debug, Clone)]
struct RegisteredPublisher {
    /// Weak, because the worker must still end with the publisher's last handle.
    requests: mpsc::WeakUnboundedSender<Request>,
    /// Each message without an outcome holds a part of it, and a reference to it.
    budget: Arc<Semaphore>,
    buffer_bytes: u32,
    status: Arc<PublisherStatus>,
}

impl PublisherRegistry {
    pub(super) fn add(&self, publisher: &Shared) {
        let mut publishers = self.publishers();
        let mut failed = 0;
        publishers.retain(|known| {
            let has_ended = Arc::strong_count(&known.budget) == 1;
            let has_failed = has_ended && known.status.has_unseen_failure();
            failed += usize::from(has_failed);
            !has_ended || (has_failed && failed <= FAILED_PUBLISHERS_MAX)
        });
        publishers.push(RegisteredPublisher {
            requests: publisher.requests.downgrade(),
            budget: Arc::clone(&publisher.budget),
            buffer_bytes: publisher.settings.buffer_bytes,
            status: Arc::clone(&publisher.status),
        });
    }

    /// Waits until all accepted messages have their outcomes, and makes the publishers refuse further ones. Returns a
    /// failure that the application hasn't seen.
    pub(crate) async fn close(&self) -> Result<(), PublishError> {
        let publishers = self.publishers().clone();
        for requests in publishers.iter().filter_map(|publisher| publisher.requests.upgrade()) {
            // This only ends the lingering. A worker that has ended has nothing to send.
            let _ = requests.send(Request::Flush(oneshot::channel().0));
        }
        let mut outcome = Ok(());
        for publisher in publishers {
            // This fails if the publisher was closed, which has flushed it.
            let whole_budget = publisher.budget.acquire_many(publisher.buffer_bytes).await;
            publisher.budget.close();
            drop(whole_budget);
            if publisher.status.has_unseen_failure() {
                outcome = outcome.and(publisher.status.take_failure().map_or(Ok(()), Err));
            }
        }
        outcome
    }

    fn publishers(&self) -> MutexGuard<'_, Vec<RegisteredPublisher>> {
        // A panic can't leave the list half updated, so poisoning is harmless.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
