//! Builds a partition's sorted keys from its stream index, and updates them from its log.

use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use quorate_model::Offset;
use quorate_model::partition::streams::StreamRow;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, timeout_at};

use super::batches::{LedStore, copy_in, missing_entry};
use crate::features::kv::engine::{KeyIndex, KeyIndexes, LogIdentity, SortedKeys};
use crate::platform::error::ApiError;
use crate::platform::limits::LIST_BYTES;
use crate::routing::read_budget::ReaderSlot;
use crate::session::Session;

/// The time after which an index that was unavailable is built again.
const RETRY_AFTER: Duration = Duration::from_mins(5);
/// An index is built again, instead of updated, if the log has grown by more than this many records for each key.
const NEWER_PER_KEY_MAX: u64 = 4;
/// The keys that one search of the stream index asks for.
const KEYS_AT_ONCE: usize = 2_048;
/// The most records whose batches are read in one step.
const RECORDS_AT_ONCE: usize = 16_384;

/// The result of [`with_keys`].
pub(super) enum Indexed<T> {
    Done(T),
    /// The index is being built or updated. A later call continues with that.
    NotYet,
    Unavailable,
}

/// Calls `select` with the partition's keys, once they include all records that were applied before this call.
pub(super) async fn with_keys<T>(
    session: &Session,
    store: &LedStore,
    until: Instant,
    select: impl FnOnce(&SortedKeys) -> T,
) -> Indexed<T> {
    let indexes = &session.broker.key_indexes;
    let end = store.group.progress().borrow().end;
    let shared = indexes.of(store.group.id());
    loop {
        let Ok(mut index) = timeout_at(until, Arc::clone(&shared).lock_owned()).await else { return Indexed::NotYet };
        match &mut *index {
            KeyIndex::Unavailable(since) if since.elapsed() < RETRY_AFTER => return Indexed::Unavailable,
            KeyIndex::Ready(keys) if keys.log == identity(store) && !is_far_behind(keys, end) => {
                if keys.end >= end {
                    keys.expire_before(store.group.index_scope().offsets.start);
                    keys.was_used = true;
                    return Indexed::Done(select(keys));
                } else if read_newer(store, keys, end).await.is_err() {
                    // The records have expired, or are in a tier that fails. A build may not need them.
                    *index = KeyIndex::Missing;
                } else if !indexes.reserve(keys, 0) {
                    *index = KeyIndex::Unavailable(Instant::now());
                }
                if Instant::now() >= until {
                    return Indexed::NotYet;
                }
            }
            _ => {
                let Ok(reader) = session.reads().enter() else { return Indexed::Unavailable };
                start_build(session, store, index, reader);
            }
        }
    }
}

fn identity(LedStore { group, .. }: &LedStore) -> LogIdentity {
    LogIdentity { group: group.id(), term: group.leadership().term, generation: group.generation() }
}

/// A new index is never too far behind. Otherwise a store with many writes could have its index built forever.
fn is_far_behind(keys: &SortedKeys, end: Offset) -> bool {
    let newer_max = NEWER_PER_KEY_MAX * keys.len().max(KEYS_AT_ONCE) as u64;
    keys.was_used && end.checked_since(keys.end).is_some_and(|newer| newer > newer_max)
}

/// Adds some of the records from the index's end up to `end`.
async fn read_newer(store: &LedStore, keys: &mut SortedKeys, end: Offset) -> Result<(), ApiError> {
    let batches = store.group.read_uncommitted(keys.end, LIST_BYTES as u64).await;
    let batches = batches.map_err(|error| store.unreadable(error))?;
    if batches.is_empty() {
        keys.end = end;
    }
    for stored in batches {
        let (records, _memory) = store.decoder.records(&stored, store.partition.id).await?;
        for (offset, record) in records {
            keys.apply(offset, &record);
        }
        keys.end = stored.end_offset();
    }
    tokio::task::consume_budget().await;
    Ok(())
}

/// Builds the index in a task of its own, because that can take longer than a request may.
fn start_build(session: &Session, store: &LedStore, mut index: OwnedMutexGuard<KeyIndex>, reader: ReaderSlot) {
    // This stays if the task ends early.
    *index = KeyIndex::Unavailable(Instant::now());
    let indexes = Arc::clone(&session.broker.key_indexes);
    let store = store.clone();
    let building = async move {
        let _reader = reader;
        let removals = store.removals();
        match build(&indexes, &store).await {
            Ok(Some(keys)) => *index = KeyIndex::Ready(keys),
            Ok(None) => {
                let partition = store.partition.label();
                tracing::warn!(%partition, "a store lists slowly, because its keys exceed limits.read_ahead_bytes");
            }
            Err(_) if removals != store.removals() => *index = KeyIndex::Missing,
            // Lists now walk the stream index, and return the error if it concerns them.
            Err(_) => {}
        }
    };
    session.cluster.until_draining().spawn_worker("key_index", building.boxed());
}

/// Reads the last record of each key, and none of the earlier ones. Returns `None` if the keys don't fit in memory.
async fn build(indexes: &KeyIndexes, store: &LedStore) -> Result<Option<SortedKeys>, ApiError> {
    let log = identity(store);
    let scope = store.group.index_scope();
    let mut keys = indexes.empty(log, scope.offsets.end);
    let mut large: Vec<StreamRow> = Vec::new();
    let mut below = None;
    loop {
        let found = store.group.last_events(&scope, below, KEYS_AT_ONCE).await;
        let found = found.map_err(|error| store.unreadable(error))?;
        for (_, row) in found.rows.into_iter().filter(|(_, row)| !store.group.is_deleted(row.offset)) {
            match copy_in(&row)? {
                Some(record) => keys.apply(row.offset, &record),
                None => large.push(row),
            }
        }
        if !indexes.reserve(&mut keys, size_of_val(&large[..])) {
            return Ok(None);
        }
        below = found.more_below;
        if below.is_none() {
            break;
        }
    }

    // The keys of large records are only in their batches. In the order of offsets, each batch is read once.
    large.sort_unstable_by_key(|row| row.offset);
    while !large.is_empty() {
        let rows = large.split_off(large.len().saturating_sub(RECORDS_AT_ONCE));
        large.shrink_to_fit();
        add_large(store, &mut keys, &rows).await?;
        if !indexes.reserve(&mut keys, size_of_val(&large[..])) {
            return Ok(None);
        }
    }
    Ok(Some(keys))
}

/// Adds the records of `rows`, which are in the order of their offsets.
async fn add_large(store: &LedStore, keys: &mut SortedKeys, rows: &[StreamRow]) -> Result<(), ApiError> {
    let mut unread = rows.iter().peekable();
    let mut add = |records: Vec<_>| {
        for (offset, record) in records {
            if unread.next_if(|row| row.offset == offset).is_some() {
                keys.apply(offset, &record);
            }
        }
        ControlFlow::Continue(())
    };
    store.read_batches(&Vec::from_iter(rows), &mut add).await?;
    unread.next().map_or(Ok(()), |row| Err(missing_entry(row.offset)))
}
