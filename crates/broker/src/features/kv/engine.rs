//! [`KeyIndexes`]: the keys of the stores that this node leads, sorted and in memory (docs/design/stores.md).

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::{GroupId, Offset, Record};
use tokio::sync::Mutex as AsyncMutex;
use tokio::time::Instant;

use crate::platform::memory::{MemoryPool, Reservation};

/// The memory that a key takes in an index besides its own bytes, including the unused part of the tree's nodes.
const KEY_OVERHEAD_BYTES: usize = 72;
/// An index that no list has used for this long gives way to one that lacks memory.
const EVICTABLE_AFTER: Duration = Duration::from_mins(1);
/// An index that no list has used for this long is dropped when another is added. Its store may have been deleted.
const FORGOTTEN_AFTER: Duration = Duration::from_hours(1);

/// The indexes of a node. Lists build and update them, so writes cost nothing more.
pub(crate) struct KeyIndexes {
    partitions: Mutex<BTreeMap<GroupId, UsedIndex>>,
    memory: MemoryPool,
    /// One list at a time has this. The others read only the values of their page.
    pub(super) read_ahead: AsyncMutex<ValuesAhead>,
}

struct UsedIndex {
    /// Locked while it is built or updated, so that concurrent lists do that work once.
    index: Arc<AsyncMutex<KeyIndex>>,
    used_at: Instant,
}

/// The index of one partition.
#[derive(Default)]
pub(super) enum KeyIndex {
    #[default]
    Missing,
    Ready(SortedKeys),
    /// The keys didn't fit in memory at this time, or couldn't be read.
    Unavailable(Instant),
}

/// Identifies the log that an index describes. As long as it is the same, the log only grows at its end and expires at
/// its start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LogIdentity {
    pub(super) group: GroupId,
    pub(super) term: u64,
    /// The last finished rewrite.
    pub(super) generation: u64,
}

/// The keys that have a value.
pub(super) struct SortedKeys {
    pub(super) log: LogIdentity,
    /// All records before this offset are indexed.
    pub(super) end: Offset,
    /// Whether a list has used the index since it was built.
    pub(super) was_used: bool,
    start: Offset,
    keys: BTreeMap<Box<[u8]>, LastPut>,
    bytes: usize,
    memory: Reservation,
}

/// The record that has set a key's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct LastPut {
    pub(super) offset: Offset,
    pub(super) timestamp_ms: u64,
    pub(super) value_bytes: usize,
}

/// Values that a list has found in the batches of one page, and needs for its next pages.
#[derive(Default)]
pub(super) struct ValuesAhead {
    pub(super) log: Option<LogIdentity>,
    pub(super) values: BTreeMap<Offset, Bytes>,
}

impl KeyIndexes {
    pub(crate) fn new(bytes_max: usize) -> Self {
        Self { partitions: Mutex::default(), memory: MemoryPool::new(bytes_max), read_ahead: AsyncMutex::default() }
    }

    pub(super) fn of(&self, group: GroupId) -> Arc<AsyncMutex<KeyIndex>> {
        if !self.partitions.lock().contains_key(&group) {
            self.drop_unused(FORGOTTEN_AFTER);
        }
        let used_at = Instant::now();
        let mut partitions = self.partitions.lock();
        let used = partitions.entry(group).or_insert_with(|| UsedIndex { index: Arc::default(), used_at });
        used.used_at = used_at;
        Arc::clone(&used.index)
    }

    pub(super) fn empty(&self, log: LogIdentity, end: Offset) -> SortedKeys {
        let memory = self.memory.reserve();
        SortedKeys { log, end, was_used: false, start: Offset::ZERO, keys: BTreeMap::new(), bytes: 0, memory }
    }

    /// Reserves the memory of `keys`, and `extra_bytes`. If this returns false, the caller must drop `keys`.
    pub(super) fn reserve(&self, keys: &mut SortedKeys, extra_bytes: usize) -> bool {
        keys.memory.resize(keys.bytes + extra_bytes);
        let fits = || self.memory.used() <= keys.memory.limit();
        if !fits() {
            self.drop_unused(EVICTABLE_AFTER);
        }
        fits()
    }

    fn drop_unused(&self, age: Duration) {
        // A large index takes milliseconds to drop, which happens after the lock is released.
        let _unused = Vec::from_iter(self.partitions.lock().extract_if(.., |_, used| used.used_at.elapsed() >= age));
    }
}

