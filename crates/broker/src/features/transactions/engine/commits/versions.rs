//! [`Versions`]: the versions of streams that were read lately. An append usually follows a read, and then needs no
//! lookup in the index.

use std::collections::{BTreeMap, BTreeSet};

use futures::future::try_join_all;
use parking_lot::Mutex;
use quorate_consensus::{RaftGroup, ReadError};
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::{IndexScope, StreamKey};
use quorate_model::{GroupId, Offset, RecordBatch};
use quorate_storage::ReadRecordsError;

/// The most streams to cache. The cache is cleared when it is full.
const STREAMS_MAX: usize = 16_384;

/// A cached version is used only after checking that no newer message has the stream's key. Beyond this many newer
/// messages, asking the index is faster than that check.
const NEWER_MAX: u64 = 4_096;

#[derive(Default)]
pub(crate) struct Versions(Mutex<BTreeMap<(GroupId, StreamKey), CachedVersion>>);

struct CachedVersion {
    version: Option<Offset>,
    /// The end of the log when the version was read.
    end: Offset,
}

/// The revisions of keys in a key-value store. A key whose last record is a tombstone has no revision, so that nothing
/// changes when compaction removes the tombstone.
pub(super) async fn revisions(
    group: &RaftGroup,
    keys: &BTreeSet<StreamKey>,
    scope: &IndexScope,
) -> Result<BTreeMap<StreamKey, Offset>, ReadError> {
    let found = try_join_all(keys.iter().map(|key| revision(group, *key, scope)).collect::<Vec<_>>()).await?;
    Ok(keys.iter().zip(found).filter_map(|(key, offset)| Some((*key, offset?))).collect())
}

async fn revision(group: &RaftGroup, key: StreamKey, scope: &IndexScope) -> Result<Option<Offset>, ReadError> {
    loop {
        let generation = group.generation();
        let Some(row) = group.last_event(key, scope).await? else { return Ok(None) };
        let damaged = |cause| ReadRecordsError::Batch { offset: row.offset, cause };
        let record = match row.record().map_err(damaged)? {
            Some(record) => Some(record),
            None => match group.batches_at(&[(row.index, row.base_offset(), row.offset)], 1).await?.pop().flatten() {
                Some(stored) => {
                    let records =
                        RecordBatch::trusted(stored.batch).and_then(|batch| batch.records()).map_err(damaged)?;
                    (stored.base_offset.get()..).zip(records).find(|(at, _)| *at == row.offset.get()).map(|(_, it)| it)
                }
                None => None,
            },
        };
        if record.is_some() || generation == group.generation() {
            return Ok(record.filter(|it| !is_tombstone(it) && !group.is_deleted(row.offset)).map(|_| row.offset));
        }
    }
}

impl Versions {
    /// Remembers the version that a stream had when the applied log ended at `end`.
    pub(crate) fn note(&self, group: GroupId, key: StreamKey, version: Option<Offset>, end: Offset) {
        let mut seen = self.0.lock();
        if seen.len() >= STREAMS_MAX {
            seen.clear();
        }
        seen.insert((group, key), CachedVersion { version, end });
    }

    /// Gives the same answer as [`RaftGroup::versions`].
    pub(super) async fn find(
        &self,
        group: &RaftGroup,
        keys: &BTreeSet<StreamKey>,
        scope: &IndexScope,
    ) -> Result<BTreeMap<StreamKey, Offset>, ReadError> {
        let mut versions = BTreeMap::new();
        let mut unknown = BTreeSet::new();
        for &key in keys {
            let seen = self.0.lock().remove(&(group.id(), key));
            let recent =
                seen.filter(|seen| scope.offsets.end.checked_since(seen.end).is_some_and(|newer| newer <= NEWER_MAX));
            match recent.filter(|seen| group.look(|machine| machine.is_unchanged(key, seen.end)) == Some(true)) {
                Some(seen) => {
                    versions.extend(seen.version.filter(|last| scope.offsets.contains(last)).map(|last| (key, last)))
                }
                None => _ = unknown.insert(key),
            }
        }
        versions.extend(group.versions(&unknown, scope).await?);
        Ok(versions)
    }
}
