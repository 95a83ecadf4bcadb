//! Reads a page of a stream from the leader's replica. The index of streams has a row for each event, and some rows
//! hold a copy of their event. The rows are read first, and then the log's batches for the events without a copy.

use std::collections::BTreeMap;

use quorate_consensus::RaftGroup;
use quorate_model::partition::streams::{IndexScope, StreamRow, version};
use quorate_model::{MessageId, Offset, Record, RecordBatch};
use quorate_proto::v1;
use quorate_storage::StoredBatch;

use super::Stream;
use crate::log::convert;
use crate::log::convert::packing::encoded_bytes;
use crate::platform::error::ApiError;
use crate::platform::limits::{LIST_BYTES, STREAM_PAGE_EVENTS, STREAM_PAGE_READ_BYTES};
use crate::routing::batch_parts::corrupt;
use crate::session::Session;

impl Stream<'_> {
    /// Reads the events that follow `after`, or only the last one.
    pub(super) async fn page(
        &self,
        session: &Session,
        group: &RaftGroup,
        after: Option<Offset>,
        only_last: bool,
    ) -> Result<v1::ReadStreamResponse, ApiError> {
        let passed = session.broker.transactions.barriers.pass(group).await;
        passed.map_err(|error| ApiError::from_barrier(error, &self.partition.label()))?;
        loop {
            let generation = group.generation();
            let page = self.read_page(session, group, after, only_last).await;
            // A rewrite that finishes meanwhile may move the events, or replace the last one.
            if generation == group.generation() {
                return page;
            }
        }
    }

    async fn read_page(
        &self,
        session: &Session,
        group: &RaftGroup,
        after: Option<Offset>,
        only_last: bool,
    ) -> Result<v1::ReadStreamResponse, ApiError> {
        let partition = &self.partition;
        let label = self.partition.label();
        let scope = group.index_scope();
        let end = scope.offsets.end;
        let (mut reached, rows) = self.rows(group, scope, after, only_last).await?;
        let is_same_batch = |a: &StreamRow, b: &StreamRow| (a.index, a.base_offset()) == (b.index, b.base_offset());
        let entries: Vec<_> = rows[..rows.len().min(STREAM_PAGE_EVENTS)].chunk_by(is_same_batch).collect();
        // An erased stream keeps a row for its version, but that row's record is gone.
        let is_present = |row: &StreamRow| group.first_present(row.offset) == row.offset;
        let needs_log = |rows: &[StreamRow]| rows.iter().any(|row| row.copy.is_none() && is_present(row));
        let place = |row: &StreamRow| (row.index, row.base_offset(), row.offset);
        let places: Vec<_> = entries.iter().filter(|rows| needs_log(rows)).map(|rows| place(&rows[0])).collect();
        let batches = group.batches_at(&places, STREAM_PAGE_READ_BYTES).await;
        let mut batches = batches.map_err(|error| ApiError::from_read(error, &label))?.into_iter();

        let mut events = Vec::new();
        let mut bytes = 0;
        'page: for rows in entries {
            let mut records = if needs_log(rows) {
                let Some(stored) = batches.next() else { break };
                self.records(group, rows[0].base_offset(), stored)?
            } else {
                self.copies(rows)?
            };
            for row in rows {
                if let Some(record) = records.remove(&row.position).filter(|_| !group.is_deleted(row.offset)) {
                    let event = convert::received_message(partition.topic.as_str(), partition.id, row.offset, record);
                    bytes += encoded_bytes(&event);
                    if bytes > LIST_BYTES && !events.is_empty() {
                        break 'page;
                    }
                    events.push(event);
                }
                reached = Some(row.offset);
            }
            tokio::task::consume_budget().await;
        }
        let more = rows.last().map(|row| row.offset) > reached;
        // Puts to a store don't use the cached versions.
        if !more && !session.cluster.map.current().is_store(partition.id.topic) {
            session.broker.transactions.commits.versions.note(group.id(), self.hash(), reached, end);
        }
        let trimmed = after.map_or(Offset::ZERO, Offset::next) < group.progress().borrow().log_start;
        Ok(v1::ReadStreamResponse { trimmed, events, version: version(partition.id, reached), more })
    }

    /// Finds the rows of a page, and at least one further row if there is one. Also returns the stream's version before
    /// the first row.
    async fn rows(
        &self,
        group: &RaftGroup,
        mut scope: IndexScope,
        after: Option<Offset>,
        only_last: bool,
    ) -> Result<(Option<Offset>, Vec<StreamRow>), ApiError> {
        let unreadable = |error| ApiError::from_read(error, &self.partition.label());
        if only_last {
            return Ok((None, Vec::from_iter(group.last_event(self.hash(), &scope).await.map_err(unreadable)?)));
        }
        // A version that retention has deleted can't be checked, and is no longer the stream's current version.
        let after = after.filter(|after| *after >= scope.offsets.start);
        scope.offsets.start = after.unwrap_or(scope.offsets.start);
        let mut rows = group.events(self.hash(), &scope, STREAM_PAGE_EVENTS + 2).await.map_err(unreadable)?;
        match after {
            Some(after) if rows.first().is_some_and(|first| first.offset == after) => _ = rows.remove(0),
            // The version of an erased event can't be checked either.
            Some(after) if group.first_present(after) == after => {
                return Err(self.never_had("after", MessageId::new(self.partition.id, after)));
            }
            _ => {}
        }
        Ok((after, rows))
    }

    /// The stream's records that are copied in index rows, by position.
    fn copies(&self, rows: &[StreamRow]) -> Result<BTreeMap<u32, Record>, ApiError> {
        let mut records = BTreeMap::new();
        for row in rows {
            let record = row.record().map_err(|error| corrupt(row.offset, &error.to_string()))?;
            // Another key may have the same hash.
            records
                .extend(record.filter(|record| record.ordering_key == self.key).map(|record| (row.position, record)));
        }
        Ok(records)
    }

    /// The stream's records in a batch, by position. The result is empty if retention has just removed the batch.
    fn records(
        &self,
        group: &RaftGroup,
        base: Offset,
        stored: Option<StoredBatch>,
    ) -> Result<BTreeMap<u32, Record>, ApiError> {
        let Some(stored) = stored else {
            let was_removed = base < group.progress().borrow().log_start;
            return if was_removed { Ok(BTreeMap::new()) } else { Err(corrupt(base, "its log entry is missing")) };
        };
        let batch = RecordBatch::decode(stored.batch, self.partition.id);
        let records = batch.and_then(|batch| batch.records_with_key(self.key.as_bytes()));
        records.map(BTreeMap::from_iter).map_err(|error| corrupt(base, &error.to_string()))
    }
}
