//! [`Batch`]: messages of one ordering key that were delivered together, and which of them are still valid.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_types::sabotage::{Bug, is_planted};
use tokio::time::Instant;

use super::in_flight::DeliveryNumber;

/// Consecutive deliveries of one ordering key. If one is nacked or loses its lease, the node revokes the later ones,
/// and they must not be handled.
#[derive(Debug)]
pub(super) struct Batch {
    /// Identifies the ordering key, by the number of the key's first delivery. All batches of the key share this value,
    /// because a handler can outlive its batch and must still block the key's next batch.
    pub(super) key_id: Arc<DeliveryNumber>,
    /// Deliveries from this number on are revoked.
    end: AtomicU64,
    /// The application has started to handle the deliveries before this number. Later deliveries may already count as
    /// taken while they wait for the key's running handler.
    started: AtomicU64,
    since: Instant,
}

impl Batch {
    fn new(key_id: Arc<DeliveryNumber>) -> Arc<Self> {
        Arc::new(Self { key_id, end: AtomicU64::new(u64::MAX), started: AtomicU64::new(0), since: Instant::now() })
    }

    /// Returns true unless this client knows that the delivery is revoked.
    pub(super) fn is_valid(&self, number: DeliveryNumber) -> bool {
        number.0 < self.end.load(Ordering::Relaxed) || is_planted(Bug::NackOvertakenInClient)
    }

    /// Revokes a delivery and all later ones of the batch, after a nack or a lost lease.
    pub(super) fn end_at(&self, number: DeliveryNumber) {
        self.end.fetch_min(number.0, Ordering::Relaxed);
    }

    /// Records that a delivery is about to start. Call this before the delivery is marked as taken, which locks the
    /// `PrefetchTracker`. If the node recalls the delivery at the same time, that lock decides the race: either the
    /// worker sees that the delivery has started, or the application sees that it was recalled.
    pub(super) fn note_start(&self, number: DeliveryNumber) {
        self.started.fetch_max(number.next().0, Ordering::Relaxed);
    }

    pub(super) fn has_started(&self, number: DeliveryNumber) -> bool {
        number.0 < self.started.load(Ordering::Relaxed)
    }

    /// Returns true if revoked deliveries of the batch may still arrive, so that the batch must be remembered.
    fn is_awaited(&self) -> bool {
        self.end.load(Ordering::Relaxed) < u64::MAX && self.since.elapsed() < ARRIVAL_TIMEOUT
    }
}

/// Maximum time until the last delivery of a batch arrives. Nodes send a batch at once, and close a stream that reads
/// nothing for 30 s.
const ARRIVAL_TIMEOUT: Duration = Duration::from_secs(60);

/// The map of batches is pruned only after it has grown to at least twice this size.
const BATCHES_MIN: usize = 64;

/// The latest batch of every ordering key, by partition.
#[derive(Debug, Default)]
pub(super) struct Batches {
    latest: BTreeMap<(u32, Bytes), Arc<Batch>>,
    /// Number of batches at which finished ones are removed.
    prune_at: usize,
}

impl Batches {
    /// Assigns a new delivery to its batch. Returns `None` if the delivery is unordered.
    pub(super) fn of(
        &mut self,
        number: DeliveryNumber,
        partition: u32,
        key: &Bytes,
        order: pb::KeyOrder,
    ) -> Option<Arc<Batch>> {
        if order == pb::KeyOrder::Unspecified {
            return None;
        }
        if self.latest.len() >= self.prune_at {
            let is_used = |batch: &Arc<Batch>| Arc::strong_count(batch) > 1 || Arc::strong_count(&batch.key_id) > 1;
            self.latest.retain(|_, batch| is_used(batch) || batch.is_awaited());
            self.prune_at = self.latest.len().max(BATCHES_MIN) * 2;
        }
        let batch = match self.latest.entry((partition, key.clone())) {
            Entry::Vacant(free) => free.insert(Batch::new(Arc::new(number))),
            Entry::Occupied(latest) if order == pb::KeyOrder::Next => latest.into_mut(),
            Entry::Occupied(mut latest) => {
                // The node starts a new batch only after the previous one is settled or revoked.
                latest.insert(Batch::new(Arc::clone(&latest.get().key_id))).end_at(DeliveryNumber::default());
                latest.into_mut()
            }
        };
        Some(Arc::clone(batch))
    }

    /// Revokes all batches of a partition after a leader change: the new leader doesn't know the earlier deliveries.
    pub(super) fn end_all(&self, partition: u32) {
        let of_partition = self.latest.range((partition, Bytes::new())..).take_while(|((of, _), _)| *of == partition);
        of_partition.for_each(|(_, batch)| batch.end_at(DeliveryNumber::default()));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::{BATCHES_MIN, Batches, Bytes, DeliveryNumber, pb};
    use pb::KeyOrder::{First, Next, Unspecified};

    const KEY: Bytes = Bytes::from_static(b"key");

    #[test]
    fn a_nack_revokes_later_deliveries_of_the_key_until_a_new_batch_starts() {
        let mut batches = Batches::default();
        let nth = DeliveryNumber;
        let first = batches.of(nth(0), 0, &KEY, First).unwrap();
        let other = batches.of(nth(1), 0, &Bytes::from_static(b"other"), First).unwrap();
        let second = batches.of(nth(2), 0, &KEY, Next).unwrap();
        second.end_at(nth(2));
        assert!(first.is_valid(nth(0)) && !second.is_valid(nth(2)) && other.is_valid(nth(1)));
        let under_way = batches.of(nth(3), 0, &KEY, Next).unwrap();
        assert!(!under_way.is_valid(nth(3)), "it was sent before the node knew");
        let again = batches.of(nth(4), 0, &KEY, First).unwrap();
        assert!(again.is_valid(nth(4)) && !first.is_valid(nth(0)), "the node has taken back all earlier ones");
        assert!(batches.of(nth(5), 0, &KEY, Next).unwrap().is_valid(nth(5)));
    }

    #[test]
    fn a_leader_change_revokes_only_the_batches_of_its_partition() {
        let mut batches = Batches::default();
        let nth = DeliveryNumber;
        let here = batches.of(nth(0), 0, &KEY, First).unwrap();
        let there = batches.of(nth(1), 1, &KEY, First).unwrap();
        assert!(here.is_valid(nth(0)));
        batches.end_all(0);
        assert!(!here.is_valid(nth(0)) && there.is_valid(nth(1)));
    }

    #[test]
    fn unordered_deliveries_have_no_batch_and_finished_batches_are_pruned() {
        let mut batches = Batches::default();
        assert!(batches.of(DeliveryNumber(0), 0, &KEY, Unspecified).is_none());
        let kept = batches.of(DeliveryNumber(0), 0, &KEY, First).unwrap();
        for number in 1..100 * BATCHES_MIN as u64 {
            let _over = batches.of(DeliveryNumber(number), 0, &Bytes::from(number.to_string()), First);
        }
        assert!(batches.latest.len() <= 2 * (BATCHES_MIN + 1), "{}", batches.latest.len());
        assert!(
            batches.of(DeliveryNumber(9), 0, &KEY, Next).unwrap().is_valid(DeliveryNumber(9))
                && kept.is_valid(DeliveryNumber(0))
        );
    }
}
