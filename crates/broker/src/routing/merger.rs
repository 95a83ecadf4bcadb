//! Collects the small requests that arrive while an earlier one is in flight, so that they are sent as one.
//!
//! A request to an idle destination never waits. Otherwise it waits until nothing is in flight there, until enough
//! requests have collected, or for [`MERGE_WAIT`] per send in flight. A slow destination gets fewer, larger sends.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::limits::MERGED_PARTS_MAX;
use quorate_model::partition::MergedPart;
use quorate_model::{Appended, PartitionId, Record, TopicId};
use tokio::sync::{Notify, oneshot};

use super::router::Routing;
use crate::log::rules::checked::Checked;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{MERGE_WAIT, MERGE_WAIT_MAX};

/// Merges requests of the type `T`. It has a queue for each destination `K` to which a send is in flight.
pub(crate) struct Merger<K, T> {
    queues: Arc<Queues<K, T>>,
    /// The largest total size of the requests that are sent as one, in the caller's unit.
    size_max: usize,
}

type Queues<K, T> = Mutex<BTreeMap<K, Queue<T>>>;

struct Queue<T> {
    /// The number of [`InFlight`] guards, including that of `open`.
    in_flight: u32,
    /// The batch that still takes more requests, and the total size of its requests.
    open: Option<(Arc<PendingBatch<T>>, usize)>,
}

struct PendingBatch<T> {
    requests: Mutex<Vec<T>>,
    closed: Notify,
}

/// Marks a destination as busy until it is dropped.
pub(crate) struct InFlight<K: Ord, T> {
    queues: Arc<Queues<K, T>>,
    key: K,
}

/// A batch of requests that is still being collected. The caller that gets this value must send the batch. It does so
/// in a task of its own, so that its cancellation doesn't drop the requests of other callers.
pub(crate) struct Collecting<K: Ord, T> {
    waiting: Arc<PendingBatch<T>>,
    in_flight: InFlight<K, T>,
    wait_max: Duration,
}

impl<K: Ord + Copy, T> Merger<K, T> {
    pub(crate) fn new(size_max: usize) -> Self {
        Self { queues: Arc::default(), size_max }
    }

    /// Returns a guard if the destination is idle. The caller then sends its request by itself.
    pub(crate) fn begin_if_idle(&self, key: K) -> Option<InFlight<K, T>> {
        let mut queues = self.queues.lock();
        let Entry::Vacant(idle) = queues.entry(key) else { return None };
        idle.insert(Queue { in_flight: 1, open: None });
        Some(InFlight { queues: Arc::clone(&self.queues), key })
    }

    /// Adds a request to the destination's open batch. If the request starts a new batch, returns that batch for the
    /// caller to send.
    pub(crate) fn add(&self, key: K, request: T, size: usize) -> Option<Collecting<K, T>> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(key).or_insert(Queue { in_flight: 0, open: None });
        if let Some((waiting, total)) = &mut queue.open {
            let mut requests = waiting.requests.lock();
            if requests.len() < MERGED_PARTS_MAX && *total + size <= self.size_max {
                *total += size;
                requests.push(request);
                return None;
            }
        }
        queue.close();
        let waiting = Arc::new(PendingBatch { requests: Mutex::new(vec![request]), closed: Notify::new() });
        queue.open = Some((Arc::clone(&waiting), size));
        let wait_max = (MERGE_WAIT * queue.in_flight).min(MERGE_WAIT_MAX);
        queue.in_flight += 1;
        queue.close_if_next();
        Some(Collecting { waiting, in_flight: InFlight { queues: Arc::clone(&self.queues), key }, wait_max })
    }
}

impl<T> Queue<T> {
    fn close(&mut self) {
        if let Some((waiting, _)) = self.open.take() {
            waiting.closed.notify_one();
        }
    }

    /// Lets the open batch be sent at once if nothing else is in flight.
    fn close_if_next(&mut self) {
        if self.in_flight == 1 {
            self.close();
        }
    }
}

