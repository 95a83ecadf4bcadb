//! Continues an interrupted restore that began with another run of the backup.
//!
//! The newer run may lack the tombstones and the deletions for records that the earlier attempt has imported. Those
//! records are then replaced by the run's own.

use std::time::Duration;

use quorate_proto::v1::{ExportPartitionResponse, SourceMarks};

use super::partition::{PartitionRestore, segments};
use crate::deletions::Deletions;
use crate::removals::has_missed_deletions;
use crate::replacement::Replacement;
use crate::{Error, Result};

/// Whether the messages that an earlier attempt has imported into `copy` must be replaced. The run that is restored now
/// begins at the offset `run_start`. `run` says how far the source had compacted at the time of that run, and how many
/// of its rewrites had removed deleted messages (*freeing rounds*).
fn needs_replacement(run: SourceMarks, run_start: u64, copy: &ExportPartitionResponse) -> bool {
    // A copy that ends before the run begins is dropped anyway.
    let has_messages = copy.end_offset > copy.log_start_offset && copy.end_offset >= run_start;
    let stored = copy.source.unwrap_or_default();
    let has_other_compaction = run.compacted_offset != stored.compacted_offset;
    has_messages && (has_other_compaction || has_missed_deletions(run.freeing_rounds, stored.freeing_rounds))
}

impl PartitionRestore<'_> {
    /// Replaces the messages of an earlier attempt if they may differ from the run's, and stores in the copy which of
    /// the source's rewrites the run has seen.
    pub(super) async fn match_run(&self, deletions: &Deletions) -> Result<()> {
        let target = &self.restorer.target;
        let first = self.first;
        let compacted_offset = first.first_compacted_offset.unwrap_or(first.compacted_offset);
        let marks = SourceMarks { compacted_offset, freeing_rounds: first.freeing_rounds };
        if !needs_replacement(marks, first.start, &self.present) {
            let stored = self.present.source.unwrap_or_default();
            return if marks == stored { Ok(()) } else { target.set_source_marks(self.to, marks).await };
        }

        let mut replacement = Replacement::begin(target, self.to, deletions, Duration::ZERO).await?;
        let log = replacement.log();
        let replaced = async {
            for segment in segments(self.before, self.after).filter(|it| it.start < log.offsets().end) {
                match self.read(segment, first.start, |_, _| true).await {
                    // The restore reads the damaged file again later, and reports it then.
                    Err(Error::Damaged { .. }) if self.restorer.options.skip_damaged => {}
                    batches => replacement.add(&batches?).await?,
                }
            }
            // The run doesn't say which tombstones were removed, so any before its compacted offset may have been.
            replacement.finish(marks, marks.compacted_offset).await
        };

        let result = replaced.await;
        if result.is_err() {
            log.abort().await;
        }
        result
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORED: SourceMarks = SourceMarks { compacted_offset: 50, freeing_rounds: 3 };

    /// A copy into which an earlier attempt has imported the offsets from 10 up to `end_offset`.
    fn copy(end_offset: u64) -> ExportPartitionResponse {
        ExportPartitionResponse { log_start_offset: 10, end_offset, source: Some(STORED), ..Default::default() }
    }

    #[test]
    fn imported_messages_are_replaced_if_the_run_has_seen_another_compaction() {
        for (compacted_offset, expected) in [(49, true), (50, false), (51, true)] {
            assert_eq!(needs_replacement(SourceMarks { compacted_offset, ..STORED }, 10, &copy(100)), expected);
        }
    }

    #[test]
    fn imported_messages_are_replaced_if_the_run_is_two_freeing_rounds_ahead() {
        for (freeing_rounds, expected) in [(2, false), (4, false), (5, true)] {
            assert_eq!(needs_replacement(SourceMarks { freeing_rounds, ..STORED }, 10, &copy(100)), expected);
        }
    }

    #[test]
    fn a_copy_that_is_empty_or_ends_before_the_run_is_not_replaced() {
        let run = SourceMarks { compacted_offset: 60, freeing_rounds: 9 };
        assert!(!needs_replacement(run, 10, &copy(10)));
        assert!(!needs_replacement(run, 101, &copy(100)));
        assert!(needs_replacement(run, 100, &copy(100)));
    }
}
