//! A replica's index of aborted offsets: in memory for readers, and in storage for the next start.
//!
//! A Raft snapshot doesn't include the index. A replica that installs one reads only the log after it, and the records
//! that a rewrite has copied there include no aborted ones.

use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, MutexGuard};
use quorate_model::Offset;
use quorate_model::partition::kafka_transactions::{Aborted, AbortedRange};
use quorate_storage::{StateStore, StorageError};

/// The offsets of aborted Kafka transactions. To avoid deadlocks, this may be locked while the state machine is locked,
/// but never the other way round.
#[derive(Default)]
pub(crate) struct AbortedIndex {
    aborted: Mutex<Aborted>,
    /// Lets partitions without aborted offsets skip the lock.
    is_used: AtomicBool,
}

impl AbortedIndex {
    /// Locks the index; `None` if no offset was ever aborted.
    pub(crate) fn get(&self) -> Option<MutexGuard<'_, Aborted>> {
        self.is_used.load(Ordering::Acquire).then(|| self.aborted.lock())
    }

    /// Reads the stored ranges. Those of entries after the checkpoint are added again when the log is replayed.
    pub(crate) async fn load(&self, store: &StateStore) -> Result<(), StorageError> {
        let ranges = store.aborted().await?;
        self.insert(&ranges);
        Ok(())
    }

    /// Adds ranges, and stores them.
    pub(crate) fn add(&self, store: &StateStore, ranges: &[AbortedRange]) {
        store.put_aborted(self.insert(ranges));
    }

    /// Forgets all ranges, for a replica that is emptied.
    pub(crate) fn clear(&self) {
        *self.aborted.lock() = Aborted::default();
    }

    /// Forgets the ranges before the log start. Returns whether stored ranges can now be deleted.
    pub(crate) fn trim_to(&self, log_start: Offset) -> bool {
        self.get().is_some_and(|mut aborted| aborted.trim_to(log_start))
    }

    /// Forgets the ranges before `end`, whose records a rewrite or the tier has dropped. Returns whether stored ranges
    /// can now be deleted.
    pub(crate) fn forget_before(&self, end: Offset) -> bool {
        self.get().is_some_and(|mut aborted| aborted.forget_before(end))
    }

    fn insert<'a>(&self, ranges: &'a [AbortedRange]) -> Vec<&'a AbortedRange> {
        let mut aborted = self.aborted.lock();
        let kept = ranges.iter().filter(|range| aborted.insert(range)).collect();
        self.is_used.store(!aborted.is_empty(), Ordering::Release);
        kept
    }
}
