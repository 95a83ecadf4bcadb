//! Reads a partition's messages for an actor. Decoded batches stay in the node's cache, because messages that were
//! read ahead are usually delivered soon, and other subscriptions read them too.
//!
//! A *lane* is a partition's messages of one priority, with or without a delay. Messages that have neither form the
//! log's own lane. Every other lane has an index, with one row for each of its messages.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use quorate_consensus::RaftGroup;
use quorate_model::partition::LaneRow;
use quorate_model::partition::subscription::deliver::Candidate;
use quorate_model::partition::subscription::{Lane, LanePosition, Position};
use quorate_model::{Offset, PartitionId, Reason, Record, RecordBatch};
use quorate_storage::StoredBatch;

use super::decoded::{Batch, Cache, DecodedBatches};
use super::filtering::Filtering;
use crate::platform::error::ApiError;
use crate::platform::limits::{
    DISPATCH_PIECE_BYTES, DISPATCH_READ_BYTES, DISPATCH_READ_ROWS, DISPATCH_RECENT_BYTES, ORDINARY_BATCH_BYTES,
};
use crate::routing::batch_parts::corrupt;

/// A caching reader of one partition's messages.
pub(super) struct Records {
    group: RaftGroup,
    partition: PartitionId,
    what: String,
    cache: Cache,
    /// Where the last read for individual messages has ended. A read that begins near it counts as sequential.
    piece_end: Offset,
    /// The most memory that any message read so far has taken besides its data.
    overhead: usize,
}

/// Messages fewer than this many offsets apart are read together.
const ADJACENT_OFFSETS: u64 = 64;
/// The most messages without an index row that one call searches for in the log.
const MISSING_AT_ONCE: usize = 16;
/// The most concurrent log reads.
const PIECES_AT_ONCE: usize = 4;
/// The lowest estimate for a message's memory besides its data. It limits one step to about 1,000 deliveries.
const OVERHEAD_MIN: usize = 8 << 10;
/// The lowest estimate for messages that are known only from their index rows, which don't say how large their
/// attributes are.
const OVERHEAD_UNREAD: usize = 32 << 10;

/// A batch that [`Records::read`] has found: decoded in the cache, or still encoded in the log.
pub(super) enum Read {
    Cached(Arc<Batch>),
    Stored(StoredBatch),
}

impl Records {
    /// With `uses_append_time`, Kafka's records get the time of their append as their publish time. A subscription of
    /// the Pub/Sub API drops messages by that time, and a Kafka record's own may be that of an old event, or missing.
    pub(super) fn new(
        group: RaftGroup,
        partition: PartitionId,
        what: String,
        batches: &DecodedBatches,
        uses_append_time: bool,
    ) -> Self {
        let cache = batches.of(group.id(), uses_append_time);
        Self { group, partition, what, cache, piece_end: Offset::ZERO, overhead: OVERHEAD_MIN }
    }

    pub(super) fn uses_append_time(&self) -> bool {
        self.cache.uses_append_time()
    }

    /// The memory that the next message is expected to take besides its data.
    pub(super) fn overhead_estimate(&self) -> usize {
        self.overhead
    }

    /// Reads the first batches of `offsets`, which must be below the stable offset.
    pub(super) async fn read(&self, offsets: Range<Offset>) -> Result<Vec<Read>, ApiError> {
        let cached = self.cache.adjacent(offsets.clone(), DISPATCH_RECENT_BYTES / 8);
        if !cached.is_empty() {
            return Ok(cached.into_iter().map(Read::Cached).collect());
        }
        let stored = self.group.read(offsets.start, DISPATCH_READ_BYTES).await;
        Ok(stored.map_err(|error| ApiError::from_read(error, &self.what))?.into_iter().map(Read::Stored).collect())
    }

    /// Decodes and caches a batch from [`Records::read`], unless it came from the cache.
    pub(super) fn decoded(&mut self, read: Read) -> Result<Arc<Batch>, ApiError> {
        match read {
            Read::Cached(batch) => Ok(self.noted(batch)),
            Read::Stored(stored) => self.batch(&stored),
        }
    }

