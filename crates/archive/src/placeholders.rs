//! Recognises *placeholders*: empty, deleted messages with which releases before 0.3.0 filled a gap
//! (docs/design/copies.md). Logs and backups may still contain them.
//!
//! Placeholders carry the name of their gap, `CLUSTER/GROUP/OFFSET`: the partition to which the gap was written, and
//! its first offset.

use std::ops::Range;

use quorate_model::partition::gaps::placeholder;
use quorate_model::{ClusterId, GroupId, Offset, RecordBatch};
use quorate_proto::v1::{ExportPartitionResponse, ExportedBatch};

use crate::Result;
use crate::cluster::{Cluster, Cursor};

/// The offsets of a gap, or of a batch that consists of placeholders.
pub(crate) fn offsets_of(batch: &ExportedBatch) -> Option<Range<Offset>> {
    let is_gap = batch.gap_offsets > 0 || gap_name(batch).is_some();
    is_gap.then(|| Offset::new(batch.base_offset)..Offset::new(Cursor::after(batch).offset))
}

/// Finds the gap of placeholders that an interrupted restore or promotion has written at the end of a log. Ignores a
/// gap that was copied from another partition.
pub(crate) async fn last_gap(
    target: &Cluster,
    cluster: Option<ClusterId>,
    group: GroupId,
    log: &ExportPartitionResponse,
) -> Result<Option<Range<u64>>> {
    if log.log_start_offset >= log.end_offset {
        return Ok(None);
    }
    let page = target.page(group, Cursor { offset: log.end_offset - 1, released_ms: 0 }).await?;
    let value = page.batches.first().and_then(gap_name);
    let prefix = format!("{}/{group}/", cluster.unwrap_or_default());
    let start = value.and_then(|value| value.strip_prefix(&prefix)?.parse().ok());
    Ok(start.map(|start| start..log.end_offset))
}

/// Marks the result of [`last_gap`] as deleted, because the interruption may have come before that step.
pub(crate) async fn mark_deleted(target: &Cluster, group: GroupId, gap: &Range<u64>) -> Result<()> {
    let deleted = Range { start: Offset::new(gap.start), end: Offset::new(gap.end) };
    target.set_positions(group, target.positions_deleting(group, vec![deleted]).await?).await
}

fn gap_name(batch: &ExportedBatch) -> Option<String> {
    placeholder::gap_name(&RecordBatch::trusted(batch.batch.clone()).ok()?, batch.appended_ms)
}
