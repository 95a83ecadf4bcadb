//! [`PublisherStatus`]: the facts that a publisher's worker shares with its handles.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use quorate_types::{Executed, Reason};

use super::outcome::{PublishError, UnseenCount};
use crate::error::{Cause, ClientError};
use crate::routing::{Router, TopicRef};

#[derive(Debug)]
pub(super) struct PublisherStatus {
    router: Arc<Router>,
    /// The topic's size limit. This copy saves each message a look at the cluster map.
    message_bytes_max: AtomicU64,
    /// The `QUEUE_FULL` that holds up each partition.
    full: Mutex<BTreeMap<u32, ClientError>>,
    /// The first failure since the last `take_failure`, and how many of the failures since then nobody has seen.
    first_failure: Mutex<Option<(PublishError, UnseenCount)>>,
}

impl PublisherStatus {
    pub(super) fn new(router: Arc<Router>, message_bytes_max: u64) -> Self {
        let message_bytes_max = AtomicU64::new(message_bytes_max);
        Self { router, message_bytes_max, full: Mutex::default(), first_failure: Mutex::default() }
    }

    pub(super) fn message_bytes_max(&self) -> u64 {
        self.message_bytes_max.load(Ordering::Relaxed)
    }

    pub(super) fn update_limit(&self, topic: &TopicRef) {
        if let Some(known) = self.router.view().topic(&topic.name).filter(|known| known.id == topic.id) {
            self.message_bytes_max.store(known.max_message_bytes, Ordering::Relaxed);
        }
    }

    /// Records the error of a partition's latest attempt. `None`: it has succeeded, or nothing is left to send.
    pub(super) fn observe(&self, partition: u32, error: Option<&ClientError>) {
        match error {
            Some(error) if error.is(Reason::QueueFull) => _ = locked(&self.full).insert(partition, error.clone()),
            // The batches behind a refused one are out of sequence, which says nothing about the queue.
            Some(error) if error.is(Reason::SequenceGap) || error.is(Reason::UnknownProducer) => {}
            _ => _ = locked(&self.full).remove(&partition),
        }
    }

    /// Replaces a timeout by its cause, if that is another cluster or a full queue. `partition` is `None` if unknown.
    pub(super) fn explain(&self, error: &ClientError, partition: Option<u32>) -> ClientError {
        if *error.cause() != Cause::Deadline {
            return error.clone();
        }
        if let Some(mismatch) = self.router.mismatch() {
            return mismatch.with_executed(error.executed());
        }
        let full = locked(&self.full);
        let refusal = partition.map_or_else(|| full.values().next(), |partition| full.get(&partition));
        match refusal {
            // `QUEUE_FULL` promises that the message isn't stored.
            Some(refusal) if error.executed() == Executed::No => refusal.clone().with_note("the timeout has passed"),
            _ => error.clone(),
        }
    }

    /// Returns the count that the message's receipt lowers when the application gets the failure from it.
    pub(super) fn record_failure(&self, error: &PublishError) -> UnseenCount {
        let mut first_failure = locked(&self.first_failure);
        let unseen = &first_failure.get_or_insert_with(|| (error.clone(), UnseenCount::default())).1;
        unseen.fetch_add(1, Ordering::Relaxed);
        Arc::clone(unseen)
    }

    pub(super) fn has_unseen_failure(&self) -> bool {
        locked(&self.first_failure).as_ref().is_some_and(|failure| failure.1.load(Ordering::Relaxed) > 0)
    }

    pub(super) fn take_failure(&self) -> Option<PublishError> {
        locked(&self.first_failure).take().map(|failure| failure.0)
    }
}

fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No update has two steps, so poisoning is harmless.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
