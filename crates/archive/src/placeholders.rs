//! Placeholders: empty, deleted messages that stand for a gap in a cluster below feature level 4
//! (docs/design/copies.md).
//!
//! Placeholders carry the name of their gap, `CLUSTER/GROUP/OFFSET`: the partition to which the gap was written, and
//! its first offset.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::limits::BATCH_RECORDS_MAX;
use quorate_model::partition::gaps::placeholder;
use quorate_model::partition::import::Positions;
use quorate_model::{ClusterId, ClusterMap, GroupId, Offset, PartitionId, RecordBatch};
use quorate_proto::v1::{ExportPartitionResponse, ExportedBatch};

use crate::cluster::{Cluster, Cursor};
use crate::{Error, Result};

/// The most offsets that a partition skips. A placeholder costs time in an import or export, and space. The limit also
/// holds for a gap, because an export to an older command has to turn the gap into placeholders.
pub const SKIP_OFFSETS_MAX: u64 = 100_000_000;

/// Batches per import request. The broker decodes all their records before it answers.
const BATCHES_PER_REQUEST: usize = 16;

/// Writes placeholders to a partition that is being imported.
pub(crate) struct Placeholders<'a> {
    target: &'a Cluster,
    partition: PartitionId,
    group: GroupId,
    /// The name of the gap without the offset.
    prefix: String,
}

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
    let start = value.and_then(|value| value.strip_prefix(&prefix(cluster, group))?.parse().ok());
    Ok(start.map(|start| start..log.end_offset))
}

fn prefix(cluster: Option<ClusterId>, group: GroupId) -> String {
    format!("{}/{group}/", cluster.unwrap_or_default())
}

fn gap_name(batch: &ExportedBatch) -> Option<String> {
    placeholder::gap_name(&RecordBatch::trusted(batch.batch.clone()).ok()?, batch.appended_ms)
}

impl<'a> Placeholders<'a> {
    pub(crate) fn new(target: &'a Cluster, map: &ClusterMap, partition: PartitionId, group: GroupId) -> Self {
        Self { target, partition, group, prefix: prefix(map.id, group) }
    }

    /// Appends the first batch of `count` placeholders, unless the log has grown beyond `end`. A running mirror's next
    /// batches then fall inside it, and are ignored. [`Placeholders::extend`] must follow.
    pub(crate) async fn begin(&self, end: u64, count: u64) -> Result<()> {
        let batch = self.batch(&(end..end), count.min(BATCH_RECORDS_MAX as u64))?;
        self.target.append_with(self.group, vec![batch], Bytes::new()).await
    }

    /// Extends `gap`, which ends where the log ends and may be empty, up to `end`, and marks all of it as deleted.
    /// Returns the new end of the log.
    pub(crate) async fn extend(&self, mut gap: Range<u64>, end: u64) -> Result<u64> {
        if gap.is_empty() && gap.end >= end {
            return Ok(gap.end);
        }
        let positions = Positions::decode(&self.target.positions(self.group).await?)?;
        // All full batches of a gap have the same content, so it is encoded only once.
        let mut previous: Option<ExportedBatch> = None;
        loop {
            let mut batches = Vec::new();
            while gap.end < end && batches.len() < BATCHES_PER_REQUEST {
                let count = (end - gap.end).min(BATCH_RECORDS_MAX as u64);
                let batch = match previous.take().filter(|_| count == BATCH_RECORDS_MAX as u64) {
                    Some(previous) => ExportedBatch { base_offset: gap.end, ..previous },
                    None => self.batch(&gap, count)?,
                };
                batches.push(previous.insert(batch).clone());
                gap.end += count;
            }
            let deleted = vec![Range { start: Offset::new(gap.start), end: Offset::new(gap.end) }];
            self.target.append_with(self.group, batches, Positions { deleted, ..positions.clone() }.encode()).await?;
            if gap.end >= end {
                return Ok(gap.end);
            }
        }
    }

    /// Builds the batch that follows `gap`.
    fn batch(&self, gap: &Range<u64>, count: u64) -> Result<ExportedBatch> {
        let built = placeholder::batch(self.partition, format!("{}{}", self.prefix, gap.start), count);
        let batch = built.map_err(|error| Error::Refused(format!("placeholders can't be encoded: {error}")))?;
        Ok(ExportedBatch { base_offset: gap.end, batch: batch.bytes().clone(), ..ExportedBatch::default() })
    }
}
