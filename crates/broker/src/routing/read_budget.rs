//! Limits concurrent readers, and the bytes that are buffered for readers slower than the disk.

use std::ops::Range;
use std::sync::Arc;
use std::task::Poll;

use parking_lot::Mutex;
use quorate_consensus::Overload;
use quorate_model::{Offset, PartitionId, Record, RecordBatch};
use quorate_storage::StoredBatch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::batch_parts::records;
use super::caller_limits::{CallerLimit, Claim};
use super::peers::Traffic;
use crate::platform::error::ApiError;
use crate::platform::limits::{DECODED_BYTES_FREE, ORDINARY_BATCH_BYTES, READ_BYTES_MIN, READ_MEMORY_STALLED_AFTER};
use crate::platform::memory::{MemoryPool, Reservation};
use crate::platform::yielding::pace_decompression;

const READERS_SETTING: &str = "limits.readers";

/// The memory that a reader may hold without a reservation lies in this range. It shrinks as the readers grow in
/// number.
pub(crate) const UNRESERVED_BYTES: Range<usize> = (16 << 10)..(256 << 10);

/// How many partitions of one stream may hold a reservation at a time. Otherwise a paused reader of many partitions
/// could take all the memory.
const LARGE_READS_PER_STREAM: usize = 4;

/// Once a node has this many readers, its new streams ask other nodes to split large batches before sending them.
const WHOLE_BATCH_READERS: usize = 32;

/// The node's limits on reads, which all clones share. A clone can also carry one reader's caller and stream.
#[derive(Clone)]
pub(crate) struct Reads {
    reader_slots: Arc<Semaphore>,
    ahead: MemoryPool,
    /// When a reader has last reserved or released a large part of `ahead`.
    changed_at: Arc<Mutex<Instant>>,
    limit: usize,
    /// The value of `limits.read_ahead_bytes`, which limits `ahead`. Other kinds of memory have separate limits of the
    /// same size (docs/design/limits.md).
    pub(crate) bytes_limit: usize,
    decoded: Arc<Semaphore>,
    /// The memory of state that clients keep alive: the tracking of prefetched deliveries, watched messages, and the
    /// members and sessions of share groups.
    pub(crate) retained: MemoryPool,
    caller_limit: CallerLimit,
    /// Only for a stream: a permit for each of its partitions that holds a reservation.
    turns: Option<Arc<Semaphore>>,
    part_bytes: Option<usize>,
}

/// Decodes the batches of one request within a memory limit. A decoded batch may be thousands of times as large as its
/// stored form.
#[derive(Clone)]
pub(crate) struct Decoder {
    reads: Reads,
    /// Lets the request hold one ordinary batch, whatever other requests hold.
    own: Arc<Semaphore>,
}

/// The records of a batch, and the permit for their memory if they need one.
type Decoded = (Vec<(Offset, Record)>, Option<OwnedSemaphorePermit>);

impl Decoder {
    /// Decodes a batch. Waits for memory if it is much larger than its stored form, which [`Reads::ahead`] has counted.
    pub(crate) async fn records(&self, stored: &StoredBatch, partition: PartitionId) -> Result<Decoded, ApiError> {
        let size = |(_, record): &(Offset, Record)| record.data.len() + record.overhead_bytes();
        self.decode(stored, || Ok(records(stored, partition)?.collect()), size).await
    }

    /// Converts a Kafka batch to Quorate's own format (version 1). Waits for memory as [`Decoder::records`] does.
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
    reads: Reads,
    reserved: Reservation,
    claim: Claim,
}

/// A slot of `limits.readers`, released on drop.
pub(crate) struct ReaderSlot {
    _permit: OwnedSemaphorePermit,
    _claim: Claim,
}

impl Reads {
    pub(crate) fn new(readers: usize, read_ahead_bytes: usize) -> Self {
        Self {
            reader_slots: Arc::new(Semaphore::new(readers)),
            ahead: MemoryPool::new(read_ahead_bytes),
            changed_at: Arc::new(Mutex::new(Instant::now())),
            limit: readers,
            bytes_limit: read_ahead_bytes,
            decoded: Arc::new(Semaphore::new(read_ahead_bytes)),
            retained: MemoryPool::new(read_ahead_bytes),
            caller_limit: CallerLimit::default(),
            turns: None,
            part_bytes: None,
        }
    }

