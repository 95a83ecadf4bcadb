//! Tracks corrupt rows. Any read that finds corruption records it here.
//!
//! An *unreadable entry* is a log entry that waits for a copy from a peer. A *damaged replica* must be rebuilt: a row
//! outside its log is corrupt, or no peer can supply one of its entries.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_model::ReplicaId;
use tokio::sync::watch;

use crate::engine::{Direction, RowReader, ScanLimit, Table};
use crate::error::StorageError;
use crate::keys;

/// The damaged replicas, each with the first corruption error seen.
pub type Damaged = BTreeMap<ReplicaId, StorageError>;

/// Maximum number of unreadable entries that are listed per replica.
const UNREADABLE_ENTRIES_MAX: usize = 1_024;

/// Counters of the damage found since the storage was opened, and gauges of the damage that remains.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DamageCounts {
    /// Log entries that were replaced by a peer's copy.
    pub repaired_entries: u64,
    /// Replicas that were found to need a rebuild.
    pub found_replicas: u64,
    /// Log entries that wait for a peer's copy. At most 1,024 per replica are counted.
    pub unreadable_entries: usize,
    /// Replicas that wait for a rebuild.
    pub damaged_replicas: usize,
}

/// The shared record of damage. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct DamageTracker {
    damaged: Arc<watch::Sender<Damaged>>,
    /// To avoid deadlocks, this is always locked before `damaged` is changed.
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The indices of each replica's unreadable entries. A replica without any has no entry here.
    unreadable: BTreeMap<ReplicaId, BTreeSet<u64>>,
    /// For each replica whose set in `unreadable` is full, a range that covers its further unreadable entries. As
    /// entries are repaired, every index of the range moves into the set. That includes intact entries, which a repair
    /// then only reads.
    unlisted: BTreeMap<ReplicaId, Range<u64>>,
    /// Replicas that were deleted or replaced, and whose damage is ignored. A read that was under way, or a peer's
    /// request, may still find damage in them.
    retired: BTreeSet<ReplicaId>,
    /// Replicas that count as damaged only until their unreadable entries are repaired or removed.
    damaged_by_entries: BTreeSet<ReplicaId>,
    repaired_entries: u64,
    found_replicas: u64,
}

impl DamageTracker {
    /// Marks the replica as damaged if `error` means corruption. Returns `error` unchanged.
    pub(crate) fn record(&self, replica: ReplicaId, error: StorageError) -> StorageError {
        if error.is_damage() {
            let mut state = self.state.lock();
            state.damaged_by_entries.remove(&replica);
            self.mark_damaged(&mut state, replica, &error);
        }
        error
    }

    /// Marks a replica as damaged. Returns false if it was marked already, or is retired.
    fn mark_damaged(&self, state: &mut State, replica: ReplicaId, error: &StorageError) -> bool {
        if state.retired.contains(&replica) {
            return false;
        }
        let is_first = self.damaged.send_if_modified(|damaged| {
            !damaged.contains_key(&replica) && damaged.insert(replica, error.clone()).is_none()
        });
        state.found_replicas += u64::from(is_first);
        is_first
    }

    /// Lists an entry as unreadable. Returns true if it is new in the list.
    pub(crate) fn record_unreadable(&self, replica: ReplicaId, index: u64) -> bool {
        let mut state = self.state.lock();
        if state.retired.contains(&replica) {
            return false;
        }
        let entries = state.unreadable.entry(replica).or_default();
        if entries.len() < UNREADABLE_ENTRIES_MAX || entries.contains(&index) {
            return entries.insert(index);
        }
        let unlisted = state.unlisted.entry(replica).or_insert(index..index);
        *unlisted = unlisted.start.min(index)..unlisted.end.max(index.saturating_add(1));
        false
    }

    /// Marks the replica as damaged because no peer can supply one of its unreadable entries.
    pub(crate) fn record_unrepairable(&self, replica: ReplicaId, error: &StorageError) {
        let mut state = self.state.lock();
        if self.mark_damaged(&mut state, replica, error) {
            state.damaged_by_entries.insert(replica);
        }
    }

    pub(crate) fn count_repair(&self) {
        self.state.lock().repaired_entries += 1;
    }

    /// Takes an entry off the list: it is readable, or no longer in the log.
    pub(crate) fn forget_entry(&self, replica: ReplicaId, index: u64) {
        let mut state = self.state.lock();
        let State { unreadable, unlisted, .. } = &mut *state;
        let Some(entries) = unreadable.get_mut(&replica) else { return };
        // The freed place goes to the next index of the unlisted range that isn't in the set yet. `any` consumes the
        // range up to that index.
        if entries.remove(&index)
            && !unlisted.get_mut(&replica).is_some_and(|rest| rest.any(|next| entries.insert(next)))
        {
            unlisted.remove(&replica);
        }
        if entries.is_empty() {
            state.unreadable.remove(&replica);
            if state.damaged_by_entries.remove(&replica) {
                self.damaged.send_if_modified(|damaged| damaged.remove(&replica).is_some());
            }
        }
    }

    /// Clears the record of a replica, and ignores its damage from now on.
    pub(crate) fn retire(&self, replica: ReplicaId) {
        let mut state = self.state.lock();
        state.retired.insert(replica);
        state.unlisted.remove(&replica);
        state.unreadable.remove(&replica);
        state.damaged_by_entries.remove(&replica);
        self.damaged.send_if_modified(|damaged| damaged.remove(&replica).is_some());
    }

    pub(crate) fn unreadable(&self) -> BTreeMap<ReplicaId, BTreeSet<u64>> {
        self.state.lock().unreadable.clone()
    }