impl SortedKeys {
    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    /// Makes a record the last one of its key.
    pub(super) fn apply(&mut self, offset: Offset, record: &Record) {
        let key = &record.ordering_key[..];
        let put = LastPut { offset, timestamp_ms: record.timestamp_ms, value_bytes: record.data.len() };
        if key.is_empty() || is_tombstone(record) || offset < self.start {
            if self.keys.remove(key).is_some() {
                self.bytes -= key.len() + KEY_OVERHEAD_BYTES;
            }
        } else if self.keys.insert(key.into(), put).is_none() {
            self.bytes += key.len() + KEY_OVERHEAD_BYTES;
        }
    }

    /// Removes the keys whose values retention has removed.
    pub(super) fn expire_before(&mut self, start: Offset) {
        if start > self.start {
            self.start = start;
            let expired = self.keys.extract_if(.., |_, put| put.offset < start);
            self.bytes -= expired.map(|(key, _)| key.len() + KEY_OVERHEAD_BYTES).sum::<usize>();
        }
    }

    /// The keys that begin with `prefix` and sort after `after`, in order.
    pub(super) fn range<'a>(&'a self, prefix: &'a [u8], after: &[u8]) -> impl Iterator<Item = (&'a [u8], LastPut)> {
        let from = if after < prefix { Bound::Included(prefix) } else { Bound::Excluded(after) };
        let keys = self.keys.range::<[u8], _>((from, Bound::Unbounded)).map(|(key, put)| (&key[..], *put));
        keys.take_while(move |(key, _)| key.starts_with(prefix))
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::batch::kafka::TOMBSTONE_ATTRIBUTE;

    use super::*;

    fn filled(indexes: &KeyIndexes, group: u64, names: &[&'static str]) -> SortedKeys {
        let mut keys = indexes.empty(LogIdentity { group: GroupId::new(group), term: 1, generation: 0 }, Offset::ZERO);
        for (offset, name) in (0..).zip(names) {
            keys.apply(Offset::new(offset), &Record::new(0, *name, [], "value"));
        }
        keys
    }

    fn listed(keys: &SortedKeys, prefix: &str, after: &str) -> String {
        let found = keys.range(prefix.as_bytes(), after.as_bytes());
        Vec::from_iter(found.map(|(key, put)| format!("{}@{}", key.escape_ascii(), put.offset))).join(" ")
    }

    #[test]
    fn a_range_has_the_last_put_of_each_key_with_the_prefix() {
        let keys = filled(&KeyIndexes::new(0), 1, &["b/2", "c", "b/", "a", "b/1", "", "b/2"]);
        assert_eq!(listed(&keys, "", ""), "a@3 b/@2 b/1@4 b/2@6 c@1");
        assert_eq!(listed(&keys, "b/", "a"), "b/@2 b/1@4 b/2@6");
        assert_eq!(listed(&keys, "b/", "b/"), "b/1@4 b/2@6");
        assert_eq!(listed(&keys, "b/", "b/2"), "");
    }

    #[test]
    fn deleted_and_expired_keys_leave_the_index_and_free_their_memory() {
        let mut keys = filled(&KeyIndexes::new(0), 1, &["expired", "renewed", "deleted", "renewed"]);
        let attributes = vec![(TOMBSTONE_ATTRIBUTE.0.to_owned(), TOMBSTONE_ATTRIBUTE.1.to_owned())];
        keys.apply(Offset::new(4), &Record { attributes, ..Record::new(0, "deleted", [], "") });
        keys.expire_before(Offset::new(2));
        assert_eq!(listed(&keys, "", ""), "renewed@3");
        assert_eq!(keys.bytes, "renewed".len() + KEY_OVERHEAD_BYTES);

        keys.expire_before(Offset::new(6));
        keys.apply(Offset::new(5), &Record::new(0, "expired before it was indexed", [], "value"));
        assert_eq!(listed(&keys, "", ""), "");
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_unused_index_gives_way_to_another() {
        let indexes = KeyIndexes::new(2 * (1 + KEY_OVERHEAD_BYTES));
        let mut first = filled(&indexes, 1, &["a", "b"]);
        assert!(indexes.reserve(&mut first, 0), "at the limit");
        *indexes.of(GroupId::new(1)).lock().await = KeyIndex::Ready(first);

        assert!(!indexes.reserve(&mut filled(&indexes, 2, &["c"]), 0));
        tokio::time::advance(EVICTABLE_AFTER).await;
        assert!(indexes.reserve(&mut filled(&indexes, 2, &["c"]), 0));
        assert!(!indexes.reserve(&mut filled(&indexes, 2, &["c", "d"]), 1), "one past the limit");
    }
}
