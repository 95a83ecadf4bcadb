//! Submits the checked batches of one stream to their partitions, in order.

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::task::Poll;

use quorate_model::partition::MergedPart;
use quorate_model::{Appended, BatchHeader, PartitionId, RecordBatch};
use tokio::sync::Mutex;
use tokio::task::unconstrained;
use tokio::time::Instant;

use crate::log::append::{Append, OnElection};
use crate::log::rules::checked::Checked;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{REQUEST_TIME_MAX, SMALL_PUBLISH_BYTES, SMALL_PUBLISH_MESSAGES};
use crate::platform::partition::Partition;
use crate::routing::merger::{MergeKey, Merged, SmallPublish};
use crate::session::Session;

/// A fair lock for each partition to which the stream has batches in flight. Each of those batches holds a reference.
#[derive(Default)]
pub(super) struct PartitionLocks {
    locks: BTreeMap<PartitionId, Weak<Mutex<()>>>,
    /// Unused locks are dropped when there are more locks than this.
    prune_above: usize,
}

/// A client's batch that has passed all checks.
pub(super) struct Submission {
    pub(super) partition: Partition,
    pub(super) batch: Checked<RecordBatch>,
    /// The number that stands for the caller, and keeps its producer ids apart from equal ids of other callers; see
    /// [`Append::of_client`].
    pub(super) scope: u64,
    pub(super) arrived: Instant,
    pub(super) lock: Arc<Mutex<()>>,
}

impl PartitionLocks {
    pub(super) fn of(&mut self, partition: PartitionId) -> Arc<Mutex<()>> {
        if let Some(lock) = self.locks.get(&partition).and_then(Weak::upgrade) {
            return lock;
        }
        if self.locks.len() > self.prune_above {
            self.locks.retain(|_, lock| lock.strong_count() > 0);
            self.prune_above = 2 * self.locks.len() + 64;
        }
        let lock = Arc::default();
        self.locks.insert(partition, Arc::downgrade(&lock));
        lock
    }
}

impl Submission {
    /// Appends the batch. The first poll fixes its place among the stream's batches for the partition.
    ///
    /// A small batch is merged with the batches of other clients only if the stream has no other batch in flight to
    /// that partition. A merged batch keeps the lock until it has its result, because a refused merge must be submitted
    /// again before any later batch.
    pub(super) async fn append(self, session: &Session) -> Result<Appended, ApiError> {
        let cluster = &session.cluster;
        let routing = session.routing;
        let Self { partition, batch, scope, arrived, lock } = self;
        let deadline = Deadline::after(REQUEST_TIME_MAX);
        let BatchHeader { count, crc, uncompressed_len, producer, .. } = *batch.header();
        let bytes = uncompressed_len as usize;
        let may_merge =
            Arc::strong_count(&lock) == 1 && bytes <= SMALL_PUBLISH_BYTES && count as usize <= SMALL_PUBLISH_MESSAGES;

        let locked = lock.lock().await;
        let key = MergeKey { topic: partition.id.topic, partition: Some(partition.id.index), routing };
        let alone = may_merge.then(|| cluster.append_alone(key));
        if let Some(None) = alone {
            let part = |stamp| MergedPart { scope, stamp, position: 0, count, crc };
            let publish = SmallPublish { records: batch.decode()?, bytes, producer: producer.map(part), deadline };
            match cluster.append_merged(key, &partition, publish).await {
                Merged::Stored(_, appended) => return Ok(appended),
                Merged::Unknown(error) => return Err(error),
                Merged::Refused(_) => {}
            }
        }

        let append = Append::of_client(&partition, &batch, Some(scope), cluster.env.wall_clock_ms(), arrived);
        drop(batch);
        let mut appending = pin!(cluster.append(&partition, append, routing, OnElection::Fail, deadline));
        // The first poll enqueues the command. It is unconstrained, or it might yield before that.
        let first = futures::poll!(unconstrained(appending.as_mut()));
        drop(locked);
        let answer = match first {
            Poll::Ready(answer) => answer,
            Poll::Pending => appending.await,
        };
        Ok(answer.map_err(|error| session.name_backlog(error))??)
    }
}
