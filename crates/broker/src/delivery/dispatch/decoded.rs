//! The node's cache of decoded batches. All subscriptions of a partition share its batches (docs/design/delivery.md).

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::{GroupId, Offset, Record};

use crate::platform::limits::DISPATCH_RECENT_BYTES;

/// The memory of a cached batch apart from its records.
const ENTRY_BYTES: usize = 256;
/// A partition may cache [`DISPATCH_RECENT_BYTES`] for each of its readers. Readers beyond this number add nothing.
const READERS_COUNTED_MAX: usize = 16;

/// A partition, and whether its Kafka records have their append time as their publish time.
type Key = (GroupId, bool);

/// A decoded batch.
pub(super) struct Batch {
    pub(super) base: Offset,
    pub(super) records: Vec<Record>,
    /// The decoded size.
    pub(super) bytes: usize,
    /// The most memory that any one of the batch's messages takes besides its data.
    pub(super) overhead: usize,
    pub(super) is_kafka: bool,
}

/// The cache of all partitions. Beyond its limit it evicts the oldest batches, but never the newest.
#[derive(Clone)]
pub(crate) struct DecodedBatches(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    limit: usize,
    bytes: usize,
    partitions: BTreeMap<Key, PartitionBatches>,
    /// The partition of each batch, in the order of insertion. The key is the value of `inserted` at that time.
    order: BTreeMap<u64, Key>,
    inserted: u64,
}

#[derive(Default)]
struct PartitionBatches {
    readers: usize,
    bytes: usize,
    /// The partition's batches, by their base offsets.
    batches: BTreeMap<Offset, Arc<Batch>>,
    /// Each batch's key in [`State::order`], and its base offset. The oldest batch comes first.
    order: VecDeque<(u64, Offset)>,
}

/// One reader's access to a partition's batches. The batches are dropped together with the partition's last reader.
pub(super) struct Cache {
    all: DecodedBatches,
    key: Key,
}

impl Batch {
    pub(super) fn end(&self) -> Offset {
        Offset::new(self.base.get() + self.records.len() as u64)
    }

    pub(super) fn numbered(&self) -> impl Iterator<Item = (Offset, &Record)> {
        (self.base.get()..).map(Offset::new).zip(&self.records)
    }

    pub(super) fn record(&self, offset: Offset) -> Option<&Record> {
        self.records.get(usize::try_from(offset.checked_since(self.base)?).ok()?)
    }
}

impl DecodedBatches {
    pub(crate) fn new(limit: usize) -> Self {
        Self(Arc::new(Mutex::new(State { limit, ..State::default() })))
    }

    pub(super) fn of(&self, group: GroupId, uses_append_time: bool) -> Cache {
        let key = (group, uses_append_time);
        self.lock().partitions.entry(key).or_default().readers += 1;
        Cache { all: self.clone(), key }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Removes a partition's oldest batch, and returns it.
    fn evict(&mut self, key: Key) -> Option<Arc<Batch>> {
        let cached = self.partitions.get_mut(&key)?;
        let (number, base) = cached.order.pop_front()?;
        self.order.remove(&number);
        let batch = cached.batches.remove(&base)?;
        cached.bytes -= batch.bytes + ENTRY_BYTES;
        self.bytes -= batch.bytes + ENTRY_BYTES;
        if cached.order.len() < cached.order.capacity() / 4 {
            cached.order.shrink_to_fit();
        }
        Some(batch)
    }

    /// The partition from which a batch must be evicted after an insertion into `grown`. That is `grown` if it exceeds
    /// its own limit, or the partition with the oldest batch if the whole cache exceeds the node's limit.
    fn next_to_evict(&self, grown: Key) -> Option<Key> {
        let cached = self.partitions.get(&grown)?;
        if cached.bytes > cached.readers.min(READERS_COUNTED_MAX) * DISPATCH_RECENT_BYTES && cached.order.len() > 1 {
            return Some(grown);
        }
        self.order.values().next().copied().filter(|_| self.bytes > self.limit && self.order.len() > 1)
    }
}

impl Cache {
    pub(super) fn uses_append_time(&self) -> bool {
        self.key.1
    }

