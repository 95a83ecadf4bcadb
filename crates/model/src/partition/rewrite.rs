//! Rewrites, which remove records from the middle of the log (ADR 0089).
//!
//! The leader copies the survivors to the end of the Raft log, with their offsets. The older part is then purged.
//!
//! ```text
//! log:  old copies, appends < end │ Begin │ appends ≥ end, mixed with copies < end │ Finish
//!       └── purged after Finish ──────────┘ its checkpoint is the snapshot
//! ```

mod apply;
mod due;
mod kinds;

use std::collections::BTreeMap;
use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::due::{FAILURES_MAX, Requests};
pub use self::kinds::{Replaced, RewriteKind, RewriteKindStep};
use super::PartitionMachine;
use super::block::{Block, BlockSummary};
use super::streams::StreamRows;
use super::subscription::Lost;
use crate::ids::Offset;
use crate::invariant::{Violation, require};
use crate::level::Tag;

/// The generation under which imported blocks are stored.
pub const IMPORTED: u64 = u64::MAX;

/// A command that removes records which nobody needs. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CleanupStep {
    /// Remove the log segments that end at or before `offset`, unless a subscription may need a message there.
    TrimSettled {
        /// The leader has found all messages before this offset settled.
        offset: Offset,
        /// [`Subscriptions::seeks`](super::subscription::Subscriptions::seeks) at that time.
        seeks: u64,
    },
    /// Begin a rewrite of the log up to its present end, unless one is running. The entry's index names its generation.
    Begin(Purpose),
    /// Add copies, if they start at the cursor.
    Copy {
        /// The rewrite.
        generation: u64,
        /// The copies.
        block: Block,
    },
    /// Switch readers to the copies, if they are complete.
    Finish {
        /// The rewrite.
        generation: u64,
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The tombstones that the rewrite has met.
        tombstones: Tombstones,
        /// The unsettled messages that compaction has removed.
        lost: Vec<Lost>,
    },
    /// End a rewrite, and keep the old log.
    Abort {
        /// The rewrite.
        generation: u64,
        /// Whether the copies were wrong.
        has_failed: bool,
    },
    /// Note that the partition has nothing to remove for these requests.
    Skip(Requests),
    /// Change the tier.
    Tier(super::tier::TierStep),
    /// Change the record of handled messages, or free those of a queue.
    Jobs(super::jobs::JobsStep),
    /// Replace the log of a copy, or limit a compaction.
    Kind(RewriteKindStep),
    /// Begin to track the messages that the partition stages for others.
    TrackStaged,
    /// Change the record of how messages have ended.
    Ends(super::subscription::EndsStep),
}

impl CleanupStep {
    pub(crate) fn tag(&self) -> Tag {
        match self {
            Self::Jobs(_) => Tag::Jobs,
            Self::Kind(_) => Tag::RewriteKind,
            Self::TrackStaged => Tag::TrackStaged,
            Self::Ends(_) => Tag::Ends,
            _ => Tag::Cleanup,
        }
    }
}

/// The reason for a rewrite, and what it removes besides deleted and aborted records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purpose {
    /// The leader's wall-clock time at the beginning.
    pub time_ms: u64,
    /// Whether records that a later one with their key replaces are removed.
    pub compacts: bool,
    /// With `compacts`, the tombstones before this offset are removed.
    pub tombstones_before: Offset,
    /// The requests that the rewrite fulfils.
    pub requests: Requests,
}

/// The tombstones that a compaction has met.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tombstones {
    /// The offset after the last tombstone that was removed.
    pub removed_end: Offset,
    /// The first tombstone that was kept and may be removed later.
    pub first_kept: Option<Offset>,
}

/// A rewrite that is running.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrite {
    /// The log index of the rewrite's first entry.
    pub generation: u64,
    /// The first offset that the rewrite copies. Only a compaction or a replacement also covers the tier.
    pub start: Offset,
    /// The end of the log when the rewrite began.
    pub end: Offset,
    /// The offset from which copies are missing.
    pub cursor: Offset,
    /// The reason for the rewrite, and what it removes.
    pub purpose: Purpose,
    /// [`Deleted::deletions`](super::Deleted::deletions) when the rewrite began.
    pub deletions: u64,
    /// The bytes that had been appended when the rewrite began.
    appended_bytes: u64,
    /// The deleted ranges that the rewrite frees.
    freed: Vec<Range<Offset>>,
    /// The bytes of the rewrite's copies, by the end of their log segment.
    copied_bytes: BTreeMap<Offset, u64>,
}

