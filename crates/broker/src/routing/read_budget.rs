//! Limits concurrent readers, and the bytes that are buffered for readers slower than the disk.

use std::sync::Arc;
use std::task::Poll;

use quorate_consensus::Overload;
use quorate_model::{Offset, PartitionId, Record, RecordBatch};
use quorate_storage::StoredBatch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::fetch::records;
use crate::error::ApiError;
use crate::limits::{DECODED_BYTES_FREE, ORDINARY_BATCH_BYTES, READ_BYTES_MIN};
use crate::memory::MemoryPool;
use crate::pacing::pace_decompression;

/// The node's read limits, shared by all clones.
#[derive(Clone)]
pub(crate) struct Reads {
    reader_slots: Arc<Semaphore>,
    ahead: Arc<Semaphore>,
    limit: usize,
    /// The value of `limits.read_ahead_bytes`. The decoded batches of readers, those of subscriptions, the queued
    /// deliveries, and `retained` may each take as much again.
    pub(crate) bytes_limit: usize,
    decoded: Arc<Semaphore>,
    /// The tracking of prefetched deliveries.
    pub(crate) retained: MemoryPool,
}

/// Decodes the batches of one request. They may be thousands of times as large as they are stored.
#[derive(Clone)]
pub(crate) struct Decoder {
    reads: Reads,
    /// Lets the request hold one ordinary batch, whatever other requests hold.
    own: Arc<Semaphore>,
}

/// The records of a batch, and the memory that they take.
type Decoded = (Vec<(Offset, Record)>, Option<OwnedSemaphorePermit>);

impl Decoder {
    /// Decodes a batch. Waits for memory if it is much larger than its stored form, which [`Reads::ahead`] has counted.
    pub(crate) async fn records(&self, stored: &StoredBatch, partition: PartitionId) -> Result<Decoded, ApiError> {
        let size = |(_, record): &(Offset, Record)| record.data.len() + record.overhead_bytes();
        self.decode(stored, || Ok(records(stored, partition)?.collect()), size).await
    }

    /// Converts a Kafka batch to batches of version 1. Waits for memory as [`Decoder::records`] does.
    pub(crate) async fn native_batches(
        &self,
        stored: StoredBatch,
        partition: PartitionId,
    ) -> Result<(Vec<StoredBatch>, Option<OwnedSemaphorePermit>), ApiError> {
        if !RecordBatch::holds_kafka(&stored.batch) {
            return Ok((vec![stored], None));
        }
        self.decode(&stored, || super::batch_parts::native(&stored, partition), |part| part.batch.len()).await
    }

    async fn decode<T>(
        &self,
        stored: &StoredBatch,
        decode: impl Fn() -> Result<Vec<T>, ApiError>,
        size: impl Fn(&T) -> usize,
    ) -> Result<(Vec<T>, Option<OwnedSemaphorePermit>), ApiError> {
        if let Ok(batch) = RecordBatch::trusted(stored.batch.clone()) {
            pace_decompression(batch.header()).await;
        }
        let decoded = decode()?;
        let bytes: usize = decoded.iter().map(size).sum();
        if bytes <= 2 * stored.batch.len() + DECODED_BYTES_FREE {
            return Ok((decoded, None));
        }
        let mut acquiring = std::pin::pin!(async {
            tokio::select! {
                biased;
                own = Arc::clone(&self.own).acquire_owned(), if bytes <= ORDINARY_BATCH_BYTES => own.ok(),
                shared = self.reads.decoded(bytes) => shared,
            }
        });
        if let Poll::Ready(memory) = futures::poll!(tokio::task::unconstrained(acquiring.as_mut())) {
            return Ok((decoded, memory));
        }
        drop(decoded);
        let memory = acquiring.await;
        Ok((decode()?, memory))
    }
}

/// How many bytes one read may return, and their reservation in the read-ahead budget until they are delivered.
pub(crate) struct Ahead {
    pub(crate) bytes: u64,
    permit: Option<OwnedSemaphorePermit>,
}

impl Reads {
    pub(crate) fn new(readers: usize, read_ahead_bytes: usize) -> Self {
        Self {
            reader_slots: Arc::new(Semaphore::new(readers)),
            ahead: Arc::new(Semaphore::new(read_ahead_bytes)),
            limit: readers,
            bytes_limit: read_ahead_bytes,
            decoded: Arc::new(Semaphore::new(read_ahead_bytes)),
            retained: MemoryPool::new(read_ahead_bytes),
        }
    }

    /// A decoder for one request.
    pub(crate) fn decoder(&self) -> Decoder {
        Decoder { reads: self.clone(), own: Arc::new(Semaphore::new(1)) }
    }

    /// Waits until `bytes` of decoded batches fit into their budget.
    pub(crate) async fn decoded(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let permits = u32::try_from(bytes.min(self.bytes_limit)).unwrap_or(u32::MAX);
        Arc::clone(&self.decoded).acquire_many_owned(permits).await.ok()
    }

    /// Takes a slot for one partition reader, released on drop.
    pub(crate) fn enter(&self) -> Result<OwnedSemaphorePermit, Overload> {
        let full = |_| Overload::new("limits.readers", self.limit);
        Arc::clone(&self.reader_slots).try_acquire_owned().map_err(full)
    }

    /// Reserves `wanted` bytes. If the budget is exhausted, allows a small read anyway, so slow readers can't block
    /// others.
    pub(crate) fn ahead(&self, wanted: u64) -> Ahead {
        let asked = u32::try_from(wanted).unwrap_or(u32::MAX);
        match Arc::clone(&self.ahead).try_acquire_many_owned(asked) {
            Ok(permit) => Ahead { bytes: wanted, permit: Some(permit) },
            Err(_) => Ahead { bytes: READ_BYTES_MIN.min(wanted), permit: None },
        }
    }
}

impl Ahead {
    /// Shrinks the reservation to `bytes`.
    pub(crate) fn keep(&mut self, bytes: u64) {
        let Some(permit) = &mut self.permit else { return };
        let spare = permit.num_permits().saturating_sub(usize::try_from(bytes).unwrap_or(usize::MAX));
        drop(permit.split(spare));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn readers_beyond_the_limit_are_refused() {
        let reads = Reads::new(2, 1_000_000);
        let inside = [(); 2].map(|()| reads.enter());
        assert!(inside.iter().all(Result::is_ok), "at the bound");
        assert_eq!(reads.enter().err(), Some(Overload::new("limits.readers", 2)), "one past it");
        drop(inside);
        assert!(reads.enter().is_ok());
    }

    #[test]
    fn reads_are_small_when_the_read_ahead_budget_is_exhausted() {
        let reads = Reads::new(2, 1_000_000);
        let mut large = reads.ahead(1_000_000);
        assert_eq!(large.bytes, 1_000_000);
        assert_eq!(reads.ahead(500_000).bytes, READ_BYTES_MIN);
        // Less was found than was asked for.
        large.keep(400_000);
        assert_eq!(reads.ahead(600_000).bytes, 600_000);
        drop(large);
        assert_eq!(reads.ahead(1_000_000).bytes, 1_000_000);
    }
}