    /// Returns a clone whose reads also count towards one caller's part of the limits.
    pub(crate) fn of(&self, caller_limit: CallerLimit) -> Self {
        Self { caller_limit, ..self.clone() }
    }

    /// Returns these read limits for a client's stream. Its reader may be slow, so its batches wait for memory.
    /// Batches larger than `part_bytes` are always split.
    pub(crate) fn for_stream(self, part_bytes: Option<usize>) -> Self {
        let turns = Some(Arc::new(Semaphore::new(LARGE_READS_PER_STREAM)));
        Self { turns, part_bytes: part_bytes.map(|bytes| bytes.max(UNRESERVED_BYTES.start)), ..self }
    }

    pub(crate) fn is_stream(&self) -> bool {
        self.turns.is_some()
    }

    /// Waits until one more partition of this stream may hold a reservation.
    pub(crate) async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.turns.as_ref()?).acquire_owned().await.ok()
    }

    pub(crate) fn try_turn(&self) -> Option<OwnedSemaphorePermit> {
        Arc::clone(self.turns.as_ref()?).try_acquire_owned().ok()
    }

    pub(crate) fn part_bytes(&self) -> Option<usize> {
        self.part_bytes
    }

    /// The name of the caller for whom the reads are counted; empty if only the node's totals limit them.
    pub(crate) fn caller(&self) -> &str {
        self.caller_limit.caller()
    }

    /// The connection to use for reading from another node.
    pub(crate) fn traffic(&self) -> Traffic {
        if self.is_stream() { Traffic::Streams } else { Traffic::Records }
    }

    /// The size of the parts into which another node should split large batches, or 0 if it should send them whole.
    /// This node can't drop a batch that it has received and read it again later, so only a few readers get whole
    /// batches.
    pub(crate) fn forwarded_part_bytes(&self) -> u64 {
        if self.is_stream() && self.readers() >= WHOLE_BATCH_READERS { self.unreserved_bytes() as u64 } else { 0 }
    }

    fn readers(&self) -> usize {
        self.limit - self.reader_slots.available_permits()
    }

    /// The memory that a reader may hold without a reservation: an even part of a quarter of the budget.
    pub(crate) fn unreserved_bytes(&self) -> usize {
        (self.bytes_limit / 4 / self.readers().max(1)).clamp(UNRESERVED_BYTES.start, UNRESERVED_BYTES.end)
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

    /// Takes a slot for one partition reader.
    pub(crate) fn enter(&self) -> Result<ReaderSlot, ApiError> {
        let free = self.reader_slots.available_permits();
        let permit = Arc::clone(&self.reader_slots).try_acquire_owned();
        let _permit = permit.map_err(|_| Overload::new(READERS_SETTING, self.limit))?;
        Ok(ReaderSlot { _permit, _claim: self.caller_limit.claim_slot(READERS_SETTING, self.limit, free)? })
    }

    /// Reserves `wanted` bytes. If the budget or the caller's share is exhausted, allows a small read anyway, so slow
    /// readers can't block others.
    pub(crate) fn ahead(&self, wanted: u64) -> Ahead {
        let reserved = self.ahead.reserve();
        let claim = self.caller_limit.claim("limits.read_ahead_bytes");
        let mut ahead = Ahead { bytes: wanted, reads: self.clone(), reserved, claim };
        let asked = usize::try_from(wanted).unwrap_or(usize::MAX);
        if asked > self.ahead.free() || !ahead.reserve(asked) {
            ahead.bytes = READ_BYTES_MIN.min(wanted);
        }
        ahead
    }

    /// Whether the readers that have reserved memory seem to have stopped, so that waiting for them is useless.
    pub(crate) fn is_stalled(&self) -> bool {
        self.changed_at.lock().elapsed() >= READ_MEMORY_STALLED_AFTER
    }
}

