//! Lists a partition in the order of its index. A key's place there doesn't change with a put or a compaction, so each
//! key is listed once, and its earlier values cost nothing.

use std::time::Duration;

use prost::Message as _;
use quorate_consensus::RaftGroup;
use quorate_model::batch::kafka::is_tombstone;
use quorate_model::partition::streams::{IndexScope, StreamRow};
use quorate_model::{Offset, Record};
use quorate_proto::v1;
use quorate_storage::StoredBatch;
use tokio::time::Instant;

use super::{KeyPlace, Token, last_page_of, listed, page_size};
use crate::error::ApiError;
use crate::limits::{LIST_BYTES, STREAM_PAGE_READ_BYTES};
use crate::partition::Partition;
use crate::routing::fetch::corrupt;
use crate::routing::read_budget::Decoder;
use crate::session::Session;

/// A page ends after this time or so many keys, however few match.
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
    /// The keys from this place on are done.
    below: Option<u128>,
    entries: Vec<(Offset, v1::KeyValue)>,
    bytes: usize,
    keys: usize,
    until: Instant,
}

/// The result of adding some rows to a page.
enum Added {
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
    // Each encrypted directory has its own order. Another leader there begins the partition again, and misses no key.
    let order = group.stream_order();
    let below = after.filter(|it| it.order == order).map(|it| it.place);
    let (decoder, until) = (session.cluster.reads.decoder(), Instant::now() + PAGE_TIME);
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
    /// Returns whether the partition has no further keys.
    async fn fill(&mut self) -> Result<bool, ApiError> {
        // One more key shows whether this is the last page.
        let most = KEYS_AT_ONCE_MIN.max(page_size(self.request) + 1);
        loop {
            let scope = self.group.index_scope();
            let found = self.group.last_events(&scope, self.below, most).await;
            let found = found.map_err(|error| ApiError::from_read(error, &self.partition.label()))?;
            match self.add_rows(&found.rows, &scope).await? {
                Added::PageIsFull => return Ok(false),
                Added::All if found.more_below.is_none() => return Ok(true),
                Added::All => self.below = found.more_below,
                Added::Outdated => {}
            }
            self.keys += most;
            if self.keys >= PAGE_KEYS_MAX || Instant::now() >= self.until {
                return Ok(false);
            }
            tokio::task::yield_now().await;
        }
    }

    async fn add_rows(&mut self, rows: &[(u128, StreamRow)], scope: &IndexScope) -> Result<Added, ApiError> {
        let mut batches = Vec::new().into_iter();
        for (at, (place, row)) in rows.iter().enumerate() {
            if row.copy.is_none() && at > 0 && Instant::now() >= self.until {
                return Ok(Added::PageIsFull);
            }
            if row.copy.is_none() && batches.len() == 0 {
                batches = self.batches(&rows[at..]).await?.into_iter();
            }
            let record = match row.record().map_err(|error| corrupt(row.offset, &error.to_string()))? {
                Some(record) => Some(record),
                None => self.record_in(batches.next().flatten(), row.offset).await?,
            };
            let is_deleted = self.group.is_deleted(row.offset);
            if is_deleted || record.is_none() {
                let now = self.group.index_scope();
                if (now.copies, now.offsets.start) != (scope.copies, scope.offsets.start) {
                    return Ok(Added::Outdated);
                } else if !is_deleted {
                    return Err(corrupt(row.offset, "its log entry is missing"));
                }
            }
            if record.is_some_and(|record| !is_deleted && !self.add(row.offset, record)) {
                return Ok(Added::PageIsFull);
            }
            self.below = Some(*place);
        }
        Ok(Added::All)
    }

    /// Reads the batches of the first rows that have no copy of their record.
    async fn batches(&self, rows: &[(u128, StreamRow)]) -> Result<Vec<Option<StoredBatch>>, ApiError> {
        let without_copy = rows.iter().map(|(_, row)| row).filter(|row| row.copy.is_none());
        let places = Vec::from_iter(without_copy.map(|row| (row.index, row.base_offset(), row.offset)));
        let batches = self.group.batches_at(&places, STREAM_PAGE_READ_BYTES).await;
        batches.map_err(|error| ApiError::from_read(error, &self.partition.label()))
    }

    async fn record_in(&self, stored: Option<StoredBatch>, offset: Offset) -> Result<Option<Record>, ApiError> {
        let Some(stored) = stored else { return Ok(None) };
        let (records, _memory) = self.decoder.records(&stored, self.partition.id).await?;
        Ok(records.into_iter().find(|(at, _)| *at == offset).map(|(_, record)| record))
    }

    /// Adds a record if it matches. Returns `false` if it belongs to the next page.
    fn add(&mut self, offset: Offset, record: Record) -> bool {
        if is_tombstone(&record) || !record.ordering_key.starts_with(self.request.prefix.as_bytes()) {
            return true;
        }
        let entry = listed(self.request, self.partition.id, offset, record);
        self.bytes += entry.encoded_len();
        if self.entries.len() == page_size(self.request) || (self.bytes > LIST_BYTES && !self.entries.is_empty()) {
            return false;
        }
        self.entries.push((offset, entry));
        true
    }
}
