//! Two kinds of rewrites beside the ordinary one (docs/design/rewrites.md).
//!
//! - A *partial compaction* compacts the records before an offset, and copies the later ones as they are.
//! - A *replacement* gets its copies from a mirror or a restore, which reads them at the source.

use std::ops::Range;

use serde::{Deserialize, Serialize};

use super::{Purpose, SourceMarks, Tombstones};
use crate::ids::Offset;
use crate::machine::Change;
use crate::partition::PartitionMachine;
use crate::partition::block::Block;

/// The kind of the running rewrite, unless it is an ordinary one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewriteKind {
    /// A partial compaction.
    Partial {
        /// The records from this offset on aren't removed, and don't replace earlier records of their keys.
        before: Offset,
        /// Whether a subscription still needs a record below `before`, so that lost messages must be counted.
        counts_lost: bool,
        /// The bytes of the copies that reach beyond `before`. They still count as uncompacted.
        uncompacted_bytes: u64,
    },
    /// A replacement.
    Replacement,
}

/// A command that makes a compaction partial, or carries out a replacement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RewriteKindStep {
    /// Make the running compaction partial, unless it has already copied records.
    CompactBefore {
        /// The rewrite's generation.
        generation: u64,
        /// As in [`RewriteKind::Partial`].
        before: Offset,
        /// As in [`RewriteKind::Partial`].
        counts_lost: bool,
    },
    /// Abort the running rewrite, so that a replacement can begin. A rewrite that serves an erasure isn't aborted, and
    /// neither is a replacement of another generation.
    AbortForReplacement {
        /// The generation of a replacement whose mirror or restore has stopped; 0 if there is none.
        generation: u64,
    },
    /// Begin a replacement of the log up to its present end, unless a rewrite is running or the import is finished.
    BeginReplacement {
        /// The proposer's wall-clock time.
        time_ms: u64,
    },
    /// Add copies to a replacement, if they start at its cursor.
    Replace {
        /// The rewrite's generation.
        generation: u64,
        /// The source's records.
        block: Block,
    },
    /// Switch readers to the copies of a replacement, if they are complete.
    FinishReplacement(Replaced),
}

/// The state of the source whose records a replacement has copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replaced {
    /// The rewrite's generation.
    pub generation: u64,
    /// The proposer's wall-clock time.
    pub time_ms: u64,
    /// The source's compacted offset, and the number of its rewrites that have freed deleted ranges.
    pub source: SourceMarks,
    /// The offset after the last tombstone that the source has removed.
    pub tombstone_floor: Offset,
    /// The source's deleted ranges. The copies lack their records.
    pub deleted: Vec<Range<Offset>>,
}

impl PartitionMachine {
    /// The kind of the running rewrite; `None` if it is an ordinary one, or none is running.
    pub fn rewrite_kind(&self) -> Option<RewriteKind> {
        self.parts.rewrite_kind
    }

    /// Whether a mirror or a restore is replacing the log.
    pub fn is_being_replaced(&self) -> bool {
        self.rewrite_kind() == Some(RewriteKind::Replacement)
    }

    /// Applies a step of a partial compaction or a replacement. `None` if it isn't accepted.
    pub(super) fn apply_kind_step(&mut self, index: u64, step: RewriteKindStep) -> Option<Vec<Change>> {
        let running = self.rewrites().running.as_ref();
        match step {
            RewriteKindStep::CompactBefore { generation, before, counts_lost } => {
                self.limit_compaction(generation, before, counts_lost)
            }
            RewriteKindStep::AbortForReplacement { generation } => {
                let running = running.filter(|_| self.is_importing())?;
                let erases = running.purpose.requests.erasure > self.rewrites().fulfilled.erasure;
                let may_abort = if self.is_being_replaced() { running.generation == generation } else { !erases };
                may_abort.then(|| self.abort_rewrite(index, false))
            }
            RewriteKindStep::BeginReplacement { time_ms } => {
                (running.is_none() && self.is_importing()).then(|| self.begin_replacement(index, time_ms))
            }
            RewriteKindStep::Replace { generation, block } => {
                running.filter(|it| it.generation == generation && self.is_being_replaced())?;
                self.add_copies(index, block)
            }
            RewriteKindStep::FinishReplacement(replaced) => {
                running.filter(|it| it.generation == replaced.generation)?;
                self.finish_replacement(index, replaced)
            }
        }
    }

    fn limit_compaction(&mut self, generation: u64, before: Offset, counts_lost: bool) -> Option<Vec<Change>> {
        let compacted = self.rewrites().compacted_offset();
        let fulfilled = self.rewrites().fulfilled;
        let rewrite = self.parts.rewrites.running.as_mut().filter(|it| it.generation == generation)?;
        let is_unstarted = rewrite.purpose.compacts && rewrite.cursor == rewrite.start;
        if !is_unstarted || self.parts.rewrite_kind.is_some() || before <= compacted || before > rewrite.end {
            return None;
        }
        if before < rewrite.end {
            let requests = &mut rewrite.purpose.requests;
            requests.compaction = 0;
            if requests.erasure > fulfilled.erasure {
                requests.erasure_without_compaction = requests.erasure;
            }
        }
        self.parts.rewrite_kind = Some(RewriteKind::Partial { before, counts_lost, uncompacted_bytes: 0 });
        Some(Vec::new())
    }

    fn begin_replacement(&mut self, index: u64, time_ms: u64) -> Vec<Change> {
        // A replacement covers the tier too, as a compaction does.
        let changes = self.begin_rewrite(index, Purpose { time_ms, compacts: true, ..Purpose::default() });
        if let Some(rewrite) = &mut self.parts.rewrites.running {
            // No replica verifies a replacement's copies, so they may still hold deleted records. The deleted ranges
            // therefore stay, and don't count as erased.
            rewrite.freed = Vec::new();
            rewrite.deletions = 0;
        }
        self.parts.rewrite_kind = Some(RewriteKind::Replacement);
        changes
    }

    fn finish_replacement(&mut self, index: u64, replaced: Replaced) -> Option<Vec<Change>> {
        let Replaced { time_ms, source, tombstone_floor, deleted, .. } = replaced;
        if !self.is_being_replaced() || !self.is_importing() {
            return None;
        }
        let changes = self.finish_rewrite(index, time_ms, Tombstones::default())?;
        self.deleted.import(deleted, self.log_start()..self.next_offset);
        // The log is now compacted as far as the source's, which may be less than it was.
        let rewrites = &mut self.parts.rewrites;
        let compacted = source.compacted_offset.min(rewrites.finished.end);
        rewrites.compactions = Vec::from_iter((compacted > Offset::ZERO).then_some((compacted, time_ms)));
        rewrites.tombstones = Tombstones { removed_end: tombstone_floor.min(compacted), first_kept: None };
        rewrites.compacted_bytes = 0;
        rewrites.source = source;
        Some(changes)
    }
}
