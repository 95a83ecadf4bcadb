//! Reads a partition's messages for an actor. Decoded batches stay in a size-limited cache, because messages that were
//! read ahead are usually delivered soon.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quorate_consensus::RaftGroup;
use quorate_model::meta::catalog::Kind;
use quorate_model::partition::LaneRow;
use quorate_model::partition::subscription::deliver::Candidate;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::{ClusterMap, Offset, PartitionId, Reason, Record, RecordBatch, SubscriptionInfo};
use quorate_storage::StoredBatch;

use super::filtering::Filtering;
use crate::error::ApiError;
use crate::limits::{
    DISPATCH_PIECE_BYTES, DISPATCH_READ_BYTES, DISPATCH_READ_ROWS, DISPATCH_RECENT_BYTES, ORDINARY_BATCH_BYTES,
};
use crate::memory::{MemoryPool, Reservation};
use crate::routing::fetch::corrupt;

/// A caching reader of one partition's messages.
pub(super) struct Records {
    group: RaftGroup,
    partition: PartitionId,
    what: String,
    /// Cached batches, by base offset.
    recent: BTreeMap<Offset, Arc<Batch>>,
    /// Base offsets of the cached batches, in the order of insertion.
    arrived: VecDeque<Offset>,
    recent_bytes: usize,
    /// The end offset of the last read for individual messages.
    piece_end: Offset,
    /// Counts the cache against the node's memory while it holds a large batch.
    retained: Reservation,
    /// Whether that reservation exceeds the node's limit.
    is_over_limit: bool,
    /// The largest memory that a message has taken besides its data.
    overhead: usize,
    /// Whether Kafka's records get the time of their append as their publish time.
    uses_append_time: bool,
}

/// Messages fewer than this many offsets apart are read together.
const ADJACENT_OFFSETS: u64 = 64;
/// The most messages without an index row that one call searches for in the log.
const MISSING_AT_ONCE: usize = 16;
/// The most concurrent log reads.
const PIECES_AT_ONCE: usize = 4;
/// The least memory that is estimated for a message besides its data. It limits a step to about 1,000 messages.
const OVERHEAD_MIN: usize = 8 << 10;
/// The same if messages are known only from the index, and nothing says how large their attributes are.
const OVERHEAD_UNREAD: usize = 32 << 10;

struct Batch {
    base: Offset,
    records: Vec<Record>,
    /// The decoded size.
    bytes: usize,
}

impl Records {
    pub(super) fn new(group: RaftGroup, partition: PartitionId, what: String, retained: &MemoryPool) -> Self {
        Self {
            group,
            partition,
            what,
            recent: BTreeMap::new(),
            arrived: VecDeque::new(),
            recent_bytes: 0,
            piece_end: Offset::ZERO,
            retained: retained.reserve(),
            is_over_limit: false,
            overhead: OVERHEAD_MIN,
            uses_append_time: false,
        }
    }

    /// Adapts the reader to a subscription. One that was created through the Pub/Sub API drops messages by their
    /// publish time, and the time of a Kafka record may be that of an old event, or missing.
    pub(super) fn for_subscription(self, map: &ClusterMap, subscription: &SubscriptionInfo) -> Self {
        Self { uses_append_time: map.catalog.get(Kind::Subscription, subscription.name.as_str()).is_some(), ..self }
    }

    /// The memory that the next message is expected to take besides its data.
    pub(super) fn overhead_estimate(&self) -> usize {
        self.overhead
    }

    /// Drops a large batch from the cache, unless it `is_needed` soon and the node has the memory for it.
    pub(super) fn release_large(&mut self, is_needed: bool) {
        if self.retained.bytes() > 0 && (self.is_over_limit || !is_needed) {
            self.recent.clear();
            self.arrived.clear();
            self.recent_bytes = 0;
            self.retained.resize(0);
        }
    }