impl Ahead {
    /// Sets the reservation to `bytes`. Returns false, and changes nothing, if the reservation would grow while the
    /// budget or the caller's share is exhausted. As long as any of both is left, it may grow beyond them, so that a
    /// large batch can be read at all.
    pub(crate) fn reserve(&mut self, bytes: usize) -> bool {
        self.reserve_within(bytes, self.reads.bytes_limit)
    }

    /// Like [`Ahead::covers`], for a single message or a Kafka batch, which can't be split. For these, the limit is
    /// twice the budget, so that slow readers of ordinary batches can't stop them.
    pub(crate) fn covers_whole(&mut self, bytes: usize) -> bool {
        self.reserve_within(bytes, self.reads.bytes_limit.saturating_mul(2)) || bytes <= self.reads.unreserved_bytes()
    }

    /// Like [`Ahead::covers_whole`], for a message from another node. For these, the limit is three times the budget.
    /// With the same limit as for sending, two nodes could deadlock: each would hold all its memory for messages that
    /// the other has no memory to receive.
    pub(crate) fn covers_received(&mut self, bytes: usize) -> bool {
        self.reserve_within(bytes, self.reads.bytes_limit.saturating_mul(3)) || bytes <= self.reads.unreserved_bytes()
    }

    fn reserve_within(&mut self, bytes: usize, limit: usize) -> bool {
        let held = self.reserved.bytes();
        let used = self.reads.ahead.used();
        let fits = bytes <= held || used < limit || used == held;
        let is_reserved = fits && self.claim.resize(bytes, limit.saturating_sub(used - held));
        if is_reserved {
            self.reserved.resize(bytes);
            self.note_change(held.abs_diff(bytes));
        }
        is_reserved
    }

    fn note_change(&self, bytes: usize) {
        if bytes > UNRESERVED_BYTES.end {
            *self.reads.changed_at.lock() = Instant::now();
        }
    }

    pub(crate) fn reserved_bytes(&self) -> usize {
        self.reserved.bytes()
    }

    /// Whether a reader may keep `bytes` in memory: they are reserved now, or need no reservation.
    pub(crate) fn covers(&mut self, bytes: usize) -> bool {
        self.reserve(bytes) || bytes <= self.reads.unreserved_bytes()
    }
}

impl Drop for Ahead {
    fn drop(&mut self) {
        self.note_change(self.reserved.bytes());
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
        assert_eq!(reads.enter().err().as_ref().and_then(|it| it.fact("limit")), Some("2"), "one past it");
        drop(inside);
        assert!(reads.enter().is_ok());
    }

    #[test]
    fn reads_are_small_when_the_read_ahead_budget_is_exhausted() {
        let reads = Reads::new(2, 1_000_000);
        let mut large = reads.ahead(1_000_000);
        assert_eq!(large.bytes, 1_000_000);
        assert_eq!(reads.ahead(500_000).bytes, READ_BYTES_MIN);
        // The read has returned less than was reserved for it.
        assert!(large.reserve(400_000));
        assert_eq!(reads.ahead(600_000).bytes, 600_000);
        drop(large);
        assert_eq!(reads.ahead(1_000_000).bytes, 1_000_000);
    }

    #[test]
    fn slow_readers_of_one_caller_leave_memory_for_another() {
        let reads = Reads::new(100, 64 << 20);
        let caller_limits = crate::routing::caller_limits::CallerLimits::default();
        let fill = |caller| {
            let held = std::iter::repeat_with(|| reads.of(caller_limits.of(caller)).ahead(0));
            Vec::from_iter(held.take(100).map_while(|mut it| it.covers(1 << 20).then_some(it)))
        };
        let first = fill("key:a");
        let second = fill("key:b");
        let system = fill("");
        assert_eq!([first.len(), second.len(), system.len()], [48, 12, 4]);
        assert!(reads.ahead(0).covers(UNRESERVED_BYTES.start), "a small read needs no reservation");
    }
}
