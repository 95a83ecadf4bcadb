//! Lists a partition in the order of its index of keys. A key's place in the index doesn't change with a put or a
//! compaction, so each key is listed once, and its earlier values are never read.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message as _;
use quorate_consensus::RaftGroup;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::{IndexScope, StreamRow};
use quorate_model::{Offset, Record};
use quorate_proto::v1;
use tokio::time::Instant;

use super::{KeyPlace, Token, last_page_of, listed, page_size};
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, STREAM_PAGE_READ_BYTES};
use crate::platform::partition::Partition;
use crate::routing::batch_parts::corrupt;
use crate::routing::read_budget::Decoder;
use crate::session::Session;

/// A page ends after `PAGE_TIME`, or after it has examined `PAGE_KEYS_MAX` keys, even if few keys match the prefix.
const PAGE_TIME: Duration = Duration::from_millis(250);
const PAGE_KEYS_MAX: usize = 50_000;
/// The fewest keys that one search of the index asks for.
const KEYS_AT_ONCE_MIN: usize = 128;

/// A page that is being filled.
struct Page<'a> {
    group: &'a RaftGroup,
    partition: &'a Partition,
    request: &'a v1::ListValuesRequest,
    decoder: Decoder,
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
    session: &Session,
    group: &RaftGroup,
    partition: &Partition,
    after: Option<KeyPlace>,
    request: &v1::ListValuesRequest,
) -> Result<v1::ListValuesResponse, ApiError> {
    // Each encrypted data directory orders its index differently. A leader with another order than the token's lists
    // the partition from its beginning, so that no key is missed.
    let order = group.stream_order();
    let below = after.filter(|it| it.order == order).map(|it| it.place);
    let decoder = session.cluster.reads.decoder();
    let until = Instant::now() + PAGE_TIME;
    let mut page = Page { group, partition, request, decoder, below, entries: Vec::new(), bytes: 0, keys: 0, until };
    let is_last = page.fill().await?;
    page.entries.sort_unstable_by_key(|(offset, _)| *offset);
    let entries = page.entries.into_iter().map(|(_, entry)| entry).collect();
    if is_last {
        return Ok(last_page_of(partition, entries));
    }
    let token = Token::ByKey(partition.id, page.below.map(|place| KeyPlace { order, place }));
    Ok(v1::ListValuesResponse { entries, next_page_token: token.to_string() })
}

impl Page<'_> {
    /// Fills the page. Returns whether the partition has no further keys.
    async fn fill(&mut self) -> Result<bool, ApiError> {
        // Asking for one key more than the page holds shows whether this is the last page.
        let most = KEYS_AT_ONCE_MIN.max(page_size(self.request) + 1);
        loop {
            let scope = self.group.index_scope();
            let found = self.group.last_events(&scope, self.below, most).await;
            let found = found.map_err(|error| ApiError::from_read(error, &self.partition.label()))?;
            match self.add_rows(&found.rows, &scope).await? {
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

    async fn add_rows(&mut self, rows: &[(u128, StreamRow)], scope: &IndexScope) -> Result<AddResult, ApiError> {
        let mut read = BTreeMap::new();
        for (at, (place, row)) in rows.iter().enumerate() {
            if let Some(record) = row.record().map_err(|error| corrupt(row.offset, &error.to_string()))? {
                read.insert(row.offset, self.entry(row.offset, record));
            } else if !read.contains_key(&row.offset) {
                if at > 0 && Instant::now() >= self.until {
                    return Ok(AddResult::PageIsFull);
                }
                self.read_ahead(&rows[at..], &mut read).await?;
            }
            let found = read.remove(&row.offset);
            let is_deleted = self.group.is_deleted(row.offset);
            if is_deleted || found.is_none() {
                let now = self.group.index_scope();
                if (now.copies, now.offsets.start) != (scope.copies, scope.offsets.start) {
                    return Ok(AddResult::Outdated);
                } else if !is_deleted {
                    return Err(corrupt(row.offset, "its log entry is missing"));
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
    /// time allow. A batch that holds several of the `rows` is decoded only once.
    async fn read_ahead(&self, rows: &[(u128, StreamRow)], read: &mut ReadAhead) -> Result<(), ApiError> {
        let unread = rows.iter().map(|(_, row)| row).filter(|it| it.copy.is_none() && !read.contains_key(&it.offset));
        let mut places = Vec::from_iter(unread.map(|row| (row.index, row.base_offset(), row.offset)));
        let wanted = BTreeSet::from_iter(places.iter().map(|(.., offset)| *offset));
        let mut seen = BTreeSet::new();
        places.retain(|(index, base, _)| seen.insert((*index, *base)));
        let batches = self.group.batches_at(&places, STREAM_PAGE_READ_BYTES).await;
        let batches = batches.map_err(|error| ApiError::from_read(error, &self.partition.label()))?;
        let mut bytes: usize = read.values().flatten().map(v1::KeyValue::encoded_len).sum();
        for stored in batches.into_iter().flatten() {
            let (records, _memory) = self.decoder.records(&stored, self.partition.id).await?;
            for (offset, record) in records.into_iter().filter(|(offset, _)| wanted.contains(offset)) {
                if bytes <= LIST_BYTES || offset == rows[0].1.offset {
                    let entry = self.entry(offset, record);
                    bytes += entry.as_ref().map_or(0, v1::KeyValue::encoded_len);
                    read.insert(offset, entry);
                }
            }
            if bytes > LIST_BYTES || Instant::now() >= self.until {
                break;
            }
        }
        Ok(())
    }

    /// The list's entry for a record; `None` if it is a tombstone, or its key lacks the request's prefix.
    fn entry(&self, offset: Offset, record: Record) -> Option<v1::KeyValue> {
        let is_listed = !is_tombstone(&record) && record.ordering_key.starts_with(self.request.prefix.as_bytes());
        is_listed.then(|| listed(self.request, self.partition.id, offset, record))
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
