//! Decides whether a copy can take the positions of a sync as it is, or needs its log replaced first
//! (docs/design/copies.md).
//!
//! The positions include the source's deleted offsets. They can make the copy differ from its source in two ways:
//!
//! - Source and copy compact at different times. If a key's newest record is deleted, its older value becomes visible
//!   in the log that still has that value, but not in the log whose compaction has removed it.
//! - The source has removed deleted messages and no longer reports their offsets, so the copy would keep them.
//!
//! This file does no I/O. [`PartitionSync::deletions_to_check`] says whether the state of the copy is needed at all.
//! If it is, the caller fetches it, and [`PartitionSync::plan`] decides.

use std::ops::Range;

use bytes::Bytes;
use quorate_model::Offset;
use quorate_model::partition::import::Positions;
use quorate_proto::v1::ExportPartitionResponse;

use crate::Result;
use crate::deletions::Deletions;
use crate::removals::has_missed_deletions;

/// The facts about the sync of one partition that a mirror has without asking the copy.
#[derive(Clone, Copy)]
pub(super) struct PartitionSync<'a> {
    /// The source's offsets and positions.
    pub(super) cut: &'a ExportPartitionResponse,
    /// Whether compaction is enabled for the copy's topic.
    pub(super) copy_compacts: bool,
    /// The positions that this process last wrote to the copy; `None` if it doesn't remember any.
    pub(super) written_positions: Option<&'a Bytes>,
    /// The source's count of *freeing rounds*, the rewrites that have removed deleted messages from its log, as this
    /// process last wrote it to the copy; 0 if it doesn't remember any.
    pub(super) written_freeing_rounds: u64,
}

/// The step that a copy needs before it gets the positions of a sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SyncPlan {
    /// The copy can take the positions as it is.
    KeepLog,
    /// The copy's log must be replaced by the records that the source has now.
    ReplaceLog,
    /// The source's running compaction may have overlooked a new deletion. A sync after its end decides.
    WaitForCompaction,
}

impl PartitionSync<'_> {
    /// Returns the source's deleted offsets if they must be compared with the copy. Returns `None` if the copy can
    /// keep its log whatever its state is, which saves most syncs a request for each partition.
    pub(super) fn deletions_to_check(&self) -> Result<Option<Vec<Range<Offset>>>> {
        let is_compacted = self.cut.compacted_offset > 0 || self.copy_compacts;
        let may_have_missed = self.may_have_missed_deletions();
        if !is_compacted && !may_have_missed {
            return Ok(None);
        }

        let deleted = Positions::decode(&self.cut.positions)?.deleted;
        let written = self.written_positions.map(|it| Positions::decode(it)).transpose()?;
        let may_be_new = !deleted.is_empty() && written.is_none_or(|it| it.deleted != deleted);
        Ok((may_be_new || may_have_missed).then_some(deleted))
    }

    /// Decides what the copy needs before it gets the `deletions` of the source. `copy` is the state of the copy.
    pub(super) fn plan(&self, deletions: &Deletions, copy: &ExportPartitionResponse) -> Result<SyncPlan> {
        let cut = self.cut;
        let marks = copy.source.unwrap_or_default();
        if self.may_have_missed_deletions() && has_missed_deletions(cut.freeing_rounds, marks.freeing_rounds) {
            return Ok(SyncPlan::ReplaceLog);
        }

        let Some(first_new) = first_new_deletion(deletions, copy)? else { return Ok(SyncPlan::KeepLog) };
        let is_source_compacting = cut.verified_offset > cut.compacted_offset;

        // Deleting a record uncovers a different value in the two logs only if a compaction has covered that record,
        // and so removed older values in its favour.
        let compacted_offset = cut.compacted_offset.max(copy.compacted_offset).max(copy.compacting_offset);
        let is_covered = first_new < compacted_offset;
        // The copy stores how far the source had compacted when the copy's log was read from it. If neither side has
        // compacted beyond that offset, both logs have the same records.
        let has_same_records =
            compacted_offset == marks.compacted_offset && cut.compacted_offset == marks.compacted_offset;

        Ok(if is_source_compacting && first_new < cut.verified_offset {
            SyncPlan::WaitForCompaction
        } else if !is_covered || has_same_records {
            SyncPlan::KeepLog
        } else {
            SyncPlan::ReplaceLog
        })
    }

    /// Whether the copy may lack deletions that a replacement would bring, as far as this process remembers.
    fn may_have_missed_deletions(&self) -> bool {
        // Missed deletions are no reason to replace the log of a queue's copy. That log keeps jobs which the copy's
        // positions still need, and which the source may have freed.
        let frees_acknowledged = self.cut.needed_offset.is_some();
        !frees_acknowledged && has_missed_deletions(self.cut.freeing_rounds, self.written_freeing_rounds)
    }
}