    /// Reads up to `most` messages of the log's own lane, starting at `from`. Returns the offset after the last one
    /// read, and the candidates for delivery. With `filtering`, omits deleted messages and those that don't match.
    pub(super) async fn candidates(
        &mut self,
        from: Offset,
        most: usize,
        mut filtering: Option<&mut Filtering>,
    ) -> Result<(Offset, Vec<Candidate>), ApiError> {
        // A purge leaves millions of deleted messages in a row. They are skipped without being read.
        let first_kept = if filtering.is_some() { self.group.first_kept(from) } else { self.group.after_gap(from) };
        if first_kept > from {
            return Ok((first_kept, Vec::new()));
        }
        let stored = self.group.read(from, DISPATCH_READ_BYTES).await;
        let stored = stored.map_err(|error| ApiError::from_read(error, &self.what))?;
        let (mut end, mut candidates, mut remaining) = (from, Vec::new(), most);
        let mut decoded = 0;
        for batch in stored {
            if filtering.is_some() && end > from && self.group.first_kept(end) >= batch.end_offset() {
                break;
            }
            // Use the cache: an ordering key whose queue overflowed rescans the same batches many times.
            let batch = self.batch(&batch)?;
            decoded += batch.bytes;
            for (offset, record) in batch.numbered().skip_while(move |(offset, _)| *offset < end).take(remaining) {
                remaining -= 1;
                end = offset.next();
                let is_skipped = filtering.is_some() && self.group.is_deleted(offset);
                let place = LanePosition::at(offset);
                if Lane::of(record).is_none() && !is_skipped && is_wanted(&mut filtering, place, record).await {
                    candidates.push(Candidate::of(place, record));
                }
            }
            if remaining == 0 || decoded >= ORDINARY_BATCH_BYTES {
                break;
            }
        }
        Ok((end, candidates))
    }

    /// Reads the next messages of a priority or delay lane within `range`. Returns the position after the last one
    /// read, and the candidates for delivery. Skips offsets below `kept`, and stops at the first one beyond it.
    pub(super) async fn candidates_of(
        &mut self,
        lane: Lane,
        range: Range<LanePosition>,
        kept: Range<Offset>,
        mut filtering: Option<&mut Filtering>,
    ) -> Result<(LanePosition, Vec<Candidate>), ApiError> {
        let places = self.group.places(lane, range.clone(), DISPATCH_READ_ROWS).await;
        let mut places = places.map_err(|error| ApiError::from_read(error, &self.what))?;
        // The index may be briefly ahead of the visible end of the log.
        let known = places.iter().position(|(place, _)| place.offset >= kept.end);
        let mut end = match known {
            Some(first) => places[first].0,
            None if places.len() < DISPATCH_READ_ROWS => range.end,
            None => places.last().map_or(range.end, |(place, _)| place.next()),
        };
        places.truncate(known.unwrap_or(places.len()));
        let asks = filtering.as_ref().is_some_and(|filtering| !filtering.wants_all());
        let is_skipped = |offset| offset < kept.start || (filtering.is_some() && self.group.is_deleted(offset));
        places.retain(|(place, _)| !is_skipped(place.offset));
        // Index rows hold all that the dispatcher needs, unless the first release wrote them.
        if !asks && let Some(rows) = places.iter().map(|(_, row)| *row).collect::<Option<Vec<LaneRow>>>() {
            self.overhead = self.overhead.max(OVERHEAD_UNREAD);
            return Ok((end, rows.into_iter().map(|row| row.candidate).collect()));
        }
        let records = self.records_of(&places).await?;
        if let Some((first, _)) = places.get(records.len()) {
            end = *first;
        }
        let mut candidates = Vec::new();
        for ((place, _), record) in places.iter().zip(records) {
            if record.is_err() && self.group.is_deleted(place.offset) {
                continue;
            }
            let record = record?;
            if is_wanted(&mut filtering, *place, &record).await {
                candidates.push(Candidate::of(*place, &record));
            }
        }
        Ok((end, candidates))
    }

    /// Returns the lane's earliest due time at or after `from_ms`.
    pub(super) async fn first_due_ms(&self, lane: Lane, from_ms: u64) -> Result<Option<u64>, ApiError> {
        let from = LanePosition { due_ms: from_ms, offset: Offset::ZERO };
        let places = self.group.places(lane, from..LanePosition::LAST, 1).await;
        let places = places.map_err(|error| ApiError::from_read(error, &self.what))?;
        Ok(places.first().map(|(place, _)| place.due_ms))
    }

    /// Reads the messages at these positions, in the same order. Each has a result of its own.
    pub(super) async fn at(&mut self, positions: &[Position]) -> Result<Vec<Result<Record, ApiError>>, ApiError> {
        let cached = positions.iter().map(|position| Some((self.cached_batch(position.offset())?, position.offset())));
        if let Some(found) = cached.collect::<Option<Vec<_>>>() {
            return Ok(take_records(&found).map(Ok).collect());
        }
        let is_sought = |position: &&Position| position.lane != Lane::LOG && self.kept(position.offset()).is_none();
        let sought: Vec<Position> = positions.iter().filter(is_sought).copied().collect();
        let mut rows = BTreeMap::new();
        if !sought.is_empty() {
            let found = self.group.lane_rows(&sought).await;
            let found = found.map_err(|error| ApiError::from_read(error, &self.what))?;
            rows.extend(sought.into_iter().zip(found));
        }
        let wanted = positions.iter().map(|position| (position.place, rows.get(position).copied().flatten()));
        let wanted: Vec<_> = wanted.collect();
        let mut records = Vec::with_capacity(wanted.len());
        while records.len() < wanted.len() {
            records.extend(self.records_of(&wanted[records.len()..]).await?);
        }
        Ok(records)
    }

