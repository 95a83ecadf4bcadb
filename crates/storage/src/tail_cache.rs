use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::{Mutex, MutexGuard};

use crate::entry::LogEntry;

/// The size limit of one replica's cache of recent log entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TailCacheLimits {
    /// Maximum cached bytes. Entries that are not durable yet may exceed it, because the cache holds the only readable
    /// copy.
    pub bytes: u64,
}

impl Default for TailCacheLimits {
    fn default() -> Self {
        TailCacheLimits { bytes: 8 << 20 }
    }
}

/// Default limit on the total bytes in a node's tail caches.
const NODE_BYTES_DEFAULT: u64 = 64 << 20;

/// Eviction continues until this many sixteenths of the node's limit are free, so that not every append has to evict.
const RECLAIM_SIXTEENTHS: u64 = 1;

/// The memory budget shared by all tail caches of a node. With only a limit per replica, memory would grow with the
/// number of replicas.
pub(crate) struct TailBudget {
    bytes_max: AtomicU64,
    used: AtomicU64,
    /// A logical clock that ticks on every access to any cache. It measures how long a cache has been idle.
    clock: AtomicU64,
    caches: Mutex<Vec<Weak<Mutex<TailCache>>>>,
}

impl TailBudget {
    pub(crate) fn new() -> TailBudget {
        TailBudget {
            bytes_max: AtomicU64::new(NODE_BYTES_DEFAULT),
            used: AtomicU64::new(0),
            clock: AtomicU64::new(0),
            caches: Mutex::default(),
        }
    }

    pub(crate) fn set_bytes_max(&self, bytes: u64) {
        self.bytes_max.store(bytes, Ordering::Relaxed);
        self.reclaim();
    }

    /// Bytes of all entries in all caches.
    pub(crate) fn used(&self) -> u64 {
        self.used.load(Ordering::Relaxed)
    }

    /// Creates a replica's cache under this budget.
    pub(crate) fn cache(self: &Arc<Self>, limits: TailCacheLimits) -> SharedTail {
        let cache = Arc::new(Mutex::new(TailCache::new(limits, Arc::clone(self))));
        let mut caches = self.caches.lock();
        caches.retain(|cache| cache.strong_count() > 0);
        caches.push(Arc::downgrade(&cache));
        SharedTail { cache, budget: Arc::clone(self) }
    }

    /// Evicts durable entries, from large and idle caches first, until the node is within its limit or nothing is
    /// evictable. The caller must hold no cache lock.
    fn reclaim(&self) {
        let bytes_max = self.bytes_max.load(Ordering::Relaxed);
        if self.used() <= bytes_max {
            return;
        }
        // If the lock is taken, another thread is already evicting.
        let Some(caches) = self.caches.try_lock() else { return };
        let goal = bytes_max - bytes_max / 16 * RECLAIM_SIXTEENTHS;
        let now = self.clock.load(Ordering::Relaxed);
        let mut candidates: Vec<(u64, Arc<Mutex<TailCache>>)> = caches
            .iter()
            .filter_map(Weak::upgrade)
            .map(|cache| {
                let weight = cache.lock().eviction_score(now);
                (weight, cache)
            })
            .filter(|(weight, _)| *weight > 0)
            .collect();
        drop(caches);
        candidates.sort_unstable_by_key(|(weight, _)| std::cmp::Reverse(*weight));
        for (_, cache) in candidates {
            let excess = self.used().saturating_sub(goal);
            if excess == 0 {
                return;
            }
            cache.lock().evict_bytes(excess);
        }
    }

    fn tick(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed) + 1
    }
}

/// One replica's tail cache, shared between its log and the node's budget. No other lock may be taken while it is
/// locked.
#[derive(Clone)]
pub(crate) struct SharedTail {
    cache: Arc<Mutex<TailCache>>,
    budget: Arc<TailBudget>,
}

impl SharedTail {
    pub(crate) fn lock(&self) -> MutexGuard<'_, TailCache> {
        self.cache.lock()
    }

    /// See [`TailCache::append`].
    pub(crate) fn append(&self, entries: Vec<LogEntry>) -> u64 {
        let append = self.lock().append(entries);
        self.budget.reclaim();
        append
    }

    /// See [`TailCache::durable`].
    pub(crate) fn durable(&self, append: u64) {
        self.lock().durable(append);
        self.budget.reclaim();
    }
}

/// The newest entries of a log, without gaps, up to the log's end.
///
/// Followers, the state machine and consumers read each entry soon after it is appended. Until the writer has committed
/// an entry, it is readable only here.
pub(crate) struct TailCache {
    entries: VecDeque<CachedEntry>,
    bytes: u64,
    limits: TailCacheLimits,
    budget: Arc<TailBudget>,
    /// The budget's logical clock at the last append or read.
    used_at: u64,
    /// Appends are numbered, because an index can be appended again after a truncation: the
    /// completion of the first append must not make the second one look durable.
    appends: u64,
    appends_durable: u64,
}

