//! The deduplication index: ids of messages and transactions, with their outcomes. Each replica writes it while it
//! applies the log, and the leader reads it.
//!
//! Ids are hashes, and RocksDB inserts random keys several times slower than a long sorted run. So a node collects the
//! new ids of all its replicas in an [`IdBuffer`], and writes them together. A restart recovers unwritten ids by
//! replaying the log from the last checkpoint, so the buffer is written before every checkpoint.
//!
//! Ids are deleted one time period at a time, independently of the log: retention and snapshots don't remove them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use quorate_model::ReplicaId;
use quorate_model::partition::commit::{IdRows, Remembered};

use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;
use crate::storage::Storage;

/// The number of ids at which a node writes its buffer. They take about 1 MiB.
const BUFFERED_IDS_MAX: usize = 16_384;

/// The ids that a node's replicas have applied, and that the database doesn't have yet.
#[derive(Default)]
pub(crate) struct IdBuffer {
    /// The period and outcome of each id, by replica and [keyed hash](Storage::keyed_hash).
    rows: Mutex<BTreeMap<(ReplicaId, u128), (u64, Remembered)>>,
    /// The number of writes that have left `rows`, and aren't readable yet.
    queued_writes: AtomicUsize,
}

impl Storage {
    /// Enqueues the buffered ids of all replicas.
    pub(crate) fn write_buffered_ids(&self) {
        // The lock is held until the rows are enqueued. Otherwise another thread could find the buffer empty, and its
        // checkpoint or lookup would overtake them.
        let mut rows = self.ids.rows.lock();
        if rows.is_empty() {
            return;
        }
        let mut puts = Vec::with_capacity(rows.len());
        for ((replica, hash), (period, row)) in std::mem::take(&mut *rows) {
            puts.push(RowOp::Put { table: Table::State, key: keys::id(replica, period, hash), value: row.encode() });
        }
        let buffer = Arc::clone(&self.ids);
        buffer.queued_writes.fetch_add(1, Ordering::AcqRel);
        let written = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                buffer.queued_writes.fetch_sub(1, Ordering::AcqRel);
            }
        };
        self.write_ordered(puts, Completion::call(written));
    }
}

impl StateStore {
    /// Adds new ids, which lookups find at once, and deletes those of expired periods.
    pub fn put_ids(&self, IdRows { period, rows, keep_from }: &IdRows) {
        let storage = self.storage();
        let replica = self.replica();
        let start_of = |period| keys::id(replica, period, 0);
        if let Some(deletion) = keep_from.and_then(|kept| self.trim(start_of(0)..start_of(kept))) {
            // A row that is written after the deletion of its period would stay forever.
            storage.write_buffered_ids();
            storage.write_ordered(vec![deletion], Completion::None);
        }
        let mut buffered = storage.ids.rows.lock();
        buffered.extend(rows.iter().map(|(id, row)| ((replica, storage.keyed_hash(*id)), (*period, *row))));
        if buffered.len() >= BUFFERED_IDS_MAX {
            drop(buffered);
            storage.write_buffered_ids();
        }
    }

    /// Finds the newest row of each id.
    pub async fn find_ids(
        &self,
        periods: RangeInclusive<u64>,
        ids: &[u128],
    ) -> Result<BTreeMap<u128, Remembered>, StorageError> {
        let mut found = BTreeMap::new();
        let mut missing = Vec::with_capacity(ids.len());
        {
            let buffered = self.storage().ids.rows.lock();
            for id in ids {
                let hash = self.storage().keyed_hash(*id);
                match buffered.get(&(self.replica(), hash)) {
                    Some((_, row)) => found.extend([(*id, *row)]),
                    None => missing.push((*id, hash)),
                }
            }
        }
        if self.storage().ids.queued_writes.load(Ordering::Acquire) > 0 {
            self.written().await?;
        }

        let mut keys = Vec::new();
        for period in periods {
            keys.extend(missing.iter().map(|(_, hash)| keys::id(self.replica(), period, *hash)));
        }
        let rows = self.reader().get_many(Table::State, keys, u64::MAX).await?;
        for ((id, _), row) in missing.iter().cycle().zip(rows) {
            let Some(row) = row else { continue };
            let row =
                Remembered::decode(&row).map_err(|error| StorageError::malformed(Table::State, error.to_string()))?;
            found.insert(*id, row);
        }
        Ok(found)
    }
}
