//! Reads the records that rows of the stream index point to.

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use quorate_consensus::{RaftGroup, ReadError};
use quorate_model::partition::streams::StreamRow;
use quorate_model::{Offset, Record};

use crate::platform::error::ApiError;
use crate::platform::limits::STREAM_PAGE_READ_BYTES;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::corrupt;
use crate::routing::read_budget::Decoder;

/// The most batches that one read of the log asks for.
const BATCHES_AT_ONCE: usize = 256;

/// A partition of a store that this node leads.
#[derive(Clone)]
pub(super) struct LedStore {
    pub(super) group: RaftGroup,
    pub(super) partition: Partition,
    pub(super) decoder: Decoder,
}

impl LedStore {
    /// Passes all records of each batch that one of the `rows` points to, once and in the order of the rows, to
    /// `visit`. Skips the batches that retention or a rewrite has removed.
    pub(super) async fn read_batches(
        &self,
        rows: &[&StreamRow],
        visit: &mut (dyn FnMut(Vec<(Offset, Record)>) -> ControlFlow<()> + Send),
    ) -> Result<(), ApiError> {
        let mut places = Vec::from_iter(rows.iter().map(|row| (row.index, row.base_offset(), row.offset)));
        let mut seen = BTreeSet::new();
        places.retain(|(index, base, _)| seen.insert((*index, *base)));
        let mut unread = &places[..];
        while !unread.is_empty() {
            let next = &unread[..unread.len().min(BATCHES_AT_ONCE)];
            let batches = self.group.batches_at(next, STREAM_PAGE_READ_BYTES).await;
            let batches = batches.map_err(|error| self.unreadable(error))?;
            unread = &unread[batches.len()..];
            for stored in batches.into_iter().flatten() {
                let (records, _memory) = self.decoder.records(&stored, self.partition.id).await?;
                if visit(records).is_break() {
                    return Ok(());
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(())
    }

    /// The values that change when a rewrite or retention removes records.
    pub(super) fn removals(&self) -> [u64; 2] {
        let scope = self.group.index_scope();
        [scope.copies.index, scope.offsets.start.get()]
    }

    pub(super) fn unreadable(&self, error: ReadError) -> ApiError {
        ApiError::from_read(error, &self.partition.label())
    }
}

/// The record that is copied in a row, if it is small.
pub(super) fn copy_in(row: &StreamRow) -> Result<Option<Record>, ApiError> {
    row.record().map_err(|error| corrupt(row.offset, &error.to_string()))
}

pub(super) fn missing_entry(offset: Offset) -> ApiError {
    corrupt(offset, "its log entry is missing")
}