struct CachedEntry {
    append: u64,
    entry: LogEntry,
}

impl TailCache {
    fn new(limits: TailCacheLimits, budget: Arc<TailBudget>) -> TailCache {
        let entries = VecDeque::new();
        TailCache { entries, bytes: 0, limits, budget, used_at: 0, appends: 0, appends_durable: 0 }
    }

    /// Adds entries after the last one. Returns the append's number, for [`TailCache::durable`].
    fn append(&mut self, entries: Vec<LogEntry>) -> u64 {
        self.appends += 1;
        self.used_at = self.budget.tick();
        for entry in entries {
            if let Some(last) = self.entries.back() {
                assert_eq!(last.entry.id.index + 1, entry.id.index, "the tail of a log has no gaps");
            }
            self.bytes += entry.weight();
            self.budget.used.fetch_add(entry.weight(), Ordering::Relaxed);
            self.entries.push_back(CachedEntry { append: self.appends, entry });
        }
        self.evict();
        self.appends
    }

    /// Marks this append and all earlier ones as durable, so that their entries may be evicted.
    fn durable(&mut self, append: u64) {
        assert!(append <= self.appends, "append {append} is durable before it was made");
        self.appends_durable = self.appends_durable.max(append);
        self.evict();
    }

    /// Removes the entries from `index` on.
    pub(crate) fn truncate_from(&mut self, index: u64) {
        while self.entries.back().is_some_and(|cached| cached.entry.id.index >= index) {
            let removed = self.entries.pop_back();
            self.release(removed);
        }
    }

    /// Removes the entries up to and including `index`.
    pub(crate) fn purge(&mut self, index: u64) {
        while self.entries.front().is_some_and(|cached| cached.entry.id.index <= index) {
            self.pop_front();
        }
    }

    /// Returns the index of the first cached entry. All older entries are on disk.
    pub(crate) fn first_index(&self) -> Option<u64> {
        self.entries.front().map(|cached| cached.entry.id.index)
    }

    /// Returns the cached entries in `range`, stopping after the one that reaches `bytes_max`.
    pub(crate) fn read(&mut self, range: Range<u64>, bytes_max: u64) -> Vec<LogEntry> {
        let Some(first) = self.first_index() else { return Vec::new() };
        self.used_at = self.budget.tick();
        let position = |index: u64| usize::try_from(index.saturating_sub(first)).unwrap_or(usize::MAX);
        let end = position(range.end).min(self.entries.len());
        let start = position(range.start).min(end);
        let mut bytes = 0;
        let mut taken = Vec::new();
        for cached in self.entries.range(start..end) {
            bytes += cached.entry.body.len() as u64;
            taken.push(cached.entry.clone());
            if bytes >= bytes_max {
                break;
            }
        }
        taken
    }

    /// Eviction score: bytes times idle time; 0 if nothing is evictable. The highest score is evicted first.
    fn eviction_score(&self, now: u64) -> u64 {
        let idle = now.saturating_sub(self.used_at) + 1;
        if self.first_is_durable() { self.bytes.saturating_mul(idle) } else { 0 }
    }

    /// Evicts durable entries, oldest first, until `bytes` are free or none is left.
    fn evict_bytes(&mut self, bytes: u64) {
        let goal = self.bytes.saturating_sub(bytes);
        while self.bytes > goal && self.first_is_durable() {
            self.pop_front();
        }
    }

    fn evict(&mut self) {
        while self.bytes > self.limits.bytes && self.first_is_durable() {
            self.pop_front();
        }
    }

    fn first_is_durable(&self) -> bool {
        self.entries.front().is_some_and(|cached| cached.append <= self.appends_durable)
    }

    fn pop_front(&mut self) {
        let removed = self.entries.pop_front();
        self.release(removed);
    }

    fn release(&mut self, removed: Option<CachedEntry>) {
        let weight = removed.map_or(0, |cached| cached.entry.weight());
        self.bytes -= weight;
        self.budget.used.fetch_sub(weight, Ordering::Relaxed);
    }
}

impl Drop for TailCache {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
    use bytes::Bytes;

    use super::*;
    use crate::entry::{EntryId, EntryKind};

    fn entries(range: Range<u64>) -> Vec<LogEntry> {
        range
            .map(|index| {
                let id = EntryId { term: 1, index };
                LogEntry { id, kind: EntryKind::Command, body: Bytes::from(vec![0; 100]) }
            })
            .collect()
    }

    fn cache_of(entries_kept: u64) -> TailCache {
        let weight = entries(0..1)[0].weight();
        TailCache::new(TailCacheLimits { bytes: entries_kept * weight }, Arc::new(TailBudget::new()))
    }

    fn indices(cache: &mut TailCache) -> Vec<u64> {
        cache.read(0..u64::MAX, u64::MAX).iter().map(|entry| entry.id.index).collect()
    }

