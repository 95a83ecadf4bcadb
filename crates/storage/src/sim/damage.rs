//! Damaged log entries on a [`SimDisk`].

use std::ops::Range;

use bytes::Bytes;
use quorate_model::ReplicaId;

use super::{Disk, Rows, SimDisk};
use crate::engine::Table;
use crate::entry::EntryId;
use crate::error::StorageError;
use crate::keys;

/// The prefix of a row whose checksum doesn't match. The original value follows it.
const DAMAGED: &[u8] = b"\xffdamaged row";

impl SimDisk {
    /// Makes reads of a log entry fail with [`StorageError::Corruption`] until its row is written again.
    pub fn damage_entry(&self, replica: ReplicaId, index: u64) {
        let mut disk = self.lock();
        let key = (Table::Log, Bytes::from(keys::entry(replica, index)));
        let Disk { synced, visible, .. } = &mut *disk;
        for row in [synced.get_mut(&key), visible.get_mut(&key)].into_iter().flatten() {
            *row = [DAMAGED, &original(row)].concat().into();
        }
    }

    /// Reads a log entry's row as a power loss would leave it; `None` if there is none. The disk may be in use.
    pub fn durable_entry(&self, replica: ReplicaId, index: u64) -> Option<Result<Bytes, StorageError>> {
        self.lock().synced.get(&(Table::Log, Bytes::from(keys::entry(replica, index)))).map(intact)
    }

    /// Returns the indices of the entries that a replica would still know to be committed after a power loss. It omits
    /// those that the replica has purged, durably or not.
    pub fn committed_entries(&self, replica: ReplicaId) -> Range<u64> {
        let disk = self.lock();
        let after = |rows: &Rows, key: Vec<u8>| {
            let id = rows.get(&(Table::Raft, Bytes::from(key))).and_then(|row| EntryId::from_bytes(row));
            id.map_or(0, |id| id.index + 1)
        };
        after(&disk.visible, keys::purged(replica))..after(&disk.synced, keys::committed(replica))
    }
}

/// Returns a row, or the error of reading it if it is damaged.
pub(super) fn intact(row: &Bytes) -> Result<Bytes, StorageError> {
    if row.starts_with(DAMAGED) {
        return Err(StorageError::Corruption { detail: "injected checksum mismatch".to_owned() });
    }
    Ok(row.clone())
}

/// Returns a row as it was before any damage.
pub(super) fn original(row: &Bytes) -> Bytes {
    row.slice(if row.starts_with(DAMAGED) { DAMAGED.len() } else { 0 }..)
}