impl<K: Ord, T> Collecting<K, T> {
    /// Waits until the requests should be sent, and returns them in the order of their arrival.
    pub(crate) async fn finish(self) -> (Vec<T>, InFlight<K, T>) {
        let Self { waiting, in_flight, wait_max } = self;
        if tokio::time::timeout(wait_max, waiting.closed.notified()).await.is_err()
            && let Some(queue) = in_flight.queues.lock().get_mut(&in_flight.key)
        {
            queue.open.take_if(|(open, _)| Arc::ptr_eq(open, &waiting));
        }
        let requests = std::mem::take(&mut *waiting.requests.lock());
        (requests, in_flight)
    }
}

impl<K: Ord, T> Drop for InFlight<K, T> {
    fn drop(&mut self) {
        let mut queues = self.queues.lock();
        let Some(queue) = queues.get_mut(&self.key) else { return };
        queue.in_flight -= 1;
        queue.close_if_next();
        if queue.in_flight == 0 {
            queues.remove(&self.key);
        }
    }
}

/// The small publishes that are in flight or waiting at this node.
pub(crate) type AppendMerger = Merger<MergeKey, Waiter>;

/// Publishes with equal keys can share a log entry.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MergeKey {
    pub(crate) topic: TopicId,
    /// `None`: the messages may go to any partition.
    pub(crate) partition: Option<u32>,
    pub(crate) routing: Routing,
}

/// The records of one call or client batch.
pub(crate) struct SmallPublish {
    pub(crate) records: Checked<Vec<Record>>,
    /// The uncompressed size of the records.
    pub(crate) bytes: usize,
    /// The producer's id and sequence number, if the batch has them. The field `position` is filled in when the merged
    /// batch is built.
    pub(crate) producer: Option<MergedPart>,
    pub(crate) deadline: Deadline,
}

/// A publish that waits for its result.
pub(crate) struct Waiter {
    pub(crate) publish: SmallPublish,
    pub(crate) result: oneshot::Sender<Merged>,
}

/// The result of a publish that was to share a log entry.
pub(crate) enum Merged {
    /// The records are on disk on a quorum.
    Stored(PartitionId, Appended),
    /// The records may have been stored.
    Unknown(ApiError),
    /// Nothing was stored. The caller gets its records back and appends them without merging, so that it gets the
    /// result or the error that belongs to them alone.
    Refused(Checked<Vec<Record>>),
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn requests_wait_only_while_another_is_in_flight() {
        let merger = Merger::new(10);
        let first = merger.begin_if_idle(1).expect("idle");
        assert!(merger.begin_if_idle(1).is_none() && merger.begin_if_idle(2).is_some());
        let mut collected = merger.add(1, "a", 1).expect("the first").finish().boxed();
        assert!(merger.add(1, "b", 1).is_none());
        assert!((&mut collected).now_or_never().is_none());
        drop(first);
        let (requests, in_flight) = collected.now_or_never().expect("nothing is in flight");
        assert_eq!(requests, ["a", "b"]);
        assert!(merger.begin_if_idle(1).is_none());
        drop(in_flight);
        assert!(merger.queues.lock().is_empty());
        assert!(merger.add(1, "c", 1).expect("the first").finish().now_or_never().is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_delays_others_only_up_to_the_size_and_time_limits() {
        let merger = Merger::new(10);
        let _slow = merger.begin_if_idle(1);
        let full = merger.add(1, "a", 6).expect("the first");
        let next = merger.add(1, "b", 6).expect("too large to join");
        assert_eq!(full.finish().now_or_never().expect("full").0, ["a"]);
        let began = Instant::now();
        assert_eq!(next.finish().await.0, ["b"]);
        assert_eq!(began.elapsed(), 2 * MERGE_WAIT, "two sends were in flight");
        assert!(merger.add(1, "c", 1).is_some(), "requests that were sent take no more");
    }
}
