//! Placeholders: empty, deleted messages that occupy the offsets of lost ones (ADR 0046).

use std::ops::Range;

use bytes::Bytes;
use quorate_model::limits::BATCH_RECORDS_MAX;
use quorate_model::partition::import::Positions;
use quorate_model::{
    ClusterId, ClusterMap, Codec, GroupId, Offset, PartitionId, Record, RecordBatch, RecordBatchBuilder,
};
use quorate_proto::v1::{ExportPartitionResponse, ExportedBatch};

use crate::cluster::{Cluster, Cursor};
use crate::{Error, Result};

/// The most offsets that a partition skips. Each costs time in the import, and space until retention removes it.
pub const SKIP_OFFSETS_MAX: u64 = 100_000_000;

/// The attribute of a batch's first placeholder. Its value is `CLUSTER/GROUP/OFFSET`: the partition that the gap was
/// written to, and the gap's first offset.
const ATTRIBUTE: &str = "quorate.placeholder";

/// Batches per import request. The broker decodes all their records before it answers.
const BATCHES_PER_REQUEST: usize = 16;

/// Writes placeholders to a partition that is being imported.
pub(crate) struct Placeholders<'a> {
    target: &'a Cluster,
    partition: PartitionId,
    group: GroupId,
    /// The value of [`ATTRIBUTE`] without the offset.
    prefix: String,
}

/// The offsets of a batch, if it consists of placeholders.
pub(crate) fn offsets_of(batch: &ExportedBatch) -> Option<Range<Offset>> {
    attribute_of(batch).map(|_| Offset::new(batch.base_offset)..Offset::new(Cursor::after(batch).offset))
}

/// Finds the gap that an interrupted command wrote at the end of a log. Ignores a gap that was copied from elsewhere.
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
    let value = page.batches.first().and_then(attribute_of);
    let start = value.and_then(|value| value.strip_prefix(&prefix(cluster, group))?.parse().ok());
    Ok(start.map(|start| start..log.end_offset))
}

fn prefix(cluster: Option<ClusterId>, group: GroupId) -> String {
    format!("{}/{group}/", cluster.unwrap_or_default())
}

fn attribute_of(batch: &ExportedBatch) -> Option<String> {
    // Publishers can set the attribute, but not the time of the append.
    if batch.appended_ms != 0 {
        return None;
    }
    let first = RecordBatch::trusted(batch.batch.clone()).ok()?.records().ok()?.into_iter().next()?;
    first.attributes.into_iter().find(|(key, _)| key == ATTRIBUTE).map(|(_, value)| value)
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
        // All full batches of a gap have the same content.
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
        let mut builder = RecordBatchBuilder::new(self.partition, Codec::Zstd, None);
        let attributes = vec![(ATTRIBUTE.to_owned(), format!("{}{}", self.prefix, gap.start))];
        let mut records =
            std::iter::once(Record { attributes, ..Record::default() }).chain((1..count).map(|_| Record::default()));
        let built = records.try_for_each(|record| builder.push(record)).and_then(|()| builder.build());
        let batch = built.map_err(|error| Error::Refused(format!("placeholders can't be encoded: {error}")))?;
        Ok(ExportedBatch { base_offset: gap.end, batch: batch.bytes().clone(), ..ExportedBatch::default() })
    }
}