/// Returns the first offset that the source has deleted and the copy hasn't. Ignores a deleted range that reaches back
/// to the copy's log start, because it leaves no older record to uncover.
fn first_new_deletion(deletions: &Deletions, copy: &ExportPartitionResponse) -> Result<Option<u64>> {
    let present = deletions.with_ranges(Positions::decode(&copy.positions)?.deleted);
    let within = deletions.ranges().iter().filter(|range| range.start.get() > copy.log_start_offset);
    let first = within.flat_map(|range| present.kept(range.clone())).next();
    Ok(first.map(|range| range.start.get()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use quorate_model::{ClusterMap, PartitionId, TopicId};
    use quorate_proto::v1::SourceMarks;

    use super::SyncPlan::{KeepLog, ReplaceLog, WaitForCompaction};
    use super::*;

    /// A log that is compacted up to `compacted_offset`, and has the offsets `deleted` as deleted.
    fn log(compacted_offset: u64, deleted: &[u64]) -> ExportPartitionResponse {
        let deleted = deleted.iter().map(|offset| Offset::new(*offset)..Offset::new(offset + 1)).collect();
        let positions = Positions { deleted, ..Positions::default() }.encode();
        ExportPartitionResponse { compacted_offset, positions, ..Default::default() }
    }

    fn with_marks(
        copy: ExportPartitionResponse,
        compacted_offset: u64,
        freeing_rounds: u64,
    ) -> ExportPartitionResponse {
        ExportPartitionResponse { source: Some(SourceMarks { compacted_offset, freeing_rounds }), ..copy }
    }

    /// The first sync of a compacted topic by a mirror that has just started.
    fn sync(cut: &ExportPartitionResponse) -> PartitionSync<'_> {
        PartitionSync { cut, copy_compacts: true, written_positions: None, written_freeing_rounds: 0 }
    }

    /// Takes both steps of the decision. Returns `None` if the first step needs no state of the copy.
    fn decide(sync: PartitionSync<'_>, copy: &ExportPartitionResponse) -> Option<SyncPlan> {
        let deleted = sync.deletions_to_check().unwrap()?;
        let deletions = Deletions::new(PartitionId::new(TopicId::new(1), 0), &ClusterMap::default(), deleted);
        Some(sync.plan(&deletions, copy).unwrap())
    }

    #[test]
    fn the_copy_is_not_asked_about_a_topic_without_compaction() {
        let copy = log(0, &[]);
        assert_eq!(decide(PartitionSync { copy_compacts: false, ..sync(&log(0, &[20])) }, &copy), None);
        assert_eq!(decide(PartitionSync { copy_compacts: false, ..sync(&log(50, &[20])) }, &copy), Some(ReplaceLog));
    }

    #[test]
    fn the_copy_is_not_asked_if_the_source_has_no_deletions_or_the_same_as_at_the_last_sync() {
        let copy = log(0, &[20]);
        let written_positions = Some(&copy.positions);
        assert_eq!(decide(sync(&log(50, &[])), &copy), None);
        assert_eq!(decide(PartitionSync { written_positions, ..sync(&log(50, &[20])) }, &copy), None);
        assert_eq!(decide(PartitionSync { written_positions, ..sync(&log(50, &[20, 30])) }, &copy), Some(ReplaceLog));
    }

    #[test]
    fn a_new_deletion_replaces_the_log_only_below_an_offset_that_either_side_has_compacted() {
        let compacting = ExportPartitionResponse { compacting_offset: 50, ..log(0, &[]) };
        for (source_compacted, copy) in [(50, log(0, &[])), (0, log(50, &[])), (0, compacting)] {
            assert_eq!(decide(sync(&log(source_compacted, &[49])), &copy), Some(ReplaceLog));
            assert_eq!(decide(sync(&log(source_compacted, &[50])), &copy), Some(KeepLog));
        }
    }

    #[test]
    fn a_deletion_that_the_copy_has_already_keeps_the_log() {
        assert_eq!(decide(sync(&log(50, &[20])), &log(0, &[20])), Some(KeepLog));
        assert_eq!(decide(sync(&log(50, &[20, 21])), &log(0, &[20])), Some(ReplaceLog));
    }

    #[test]
    fn a_deletion_that_reaches_back_to_the_log_start_keeps_the_log() {
        let copy = ExportPartitionResponse { log_start_offset: 20, ..log(0, &[]) };
        assert_eq!(decide(sync(&log(50, &[20, 21])), &copy), Some(KeepLog));
        assert_eq!(decide(sync(&log(50, &[21])), &copy), Some(ReplaceLog));
    }

    #[test]
    fn a_deletion_keeps_the_log_if_neither_side_has_compacted_since_the_log_was_copied() {
        for (source_compacted, copy_compacted, expected) in
            [(50, 0, KeepLog), (50, 50, KeepLog), (51, 50, ReplaceLog), (50, 51, ReplaceLog), (49, 50, ReplaceLog)]
        {
            let copy = with_marks(log(copy_compacted, &[]), 50, 0);
            assert_eq!(decide(sync(&log(source_compacted, &[20])), &copy), Some(expected));
        }
    }

    #[test]
    fn a_deletion_within_a_running_compaction_of_the_source_waits_for_its_end() {
        for (compacted, deleted, expected) in [(0, 49, WaitForCompaction), (0, 50, KeepLog), (50, 49, ReplaceLog)] {
            let cut = ExportPartitionResponse { verified_offset: 50, ..log(compacted, &[deleted]) };
            assert_eq!(decide(sync(&cut), &log(0, &[])), Some(expected));
        }
    }

    #[test]
    fn a_copy_that_is_two_freeing_rounds_behind_is_replaced_even_without_compaction() {
        let cut = ExportPartitionResponse { freeing_rounds: 5, ..log(0, &[]) };
        let uncompacted = PartitionSync { copy_compacts: false, ..sync(&cut) };
        let one_behind = with_marks(log(0, &[]), 0, 4);

        assert_eq!(decide(uncompacted, &with_marks(log(0, &[]), 0, 3)), Some(ReplaceLog));
        assert_eq!(decide(uncompacted, &one_behind), Some(KeepLog));
        assert_eq!(decide(PartitionSync { written_freeing_rounds: 4, ..uncompacted }, &one_behind), None);
    }

    #[test]
    fn missed_freeing_rounds_do_not_replace_the_log_of_a_queue() {
        let queue = ExportPartitionResponse { freeing_rounds: 5, needed_offset: Some(0), ..log(0, &[60]) };
        assert_eq!(decide(sync(&queue), &log(0, &[])), Some(KeepLog));
    }
}