    pub(crate) fn has_damage(&self, replica: ReplicaId) -> bool {
        self.state.lock().unreadable.contains_key(&replica) || self.damaged.borrow().contains_key(&replica)
    }

    pub(crate) fn counts(&self) -> DamageCounts {
        let state = self.state.lock();
        DamageCounts {
            repaired_entries: state.repaired_entries,
            found_replicas: state.found_replicas,
            unreadable_entries: state.unreadable.values().map(BTreeSet::len).sum(),
            damaged_replicas: self.damaged.borrow().len(),
        }
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Damaged> {
        self.damaged.subscribe()
    }
}

/// Wraps a [`RowReader`], and marks a replica as damaged when a read of its rows finds corruption.
pub(crate) struct DamageTrackingReader {
    pub(crate) rows: Arc<dyn RowReader>,
    pub(crate) tracker: DamageTracker,
}

impl DamageTrackingReader {
    fn track<T: Send + 'static>(
        &self,
        replica: Option<ReplicaId>,
        reading: BoxFuture<'static, Result<T, StorageError>>,
    ) -> BoxFuture<'static, Result<T, StorageError>> {
        let Some(replica) = replica else { return reading };
        let tracker = self.tracker.clone();
        reading.map(move |read| read.map_err(|error| tracker.record(replica, error))).boxed()
    }
}

impl RowReader for DamageTrackingReader {
    fn get(&self, table: Table, key: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
        let replica = owner(table, &key);
        self.track(replica, self.rows.get(table, key))
    }

    fn get_many(
        &self,
        table: Table,
        keys: Vec<Vec<u8>>,
        bytes_max: u64,
    ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>> {
        // All keys of one call belong to the same replica.
        let replica = keys.first().and_then(|key| owner(table, key));
        self.track(replica, self.rows.get_many(table, keys, bytes_max))
    }

    fn scan(
        &self,
        table: Table,
        range: Range<Vec<u8>>,
        limit: ScanLimit,
        direction: Direction,
    ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>> {
        // An error in a scan over several replicas can't be attributed to one of them.
        let replica = owner(table, &range.start).filter(|replica| range.end <= keys::replica_rows(*replica).end);
        self.track(replica, self.rows.scan(table, range, limit, direction))
    }
}

/// Returns the replica that owns a row; `None` for the node table.
fn owner(table: Table, key: &[u8]) -> Option<ReplicaId> {
    keys::replica_of(key).filter(|_| table != Table::Node)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A reader that reports corruption on every read.
    struct Damage;

    impl RowReader for Damage {
        fn get(&self, _: Table, _: Vec<u8>) -> BoxFuture<'static, Result<Option<Bytes>, StorageError>> {
            std::future::ready(Err(StorageError::Corruption { detail: "a row".to_owned() })).boxed()
        }

        fn get_many(
            &self,
            _: Table,
            _: Vec<Vec<u8>>,
            _: u64,
        ) -> BoxFuture<'static, Result<Vec<Option<Bytes>>, StorageError>> {
            std::future::ready(Err(StorageError::Corruption { detail: "one of some rows".to_owned() })).boxed()
        }

        fn scan(
            &self,
            _: Table,
            _: Range<Vec<u8>>,
            _: ScanLimit,
            _: Direction,
        ) -> BoxFuture<'static, Result<Vec<(Bytes, Bytes)>, StorageError>> {
            std::future::ready(Err(StorageError::Corruption { detail: "some row".to_owned() })).boxed()
        }
    }

    #[tokio::test]
    async fn corruption_marks_only_the_replica_that_owns_the_row() {
        let tracker = DamageTracker::default();
        let reader = DamageTrackingReader { rows: Arc::new(Damage), tracker: tracker.clone() };
        let limit = ScanLimit { rows: 1, bytes: 1 };
        let [first, second, third] = [1, 2, 3].map(ReplicaId::new);

        assert!(reader.get(Table::Node, keys::vote(third)).await.is_err());
        let several = keys::replica_rows(first).start..keys::replica_rows(third).end;
        assert!(reader.scan(Table::Log, several, limit, Direction::Forward).await.is_err());
        assert!(tracker.watch().borrow().is_empty());

        assert!(reader.get(Table::Raft, keys::vote(first)).await.is_err());
        assert!(reader.scan(Table::Log, keys::replica_rows(second), limit, Direction::Forward).await.is_err());
        assert!(reader.get_many(Table::Raft, vec![keys::vote(second)], 1).await.is_err());
        tracker.record(third, StorageError::Closed);
        let found = |detail: &str| StorageError::Corruption { detail: detail.to_owned() };
        assert_eq!(*tracker.watch().borrow(), Damaged::from([(first, found("a row")), (second, found("some row"))]));

        tracker.retire(first);
        assert!(reader.get(Table::Raft, keys::vote(first)).await.is_err());
        tracker.record_unreadable(first, 7);
        assert!(!tracker.has_damage(first));
        assert_eq!(tracker.watch().borrow().keys().copied().collect::<Vec<_>>(), [second]);
    }

    #[test]
    fn unreadable_entries_beyond_the_limit_are_listed_once_earlier_ones_are_repaired() {
        let tracker = DamageTracker::default();
        let replica = ReplicaId::new(1);
        let mut damaged: BTreeSet<u64> = (0..3_000).map(|number| number * 2).collect();
        damaged.iter().rev().for_each(|index| _ = tracker.record_unreadable(replica, *index));
        while let Some(listed) = tracker.unreadable().remove(&replica) {
            assert!(listed.len() <= UNREADABLE_ENTRIES_MAX);
            for index in listed {
                damaged.remove(&index);
                tracker.forget_entry(replica, index);
            }
        }
        assert_eq!(damaged, BTreeSet::new());
    }
}
