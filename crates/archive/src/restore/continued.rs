//! Continues an interrupted restore that began with another run of the backup.
//!
//! The newer run may lack the tombstones and the deletions for records that the earlier attempt has imported. Those
//! records are then replaced by the run's own.

use std::time::Duration;

use quorate_model::level::REWRITE_KINDS_LEVEL;
use quorate_model::{ClusterMap, GroupId, PartitionId};
use quorate_proto::v1::{ExportPartitionResponse, SourceMarks};

use super::Restorer;
use super::partition::segments;
use crate::deletions::Deletions;
use crate::original::Original;
use crate::replacement::Replacement;
use crate::run::Partition;
use crate::{Error, Result, UPGRADE_TARGET};

impl Restorer<'_> {
    /// Makes the messages that are `present` those of the run, and stores which rewrites the run has seen.
    pub(super) async fn match_run(
        &self,
        original: &Original,
        [before, after]: [Option<&Partition>; 2],
        (id, to): (PartitionId, GroupId),
        present: &ExportPartitionResponse,
        deletions: &Deletions,
        map: &ClusterMap,
    ) -> Result<()> {
        let Some(first) = before.or(after) else { return Ok(()) };
        let compacted_offset = first.first_compacted_offset.unwrap_or(first.compacted_offset);
        let marks = SourceMarks { compacted_offset, freeing_rounds: first.freeing_rounds };
        let stored = present.source.unwrap_or_default();
        let has_messages = present.end_offset > present.log_start_offset && present.end_offset >= first.start;
        // The positions have the ranges that the last rewrite has freed.
        let lacks_deletions = marks.freeing_rounds > stored.freeing_rounds + 1;
        if !has_messages || (marks.compacted_offset == stored.compacted_offset && !lacks_deletions) {
            return if marks == stored { Ok(()) } else { self.target.set_source_marks(to, marks).await };
        }
        if map.writable_level() < REWRITE_KINDS_LEVEL {
            return Err(Error::Refused(format!(
                "{}/{}: an earlier attempt may have imported messages that this run has removed; delete the topic and \
                 restore again, or {UPGRADE_TARGET}",
                original.name, id.index
            )));
        }
        let mut replacement = Replacement::begin(&self.target, to, deletions, Duration::ZERO).await?;
        let log = replacement.log();
        let replaced = async {
            for segment in segments(before, after).filter(|it| it.start < log.offsets().end) {
                match self.read(segment, (first.id, id), first.start, |_, _| true).await {
                    // The restore reads the file again, and reports it.
                    Err(Error::Damaged { .. }) if self.options.skip_damaged => {}
                    batches => replacement.add(&batches?).await?,
                }
            }
            // The run doesn't say which tombstones were removed.
            replacement.finish(marks, marks.compacted_offset).await
        };
        let result = replaced.await;
        if result.is_err() {
            log.abort().await;
        }
        result
    }
}