    /// Reads the first of the `wanted` messages, at least one and as many as fit into memory together; the caller asks
    /// again for the rest. Messages of one lane may be far apart in the log, so only the batches that hold them are
    /// read, in one go.
    async fn records_of(
        &mut self,
        wanted: &[(LanePosition, Option<LaneRow>)],
    ) -> Result<Vec<Result<Record, ApiError>>, ApiError> {
        let mut entries = BTreeSet::new();
        let is_sought =
            |(place, row): &(LanePosition, Option<LaneRow>)| row.filter(|_| self.kept(place.offset).is_none());
        let sought = wanted.iter().filter_map(is_sought).filter(|row| entries.insert((row.index, row.base_offset())));
        let sought: Vec<LaneRow> = sought.collect();
        let kept = wanted.iter().filter_map(|(place, _)| self.recent.range(..=place.offset).next_back());
        let mut found: BTreeMap<Offset, Arc<Batch>> = kept.map(|(base, batch)| (*base, Arc::clone(batch))).collect();

        if !sought.is_empty() {
            let stored = self.group.batches_of(&sought, DISPATCH_READ_BYTES).await;
            let stored = stored.map_err(|error| ApiError::from_read(error, &self.what))?;
            // Limit the decoded size: decompression can enlarge a batch a thousandfold.
            let mut bytes = 0;
            for stored in stored {
                if bytes >= ORDINARY_BATCH_BYTES {
                    break;
                }

                if let Some(stored) = stored {
                    let batch = self.batch(&stored)?;
                    bytes += batch.bytes;
                    found.insert(stored.base_offset, batch);
                }
            }
        }
        let is_missing = |(place, row): &(LanePosition, Option<LaneRow>)| {
            let is_missing = row.is_none() && self.kept(place.offset).is_none();
            is_missing.then_some(place.offset)
        };
        let missing: BTreeSet<Offset> = wanted.iter().filter_map(is_missing).take(MISSING_AT_ONCE).collect();
        let mut decoded = 0;
        for stored in self.pieces(missing).await {
            if decoded < ORDINARY_BATCH_BYTES {
                let batch = self.batch(&stored)?;
                decoded += batch.bytes;
                found.insert(stored.base_offset, batch);
            }
        }
        let batch_of = |offset| {
            let nearest = found.range(..=offset).next_back().map(|(_, batch)| &**batch);
            Some((
                nearest.filter(|batch| batch.record(offset).is_some()).or_else(|| self.cached_batch(offset))?,
                offset,
            ))
        };
        let first: Vec<_> = wanted.iter().map_while(|(place, _)| batch_of(place.offset)).collect();
        if !first.is_empty() {
            // The next call reads the rest.
            return Ok(take_records(&first).map(Ok).collect());
        }
        let mut records = Vec::new();
        if let Some((place, _)) = wanted.first() {
            records.push(self.record(place.offset).await);
        }
        Ok(records)
    }

    /// Reads the batches that hold these offsets, several at a time. Omits those that can't be read.
    async fn pieces(&mut self, offsets: BTreeSet<Offset>) -> Vec<StoredBatch> {
        let mut pieces: Vec<(Offset, u64)> = Vec::new();
        for offset in offsets {
            match pieces.last_mut() {
                Some((from, bytes)) if offset.get() - from.get() < ADJACENT_OFFSETS => *bytes = DISPATCH_PIECE_BYTES,
                _ => pieces.push((offset, self.piece_bytes(offset))),
            }
        }
        let reads = stream::iter(pieces).map(|(from, bytes)| self.group.read(from, bytes));
        let read: Vec<_> = reads.buffered(PIECES_AT_ONCE).collect().await;
        let read: Vec<StoredBatch> = read.into_iter().flatten().flatten().collect();
        self.piece_end = read.last().map_or(self.piece_end, StoredBatch::end_offset);
        read
    }

    /// How many bytes to read for one message. A sequential read fetches ahead; any other is probably a redelivery, and
    /// fetches one batch.
    fn piece_bytes(&self, offset: Offset) -> u64 {
        let goes_on = offset.checked_since(self.piece_end).is_some_and(|distance| distance < ADJACENT_OFFSETS);
        if goes_on { DISPATCH_PIECE_BYTES } else { 1 }
    }

    fn kept(&self, offset: Offset) -> Option<&Record> {
        self.cached_batch(offset)?.record(offset)
    }

