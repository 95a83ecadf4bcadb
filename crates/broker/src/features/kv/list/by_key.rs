//! Lists a partition whose keys aren't sorted in memory, in the order of the stream index. A key's place in that index
//! doesn't change with a put or a compaction, so each key is listed once, and its earlier values are never read.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

use bytes::Bytes;
use prost::Message as _;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::StreamRow;
use quorate_model::{Offset, Record};
use quorate_proto::v1;
use tokio::time::Instant;

use super::batches::{LedStore, copy_in, missing_entry};
use super::{Cursor, KeyPlace, PAGE_TIME, Token, last_page_of, listed, page_size};
use crate::platform::error::ApiError;
use crate::platform::limits::LIST_BYTES;

/// A page ends after it has examined this many keys, even if few of them match the prefix.
const PAGE_KEYS_MAX: usize = 50_000;
/// The fewest keys that one search of the index asks for.
const KEYS_AT_ONCE_MIN: usize = 128;

/// A page that is being filled.
struct Page<'a> {
    store: &'a LedStore,
    request: &'a v1::ListValuesRequest,
    /// See [`Cursor::after`].
    after: Bytes,
    /// The place in the index below which the list continues; `None` at the partition's beginning.
    below: Option<u128>,
    entries: Vec<(Offset, v1::KeyValue)>,
    bytes: usize,
    keys: usize,
    until: Instant,
}

/// The entries that were read ahead for the next rows of the index, by offset. `None` stands for a record that isn't
/// listed: a tombstone, or a key without the request's prefix.
type ReadAhead = BTreeMap<Offset, Option<v1::KeyValue>>;

/// The result of adding some rows to a page.
enum AddResult {
    All,
    PageIsFull,
    /// A rewrite or retention has removed a record since the search. Its key may have a newer one.
    Outdated,
}

pub(super) async fn page(
    store: &LedStore,
    Cursor { after, place }: Cursor,
    request: &v1::ListValuesRequest,
) -> Result<v1::ListValuesResponse, ApiError> {
    // Each encrypted data directory orders its index differently. A leader with another order than the token's lists
    // the partition from its beginning, so that no key is missed.
    let order = store.group.stream_order();
    let below = place.filter(|it| it.order == order).map(|it| it.place);
    let until = Instant::now() + PAGE_TIME;
    let mut page = Page { store, request, after, below, entries: Vec::new(), bytes: 0, keys: 0, until };
    let is_last = page.fill().await?;
    page.entries.sort_unstable_by_key(|(offset, _)| *offset);
    let entries = page.entries.into_iter().map(|(_, entry)| entry).collect();
    if is_last {
        return Ok(last_page_of(&store.partition, entries));
    }
    let place = page.below.map(|place| KeyPlace { order, place });
    let token = Token::ByKey(store.partition.id, Cursor { after: page.after, place });
    Ok(v1::ListValuesResponse { entries, next_page_token: token.to_string() })
}

impl Page<'_> {
    /// Fills the page. Returns whether the partition has no further keys.
    async fn fill(&mut self) -> Result<bool, ApiError> {
        // Asking for one key more than the page holds shows whether this is the last page.
        let most = KEYS_AT_ONCE_MIN.max(page_size(self.request) + 1);
        loop {
            let removals = self.store.removals();
            let found = self.store.group.last_events(&self.store.group.index_scope(), self.below, most).await;
            let found = found.map_err(|error| self.store.unreadable(error))?;
            match self.add_rows(&found.rows, removals).await? {
                AddResult::PageIsFull => return Ok(false),
                AddResult::All if found.more_below.is_none() => return Ok(true),
                AddResult::All => self.below = found.more_below,
                AddResult::Outdated => {}
            }
            self.keys += most;
            if self.keys >= PAGE_KEYS_MAX || Instant::now() >= self.until {
                return Ok(false);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn add_rows(&mut self, rows: &[(u128, StreamRow)], removals: [u64; 2]) -> Result<AddResult, ApiError> {
        let mut read = BTreeMap::new();
        for (at, (place, row)) in rows.iter().enumerate() {
            if let Some(record) = copy_in(row)? {
                read.insert(row.offset, self.entry(row.offset, record));
            } else if !read.contains_key(&row.offset) {
                if at > 0 && Instant::now() >= self.until {
                    return Ok(AddResult::PageIsFull);
                }
                self.read_ahead(&rows[at..], &mut read).await?;
            }
            let found = read.remove(&row.offset);
            let is_deleted = self.store.group.is_deleted(row.offset);
            if is_deleted || found.is_none() {
                if removals != self.store.removals() {
                    return Ok(AddResult::Outdated);
                } else if !is_deleted {
                    return Err(missing_entry(row.offset));
                }
            }
            if found.flatten().is_some_and(|entry| !is_deleted && !self.add(row.offset, entry)) {
                return Ok(AddResult::PageIsFull);
            }
            self.below = Some(*place);
        }
        Ok(AddResult::All)
    }

    /// Reads the batch of the first row into `read`, and the batches of further rows as far as the limits on bytes and
    /// time allow.
    async fn read_ahead(&self, rows: &[(u128, StreamRow)], read: &mut ReadAhead) -> Result<(), ApiError> {
        let unread = rows.iter().map(|(_, row)| row).filter(|it| it.copy.is_none() && !read.contains_key(&it.offset));
        let unread = Vec::from_iter(unread);
        let wanted = BTreeSet::from_iter(unread.iter().map(|row| row.offset));
        let mut bytes: usize = read.values().flatten().map(v1::KeyValue::encoded_len).sum();
        let mut keep = |records: Vec<(Offset, Record)>| {
            for (offset, record) in records.into_iter().filter(|(offset, _)| wanted.contains(offset)) {
                if bytes <= LIST_BYTES || offset == rows[0].1.offset {
                    let entry = self.entry(offset, record);
                    bytes += entry.as_ref().map_or(0, v1::KeyValue::encoded_len);
                    read.insert(offset, entry);
                }
            }
            let is_enough = bytes > LIST_BYTES || Instant::now() >= self.until;
            if is_enough { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        self.store.read_batches(&unread, &mut keep).await
    }

    /// The list's entry for a record; `None` if it is a tombstone, or the list doesn't want its key.
    fn entry(&self, offset: Offset, record: Record) -> Option<v1::KeyValue> {
        let key = &record.ordering_key;
        let is_listed = !is_tombstone(&record) && key.starts_with(self.request.prefix.as_bytes()) && *key > self.after;
        is_listed.then(|| listed(self.request, self.store.partition.id, offset, record))
    }

    /// Adds an entry to the page. Returns `false` if it belongs to the next page instead.
    fn add(&mut self, offset: Offset, entry: v1::KeyValue) -> bool {
        self.bytes += entry.encoded_len();
        if self.entries.len() == page_size(self.request) || (self.bytes > LIST_BYTES && !self.entries.is_empty()) {
            return false;
        }
        self.entries.push((offset, entry));
        true
    }
}