    /// The batch that has this offset.
    pub(super) fn get(&self, offset: Offset) -> Option<Arc<Batch>> {
        let state = self.all.lock();
        let (_, batch) = state.partitions.get(&self.key)?.batches.range(..=offset).next_back()?;
        (offset < batch.end()).then(|| Arc::clone(batch))
    }

    /// The cached batches from the start of `offsets` on, without a gap. The list ends with the batch at which their
    /// total size reaches `bytes_max`.
    pub(super) fn adjacent(&self, offsets: Range<Offset>, bytes_max: usize) -> Vec<Arc<Batch>> {
        let mut batches = Vec::new();
        let mut next = offsets.start;
        let mut bytes = 0;
        while bytes < bytes_max
            && next < offsets.end
            && let Some(batch) = self.get(next)
        {
            next = batch.end();
            bytes += batch.bytes;
            batches.push(batch);
        }
        batches
    }

    /// Adds a batch, unless there is one with its base offset.
    pub(super) fn insert(&self, batch: &Arc<Batch>) {
        // Declared first, so that the batches are freed after the lock is released.
        let mut evicted = Vec::new();
        let mut guard = self.all.lock();
        let state = &mut *guard;
        let Some(cached) = state.partitions.get_mut(&self.key).filter(|it| !it.batches.contains_key(&batch.base))
        else {
            return;
        };
        state.inserted += 1;
        cached.batches.insert(batch.base, Arc::clone(batch));
        cached.order.push_back((state.inserted, batch.base));
        cached.bytes += batch.bytes + ENTRY_BYTES;
        state.bytes += batch.bytes + ENTRY_BYTES;
        state.order.insert(state.inserted, self.key);
        while let Some(batch) = state.next_to_evict(self.key).and_then(|key| state.evict(key)) {
            evicted.push(batch);
        }
    }
}

impl Drop for Cache {
    fn drop(&mut self) {
        let mut evicted = Vec::new();
        let mut state = self.all.lock();
        let Some(cached) = state.partitions.get_mut(&self.key) else { return };
        cached.readers -= 1;
        if cached.readers == 0 {
            evicted.extend(std::iter::from_fn(|| state.evict(self.key)));
            state.partitions.remove(&self.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(base: u64, bytes: usize) -> Arc<Batch> {
        let records = vec![Record::new(0, "", [], ""); 2];
        Arc::new(Batch { base: Offset::new(base), records, bytes, overhead: 0, is_kafka: false })
    }

    #[test]
    fn the_cached_batches_of_many_partitions_stay_within_the_nodes_limit_and_the_newest_are_kept() {
        let all = DecodedBatches::new(10 << 20);
        let caches: Vec<_> = (0..100).map(|group| all.of(GroupId::new(group), false)).collect();
        caches.iter().for_each(|cache| cache.insert(&batch(0, 1 << 20)));
        assert!(all.lock().bytes <= 10 << 20);
        assert!(caches[90].get(Offset::ZERO).is_none() && caches[91].get(Offset::ZERO).is_some());
        caches[0].insert(&batch(0, 30 << 20));
        assert!(caches[0].get(Offset::new(1)).is_some(), "a batch beyond the limit is kept alone");
        drop(caches);
        let state = all.lock();
        assert_eq!((state.bytes, state.order.len(), state.partitions.len()), (0, 0, 0));
    }

    #[test]
    fn the_readers_of_a_partition_share_its_cached_batches_and_its_size_limit() {
        let all = DecodedBatches::new(usize::MAX);
        let [first, second] = [(); 2].map(|()| all.of(GroupId::new(1), false));
        [0, 2, 4, 6, 10].into_iter().for_each(|base| first.insert(&batch(base, 1_000_000)));
        let bases = |offsets: Range<u64>| {
            let found = second.adjacent(Offset::new(offsets.start)..Offset::new(offsets.end), usize::MAX);
            Vec::from_iter(found.iter().map(|batch| batch.base.get()))
        };
        assert_eq!([bases(0..20), bases(3..20), bases(3..6)], [vec![], vec![2, 4, 6], vec![2, 4]]);
        assert!(all.of(GroupId::new(1), true).get(Offset::new(2)).is_none());
    }
}
