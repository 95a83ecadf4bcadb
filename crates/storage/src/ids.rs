//! The deduplication index: ids of messages and transactions, with their outcomes. Each replica writes it while it
//! applies the log, and the leader reads it.
//!
//! Ids are deleted one time period at a time, independently of the log: retention and snapshots don't remove them.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use quorate_model::limits::TRANSACTIONS_REMEMBERED;
use quorate_model::partition::commit::{IdRows, Remembered};

use crate::engine::{RowOp, Table};
use crate::error::StorageError;
use crate::keys;
use crate::log_writer::Completion;
use crate::state_store::StateStore;

impl StateStore {
    /// Writes new ids and deletes those of expired periods, in order with the log.
    pub fn put_ids(&self, IdRows { period, rows, keep_from }: &IdRows) {
        let table = Table::State;
        let key = |period, id| keys::id(self.replica(), period, id);
        let puts =
            rows.iter().map(|(id, row)| RowOp::Put { table, key: self.id_key(*period, *id), value: row.encode() });
        let deletion = keep_from.and_then(|kept| self.trim(key(0, 0)..key(kept, 0)));
        let unwritten = Arc::clone(self.unwritten_ids());
        let count = rows.len();
        unwritten.fetch_add(count, Ordering::AcqRel);
        let written = move |result: Result<(), StorageError>| {
            if result.is_ok() {
                unwritten.fetch_sub(count, Ordering::AcqRel);
            }
        };
        self.storage().write_deferred(puts.chain(deletion).collect(), Completion::call(written));
    }

    /// Finds the newest row of each id. May miss the last [`TRANSACTIONS_REMEMBERED`] ids, which the state machine
    /// keeps in memory: waiting for their rows would add an fsync to every lookup.
    pub async fn find_ids(
        &self,
        periods: RangeInclusive<u64>,
        ids: &[u128],
    ) -> Result<BTreeMap<u128, Remembered>, StorageError> {
        if self.unwritten_ids().load(Ordering::Acquire) > TRANSACTIONS_REMEMBERED {
            self.written().await?;
        }
        let mut keys = Vec::new();
        for period in periods {
            keys.extend(ids.iter().map(|id| self.id_key(period, *id)));
        }
        let rows = self.reader().get_many(Table::State, keys, u64::MAX).await?;
        let mut found = BTreeMap::new();
        for (id, row) in ids.iter().cycle().zip(rows) {
            let Some(row) = row else { continue };
            let row =
                Remembered::decode(&row).map_err(|error| StorageError::malformed(Table::State, error.to_string()))?;
            found.insert(*id, row);
        }
        Ok(found)
    }

    fn id_key(&self, period: u64, id: u128) -> Vec<u8> {
        keys::id(self.replica(), period, self.storage().keyed_hash(id))
    }
}