    #[test]
    fn only_durable_entries_are_evicted() {
        let mut cache = cache_of(2);
        let first = cache.append(entries(0..3));
        let second = cache.append(entries(3..6));
        assert_eq!(indices(&mut cache), [0, 1, 2, 3, 4, 5], "nothing is durable, so nothing may go");
        cache.durable(first);
        assert_eq!(indices(&mut cache), [3, 4, 5], "the limit is passed, but the rest is not durable");
        cache.durable(second);
        assert_eq!(indices(&mut cache), [4, 5]);
    }

    #[test]
    fn eviction_starts_one_entry_past_the_limit() {
        let mut cache = cache_of(2);
        let append = cache.append(entries(0..2));
        cache.durable(append);
        assert_eq!(indices(&mut cache), [0, 1], "at the limit");
        cache.append(entries(2..3));
        assert_eq!(indices(&mut cache), [1, 2], "one past it");
    }

    #[test]
    fn the_sync_of_a_truncated_append_does_not_mark_the_entries_that_replaced_it_durable() {
        let mut cache = cache_of(0);
        let first = cache.append(entries(0..4));
        cache.truncate_from(1);
        let second = cache.append(entries(1..4));
        cache.durable(first);
        assert_eq!(indices(&mut cache), [1, 2, 3]);
        cache.durable(second);
        assert_eq!(indices(&mut cache), [0; 0]);
    }

    #[test]
    fn purge_and_truncate_remove_entries_from_opposite_ends() {
        let mut cache = cache_of(100);
        cache.append(entries(5..15));
        cache.purge(7);
        cache.truncate_from(12);
        assert_eq!(indices(&mut cache), [8, 9, 10, 11]);
        cache.purge(20);
        assert_eq!((cache.first_index(), cache.bytes), (None, 0));
    }

    /// Creates a node budget of `entries_kept` entries, and caches without limits of their own.
    fn node_of(entries_kept: u64, caches: usize) -> (Arc<TailBudget>, Vec<SharedTail>) {
        let budget = Arc::new(TailBudget::new());
        budget.set_bytes_max(entries_kept * entries(0..1)[0].weight());
        let caches = (0..caches).map(|_| budget.cache(TailCacheLimits { bytes: u64::MAX })).collect();
        (budget, caches)
    }

    fn cached_indices(cache: &SharedTail) -> Vec<u64> {
        let mut cache = cache.lock();
        indices(&mut cache)
    }

    #[test]
    fn the_caches_of_a_node_share_one_limit() {
        let (budget, caches) = node_of(4, 2);
        for cache in &caches {
            let append = cache.append(entries(0..2));
            cache.durable(append);
        }
        assert_eq!((cached_indices(&caches[0]).len(), cached_indices(&caches[1]).len()), (2, 2), "at the bound");
        caches[1].append(entries(2..3));
        assert!(budget.used() <= 4 * entries(0..1)[0].weight(), "one past it");
    }

    #[test]
    fn the_least_recently_used_cache_is_evicted_first() {
        let (_, caches) = node_of(4, 2);
        for cache in &caches {
            let append = cache.append(entries(0..2));
            cache.durable(append);
        }
        // Both caches are equally large, but the first was read more recently.
        cached_indices(&caches[0]);
        caches[0].append(entries(2..3));
        assert_eq!(cached_indices(&caches[0]), [0, 1, 2]);
        assert!(cached_indices(&caches[1]).len() < 2);
    }

    #[test]
    fn entries_that_are_not_durable_may_exceed_the_node_limit() {
        let (budget, caches) = node_of(1, 2);
        let first = caches[0].append(entries(0..3));
        let second = caches[1].append(entries(0..3));
        assert_eq!((cached_indices(&caches[0]).len(), cached_indices(&caches[1]).len()), (3, 3));
        caches[0].durable(first);
        assert_eq!((cached_indices(&caches[0]).len(), cached_indices(&caches[1]).len()), (0, 3));
        caches[1].durable(second);
        assert!(budget.used() <= entries(0..1)[0].weight());
    }

    #[test]
    fn dropping_a_cache_frees_its_share_of_the_budget() {
        let (budget, mut caches) = node_of(10, 2);
        caches[0].append(entries(0..3));
        caches[1].append(entries(0..2));
        caches.remove(0);
        assert_eq!(budget.used(), 2 * entries(0..1)[0].weight());
        caches[0].lock().truncate_from(1);
        caches[0].lock().purge(0);
        assert_eq!(budget.used(), 0);
    }

    #[test]
    fn a_read_stops_after_the_entry_that_reaches_the_byte_limit() {
        let mut cache = cache_of(100);
        cache.append(entries(5..15));
        assert_eq!(cache.read(6..12, 1).len(), 1);
        assert_eq!(cache.read(6..12, 200).len(), 2);
        assert_eq!(cache.read(6..12, 201).len(), 3);
        assert_eq!(cache.read(6..12, u64::MAX).len(), 6);
        assert_eq!(cache.read(12..12, u64::MAX).len(), 0);
    }
}
