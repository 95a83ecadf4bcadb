//! Lists a partition in the order of its keys. Only the values that are listed are read.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use quorate_model::partition::streams::StreamKey;
use quorate_model::{Offset, Record};
use quorate_proto::v1;
use tokio::time::Instant;

use super::batches::{LedStore, copy_in, missing_entry};
use super::indexing::{Indexed, with_keys};
use super::{Cursor, PAGE_TIME, Token, last_page_of, page_size};
use crate::features::kv::engine::{LastPut, LogIdentity, SortedKeys, ValuesAhead};
use crate::features::kv::entry;
use crate::platform::error::ApiError;
use crate::platform::limits::LIST_BYTES;
use crate::session::Session;

/// More than an encoded entry needs besides its key and its value.
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The most keys after a page whose values are kept for later pages.
const KEYS_AHEAD_MAX: usize = 32_768;
/// Smaller values aren't kept for later pages, because the stream index usually has a copy of them.
const AHEAD_VALUE_BYTES_MIN: usize = 256;
/// The number of keys from which a list estimates whether a partition has large values.
const SAMPLED_KEYS: usize = 256;

/// The keys of a page.
struct Selection {
    log: LogIdentity,
    keys: Vec<(Bytes, LastPut)>,
    is_last: bool,
    /// The offsets of the values that the next pages need.
    later: Vec<Offset>,
}

/// Returns the page after the key `after`, or `None` if the list should walk the stream index instead.
pub(super) async fn page(
    session: &Session,
    store: &LedStore,
    after: &Bytes,
    request: &v1::ListValuesRequest,
) -> Result<Option<v1::ListValuesResponse>, ApiError> {
    if request.prefix.is_empty() && after.is_empty() && has_only_small_values(store).await? {
        return Ok(None);
    }
    let until = Instant::now() + PAGE_TIME;
    let ending_at = |after: &Bytes, entries| {
        let token = Token::ByKey(store.partition.id, Cursor { after: after.clone(), place: None });
        Ok(Some(v1::ListValuesResponse { entries, next_page_token: token.to_string() }))
    };
    let removals = store.removals();
    let ahead_bytes = session.cluster.reads.bytes_limit / 2;
    let selection = match with_keys(session, store, until, |keys| select(keys, after, request, ahead_bytes)).await {
        Indexed::Done(selection) => selection,
        Indexed::NotYet => return ending_at(after, Vec::new()),
        Indexed::Unavailable => return Ok(None),
    };
    let mut values = BTreeMap::new();
    if !request.keys_only {
        values = read_values(session, store, &selection, until).await?;
    }

    let mut entries = Vec::new();
    let mut done = 0;
    for (key, LastPut { offset, timestamp_ms, .. }) in &selection.keys {
        if !store.group.is_deleted(*offset) {
            let Some(data) = values.remove(offset).or(request.keys_only.then(Bytes::new)) else { break };
            let record = Record { timestamp_ms: *timestamp_ms, ordering_key: key.clone(), data, ..Record::default() };
            entries.push(entry(store.partition.id, *offset, record));
        }
        done += 1;
    }
    if removals != store.removals() {
        // A key whose record was just removed may have a newer one, so the page is read again.
        ending_at(after, Vec::new())
    } else if selection.is_last && done == selection.keys.len() {
        Ok(Some(last_page_of(&store.partition, entries)))
    } else if done == 0 {
        Err(missing_entry(selection.keys[0].1.offset))
    } else {
        ending_at(&selection.keys[done - 1].0, entries)
    }
}

/// Whether the stream index has copies of nearly all values. Walking it is then the fastest way to list them all. Its
/// first rows are a random sample, because it is ordered by hashes.
async fn has_only_small_values(store: &LedStore) -> Result<bool, ApiError> {
    let sample = store.group.last_events(&store.group.index_scope(), None, SAMPLED_KEYS).await;
    Ok(sample.map_err(|error| store.unreadable(error))?.rows.iter().all(|(_, row)| row.copy.is_some()))
}