    /// Reads up to `most` messages of the log's own lane, from the start of a range. Returns the offset after the last
    /// one read, and the candidates for delivery. With `filtering`, omits deleted messages and those that don't match.
    pub(super) async fn candidates(
        &mut self,
        Range { start: from, end: stable }: Range<Offset>,
        most: usize,
        mut filtering: Option<&mut Filtering>,
    ) -> Result<(Offset, Vec<Candidate>), ApiError> {
        // A purge leaves millions of deleted messages in a row. They are skipped without being read.
        let first_kept = if filtering.is_some() { self.group.first_kept(from) } else { self.group.after_gap(from) };
        if first_kept > from {
            return Ok((first_kept, Vec::new()));
        }

        let mut end = from;
        let mut candidates = Vec::new();
        let mut remaining = most;
        let mut decoded = 0;

        for read in self.read(from..stable).await? {
            if let Read::Stored(stored) = &read
                && filtering.is_some()
                && end > from
                && self.group.first_kept(end) >= stored.end_offset()
            {
                break;
            }
            let batch = self.decoded(read)?;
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
    /// read, and the candidates for delivery. It skips messages before the offsets `kept`, and stops at the first
    /// message after them.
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
        // Without a filter, the messages needn't be read, because the index rows hold all that the dispatcher needs.
        // Only rows that Quorate's first release has written lack that data.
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
        let cached = self.cached(positions.iter().map(|position| position.offset()));
        let found = positions.iter().map(|position| Some((batch_with(&cached, position.offset())?, position.offset())));
        if let Some(found) = found.collect::<Option<Vec<_>>>() {
            return Ok(take_records(&found).map(Ok).collect());
        }
        let is_sought = |it: &&Position| it.lane != Lane::LOG && batch_with(&cached, it.offset()).is_none();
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
        let mut found = self.cached(wanted.iter().map(|(place, _)| place.offset));
        let mut entries = BTreeSet::new();
        let is_sought =
            |(place, row): &(LanePosition, Option<LaneRow>)| row.filter(|_| batch_with(&found, place.offset).is_none());
        let sought = wanted.iter().filter_map(is_sought).filter(|row| entries.insert((row.index, row.base_offset())));
        let sought: Vec<LaneRow> = sought.collect();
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

        // Messages without an index row are searched for in the log.
        let is_missing = |(place, row): &(LanePosition, Option<LaneRow>)| {
            let is_missing = row.is_none() && batch_with(&found, place.offset).is_none();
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

        let first = wanted.iter().map_while(|(place, _)| Some((batch_with(&found, place.offset)?, place.offset)));
        let first: Vec<_> = first.collect();
        if !first.is_empty() {
            // The caller asks again for the remaining messages.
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

    /// The cached batches that have any of these offsets.
    fn cached(&mut self, offsets: impl Iterator<Item = Offset>) -> BTreeMap<Offset, Arc<Batch>> {
        let mut found = BTreeMap::new();
        for offset in offsets {
            if batch_with(&found, offset).is_none()
                && let Some(batch) = self.cache.get(offset)
            {
                found.insert(batch.base, self.noted(batch));
            }
        }
        found
    }

    /// Whether [`Records::record`] would find a message without reading the log.
    pub(super) fn is_cached(&self, offset: Offset) -> bool {
        self.cache.get(offset).is_some()
    }

    /// Reads one message.
    pub(super) async fn record(&mut self, offset: Offset) -> Result<Record, ApiError> {
        if let Some(record) = self.cache.get(offset).and_then(|batch| batch.record(offset).map(copied)) {
            return Ok(record);
        }
        let stored = self.group.read(offset, self.piece_bytes(offset)).await;
        let stored = stored.map_err(|error| ApiError::from_read(error, &self.what))?;
        self.piece_end = stored.last().map_or(offset, StoredBatch::end_offset);
        let mut found = None;
        let mut decoded = 0;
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

    /// Returns a batch from the cache, or decodes and caches it.
    fn batch(&mut self, stored: &StoredBatch) -> Result<Arc<Batch>, ApiError> {
        // The cached batch is used only if it has the same offsets, because a rewrite may have shortened the stored
        // one.
        let is_equal = |it: &Arc<Batch>| (it.base, it.end()) == (stored.base_offset, stored.end_offset());
        if let Some(batch) = self.cache.get(stored.base_offset).filter(is_equal) {
            return Ok(self.noted(batch));
        }
        let batch = Arc::new(self.decode(stored)?);
        self.cache.insert(&batch);
        Ok(self.noted(batch))
    }

    /// Raises the estimate of a message's overhead to that of this batch, and returns the batch.
    fn noted(&mut self, batch: Arc<Batch>) -> Arc<Batch> {
        self.overhead = self.overhead.max(batch.overhead);
        batch
    }

    fn decode(&self, stored: &StoredBatch) -> Result<Batch, ApiError> {
        let damaged = |error: quorate_model::BatchError| corrupt(stored.base_offset, &error.to_string());
        let batch = RecordBatch::decode(stored.batch.clone(), self.partition).map_err(damaged)?;
        let mut records = batch.records().map_err(damaged)?;
        let is_kafka = batch.header().is_kafka;
        if self.uses_append_time() && is_kafka {
            records.iter_mut().for_each(|record| record.timestamp_ms = stored.appended_ms);
        }
        let mut bytes = 0;
        let mut overhead = 0;
        for record in &records {
            let own = record.overhead_bytes();
            bytes += record.data.len() + own;
            overhead = own.max(overhead);
        }
        Ok(Batch { base: stored.base_offset, records, bytes, overhead, is_kafka })
    }
}

/// Finds the batch that contains `offset`. The map's keys are base offsets.
fn batch_with(batches: &BTreeMap<Offset, Arc<Batch>>, offset: Offset) -> Option<&Batch> {
    batches.range(..=offset).next_back().map(|(_, batch)| &**batch).filter(|batch| offset < batch.end())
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
    let data = Bytes::copy_from_slice(&record.data);
    let ordering_key = Bytes::copy_from_slice(&record.ordering_key);
    Record { data, ordering_key, ..record.clone() }
}

async fn is_wanted(filtering: &mut Option<&mut Filtering>, place: LanePosition, record: &Record) -> bool {
    match filtering {
        Some(filtering) => filtering.wants(place, record).await,
        None => true,
    }
}