/// The copies of a finished rewrite.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Generation {
    /// The log index of the rewrite's first entry; 0: there was none.
    pub index: u64,
    /// The copies stand for all offsets before this one.
    pub end: Offset,
}

/// The state of the source's rewrites that a mirror has last seen.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceMarks {
    /// The source's compacted offset when the copy began.
    pub compacted_offset: Offset,
    /// The source's [`Rewrites::freeing_rounds`] when its deletions were last copied.
    pub freeing_rounds: u64,
}

/// The state of a partition's rewrites.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rewrites {
    /// The rewrite that is running.
    pub running: Option<Rewrite>,
    /// The last finished rewrite.
    pub finished: Generation,
    /// Number of finished rewrites.
    pub count: u64,
    /// Index rows of earlier offsets may name the wrong log entry, so their messages are found by offset.
    pub moved_below: Offset,
    /// The requests that are fulfilled.
    pub fulfilled: Requests,
    /// Rewrites whose copies were wrong, since the last finished one.
    pub failures: u32,
    /// The requests at the time of the last failure. A newer one starts another attempt.
    failed_at: Requests,
    /// Recent compactions, the oldest first: the end of each, and when it finished.
    compactions: Vec<(Offset, u64)>,
    /// The tombstones after the last compaction. `removed_end` covers the earlier ones too.
    tombstones: Tombstones,
    /// The bytes that had been appended when the last compaction began.
    compacted_bytes: u64,
    /// [`Rewrite::deletions`] of the last finished rewrite.
    erased_deletions: u64,
    /// The first offset that the last finished rewrite has copied. Its copies from there up to the present log start
    /// are still stored.
    copied_from: Offset,
    /// Number of rewrites that have freed deleted ranges.
    pub freeing_rounds: u64,
    /// The deleted ranges that were freed last. Exports still name them, for mirrors that are a little behind.
    pub freed: Vec<Range<Offset>>,
    /// Periods of the stream index that are older than the two which it knows itself.
    pub(super) older_periods: Vec<Offset>,
    /// In a mirror, the state of the source's rewrites that it has last seen.
    pub source: SourceMarks,
}

/// A block that a replica adds to its index of copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRows {
    /// The rewrite, or [`IMPORTED`].
    pub generation: u64,
    /// The log entry of the block.
    pub index: u64,
    /// The block's offsets.
    pub summary: BlockSummary,
    /// The stream index rows of a rewrite. They are searched once it is finished.
    pub streams: Option<StreamRows>,
}

impl Rewrites {
    /// No key has two records before this offset.
    pub fn compacted_offset(&self) -> Offset {
        self.compactions.last().map_or(Offset::ZERO, |(end, _)| *end)
    }

    /// When the last compaction finished.
    pub fn compacted_ms(&self) -> Option<u64> {
        self.compactions.last().map(|(_, time_ms)| *time_ms)
    }

    /// The offset after the last tombstone that compaction has removed.
    pub fn tombstone_floor(&self) -> Offset {
        self.tombstones.removed_end
    }
}

impl PartitionMachine {
    /// The state of the rewrites.
    pub fn rewrites(&self) -> &Rewrites {
        &self.parts.rewrites
    }

    /// The running rewrite's generation, if it frees deleted ranges whose records may still be in objects of the tier.
    pub fn rewrite_awaiting_tier(&self) -> Option<u64> {
        let frees = self.rewrites().running.as_ref().filter(|it| !it.freed.is_empty() && !it.purpose.compacts);
        Some(frees?.generation).filter(|it| self.tier().manifest.is_some() && self.tier().cleaned_generation < *it)
    }

    pub(super) fn check_rewrites(&self) -> Result<(), Violation> {
        let Rewrites { running, finished, moved_below, .. } = self.rewrites();
        let ends = [self.rewrites().compacted_offset(), finished.end, *moved_below, self.next_offset];
        require("only a running rewrite has a kind", running.is_some() || self.rewrite_kind().is_none())?;
        require("compacted offset <= copies' end <= moved offsets <= end", ends.is_sorted())?;
        let is_newer = |it: &Rewrite| it.generation > finished.index && it.end >= finished.end && it.cursor <= it.end;
        require("a running rewrite is newer than the finished one", running.as_ref().is_none_or(is_newer))
    }
}