fn select(index: &SortedKeys, after: &[u8], request: &v1::ListValuesRequest, ahead_bytes: usize) -> Selection {
    let mut range = index.range(request.prefix.as_bytes(), after).peekable();
    let mut keys = Vec::new();
    let mut bytes = 0;
    while let Some((key, put)) = range.peek().copied() {
        // An entry's key is text, in which each byte that isn't UTF-8 takes three.
        bytes += String::from_utf8_lossy(key).len() + ENTRY_OVERHEAD_BYTES;
        bytes += if request.keys_only { 0 } else { put.value_bytes };
        if keys.len() == page_size(request) || (bytes > LIST_BYTES && !keys.is_empty()) {
            break;
        }
        keys.push((Bytes::copy_from_slice(key), put));
        range.next();
    }
    let is_last = range.peek().is_none();

    let mut later = Vec::new();
    let mut bytes = 0;
    let reads_batches = !request.keys_only && keys.iter().any(|(_, put)| put.value_bytes >= AHEAD_VALUE_BYTES_MIN);
    for (_, put) in range.take(if reads_batches { KEYS_AHEAD_MAX } else { 0 }) {
        bytes += put.value_bytes + ENTRY_OVERHEAD_BYTES;
        if bytes > ahead_bytes {
            break;
        } else if put.value_bytes >= AHEAD_VALUE_BYTES_MIN {
            later.push(put.offset);
        }
    }
    Selection { log: index.log, keys, is_last, later }
}

/// Reads the values of a page, as far as the time allows, and at least the first.
///
/// If keys were published in large batches and in another order than theirs, each page needs a few values of many
/// batches. So the values that those batches have for the next pages are kept.
async fn read_values(
    session: &Session,
    store: &LedStore,
    Selection { log, keys, later, .. }: &Selection,
    until: Instant,
) -> Result<BTreeMap<Offset, Bytes>, ApiError> {
    let mut wanted = Vec::from_iter(keys.iter().map(|(_, put)| put.offset));
    // A list of one page leaves the values of a longer one alone.
    let is_read_ahead = |ahead: &ValuesAhead| wanted.iter().any(|offset| ahead.values.contains_key(offset));
    let shared = session.broker.key_indexes.read_ahead.try_lock().ok();
    let mut shared = shared.filter(|ahead| !later.is_empty() || is_read_ahead(ahead));
    if shared.is_some() {
        wanted.extend(later);
    }
    let mut own = ValuesAhead::default();
    let ahead = shared.as_deref_mut().unwrap_or(&mut own);
    wanted.sort_unstable();
    let is_same_log = ahead.log.replace(*log) == Some(*log);
    ahead.values.retain(|offset, _| is_same_log && wanted.binary_search(offset).is_ok());

    read_missing(store, keys, &wanted, &mut ahead.values, until).await?;
    Ok(keys.iter().filter_map(|(_, put)| ahead.values.remove_entry(&put.offset)).collect())
}

/// Adds the values of `keys` to `values`, and those of the sorted offsets `wanted` that are in the same batches.
async fn read_missing(
    store: &LedStore,
    keys: &[(Bytes, LastPut)],
    wanted: &[Offset],
    values: &mut BTreeMap<Offset, Bytes>,
    until: Instant,
) -> Result<(), ApiError> {
    let is_missing = |offset: Offset| !values.contains_key(&offset) && !store.group.is_deleted(offset);
    let missing = keys.iter().filter(|(_, put)| is_missing(put.offset));
    let missing = Vec::from_iter(missing.map(|(key, put)| (StreamKey::of(key), put.offset)));
    let rows = store.group.events_at(&store.group.index_scope(), &missing).await;
    let rows = rows.map_err(|error| store.unreadable(error))?;
    let mut large = Vec::new();
    for row in rows.iter().flatten() {
        match copy_in(row)? {
            Some(record) => _ = values.insert(row.offset, record.data),
            None => large.push(row),
        }
    }
    let mut keep = |records: Vec<(Offset, Record)>| {
        for (offset, record) in records.into_iter().filter(|(offset, _)| wanted.binary_search(offset).is_ok()) {
            // The value is copied, because a slice would keep its whole batch in memory.
            values.entry(offset).or_insert_with(|| Bytes::copy_from_slice(&record.data));
        }
        if Instant::now() < until { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    store.read_batches(&large, &mut keep).await
}
