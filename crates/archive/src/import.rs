//! [`Importer`]: appends copied batches to a partition. A gap is written only when a batch follows it, so the copy ends
//! at its last record.

use quorate_model::GroupId;
use quorate_model::limits::{IMPORT_BATCHES_MAX, IMPORT_BLOCKS_MAX, IMPORT_BYTES};
use quorate_proto::v1::{ExportedBatch, ImportPartitionRequest};

use crate::Result;
use crate::blocks::is_block;
use crate::cluster::{Cluster, Cursor};
use crate::placeholders::offsets_of;

pub(crate) struct Importer<'a> {
    target: &'a Cluster,
    group: GroupId,
    /// The end of the copy's log.
    pub(crate) end: u64,
}

impl<'a> Importer<'a> {
    pub(crate) fn new(target: &'a Cluster, group: GroupId, end: u64) -> Self {
        Self { target, group, end }
    }

    /// Appends batches at the end of the log. The gaps among `batches` are ignored. Instead, a gap is written wherever
    /// a batch begins after the end of the log.
    pub(crate) async fn append(&mut self, batches: Vec<ExportedBatch>) -> Result<()> {
        let mut request = Vec::new();
        let mut bytes = 0;
        for batch in batches.into_iter().filter(|batch| offsets_of(batch).is_none()) {
            let gap_offsets = batch.base_offset.saturating_sub(self.end);
            let is_full = bytes >= IMPORT_BYTES || request.len() + usize::from(gap_offsets > 0) >= IMPORT_BATCHES_MAX;
            let is_full =
                is_full || (is_block(&batch) && request.iter().filter(|it| is_block(it)).count() == IMPORT_BLOCKS_MAX);
            if is_full {
                self.send(std::mem::take(&mut request)).await?;
                bytes = 0;
            }
            if gap_offsets > 0 {
                request.push(ExportedBatch { base_offset: self.end, gap_offsets, ..ExportedBatch::default() });
            }
            self.end = Cursor::after(&batch).offset;
            bytes += batch.batch.len() + batch.publishers.len() + batch.block.len();
            request.push(batch);
        }
        self.send(request).await
    }

    /// Sets the lowest offset that a client's next record may get to `append_offset`, and removes the messages before
    /// `removed_before`.
    pub(crate) async fn set_bounds(&self, removed_before: u64, append_offset: u64) -> Result<()> {
        let request = ImportPartitionRequest {
            append_offset: Some(append_offset).filter(|offset| *offset > self.end),
            removed_before_offset: Some(removed_before).filter(|offset| *offset > 0),
            ..Default::default()
        };
        if request == ImportPartitionRequest::default() {
            Ok(())
        } else {
            self.target.import(self.group, request).await
        }
    }

    async fn send(&self, batches: Vec<ExportedBatch>) -> Result<()> {
        if batches.is_empty() { Ok(()) } else { self.target.append(self.group, batches).await }
    }
}