    fn cached_batch(&self, offset: Offset) -> Option<&Batch> {
        let (_, nearest) = self.recent.range(..=offset).next_back()?;
        nearest.record(offset).map(|_| &**nearest)
    }

    /// Reads one message.
    pub(super) async fn record(&mut self, offset: Offset) -> Result<Record, ApiError> {
        if let Some(record) = self.kept(offset) {
            return Ok(copied(record));
        }
        let stored = self.group.read(offset, self.piece_bytes(offset)).await;
        let stored = stored.map_err(|error| ApiError::from_read(error, &self.what))?;
        self.piece_end = stored.last().map_or(offset, StoredBatch::end_offset);
        let (mut found, mut decoded) = (None, 0);
        for batch in &stored {
            let batch = self.batch(batch)?;
            found = found.or_else(|| batch.record(offset).map(copied));
            decoded += batch.bytes;
            if found.is_some() && decoded >= DISPATCH_RECENT_BYTES {
                break;
            }
        }
        found.ok_or_else(|| match self.group.is_deleted(offset) {
            true => ApiError::new(Reason::OffsetOutOfRange, format!("{}: offset {offset} was just removed", self.what)),
            false => corrupt(offset, "it isn't where the index says"),
        })
    }

    /// Returns a batch from the cache, or decodes and caches it. Evicts the oldest batches, but never the newest.
    fn batch(&mut self, stored: &StoredBatch) -> Result<Arc<Batch>, ApiError> {
        if let Some(batch) = self.recent.get(&stored.base_offset) {
            return Ok(Arc::clone(batch));
        }
        let batch = Arc::new(self.decode(stored)?);
        self.recent_bytes += batch.bytes;
        self.recent.insert(batch.base, Arc::clone(&batch));
        self.arrived.push_back(batch.base);
        while self.recent_bytes > DISPATCH_RECENT_BYTES && self.arrived.len() > 1 {
            let oldest = self.arrived.pop_front().and_then(|base| self.recent.remove(&base));
            self.recent_bytes -= oldest.map_or(0, |oldest| oldest.bytes);
        }
        let is_large = self.recent_bytes > ORDINARY_BATCH_BYTES;
        self.retained.resize(0);
        self.is_over_limit = is_large && !self.retained.resize(self.recent_bytes);
        Ok(batch)
    }

    fn decode(&mut self, stored: &StoredBatch) -> Result<Batch, ApiError> {
        let damaged = |error: quorate_model::BatchError| corrupt(stored.base_offset, &error.to_string());
        let batch = RecordBatch::decode(stored.batch.clone(), self.partition).map_err(damaged)?;
        let mut records = batch.records().map_err(damaged)?;
        if self.uses_append_time && batch.header().is_kafka {
            records.iter_mut().for_each(|record| record.timestamp_ms = stored.appended_ms);
        }
        let mut bytes = 0;
        for record in &records {
            let overhead = record.overhead_bytes();
            bytes += record.data.len() + overhead;
            self.overhead = self.overhead.max(overhead);
        }
        Ok(Batch { base: stored.base_offset, records, bytes })
    }
}

impl Batch {
    fn numbered(&self) -> impl Iterator<Item = (Offset, &Record)> {
        (self.base.get()..).map(Offset::new).zip(&self.records)
    }

    fn record(&self, offset: Offset) -> Option<&Record> {
        let position = usize::try_from(offset.checked_since(self.base)?).ok()?;
        self.records.get(position)
    }
}

/// Takes messages out of their batches. A record's data is a slice that keeps its whole batch in memory, so it is
/// copied if little else of the batch is taken with it.
fn take_records<'a>(found: &'a [(&'a Batch, Offset)]) -> impl Iterator<Item = Record> + 'a {
    found.chunk_by(|(one, _), (next, _)| one.base == next.base).flat_map(|run| {
        let records = run.iter().filter_map(|(batch, offset)| batch.record(*offset));
        let bytes: usize = records.clone().map(|record| record.data.len() + record.overhead_bytes()).sum();
        let is_small_part = bytes < run[0].0.bytes / 8;
        records.map(move |record| if is_small_part { copied(record) } else { record.clone() })
    })
}

fn copied(record: &Record) -> Record {
    let (data, ordering_key) = (Bytes::copy_from_slice(&record.data), Bytes::copy_from_slice(&record.ordering_key));
    Record { data, ordering_key, ..record.clone() }
}

async fn is_wanted(filtering: &mut Option<&mut Filtering>, place: LanePosition, record: &Record) -> bool {
    match filtering {
        Some(filtering) => filtering.wants(place, record).await,
        None => true,
    }
}
