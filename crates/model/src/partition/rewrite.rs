//! Rewrites, which remove records from the middle of the log (docs/design/rewrites.md).
//!
//! The leader copies the records that remain to the end of the Raft log, with their offsets. The older part of the Raft
//! log is then purged. A rewrite's *generation* is the log index of its first entry.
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
        /// The value of [`Subscriptions::seeks`](super::subscription::Subscriptions::seeks) at that time.
        seeks: u64,
    },
    /// Begin a rewrite of the log up to its present end, unless one is running. The entry's index names its generation.
    Begin(Purpose),
    /// Add a block of copies to the running rewrite, if it starts at the rewrite's cursor.
    Copy {
        /// The rewrite's generation.
        generation: u64,
        /// The copies.
        block: Block,
    },
    /// Switch readers to the copies, if they are complete.
    Finish {
        /// The rewrite's generation.
        generation: u64,
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The tombstones that the rewrite has removed and kept.
        tombstones: Tombstones,
        /// The unsettled messages that compaction has removed.
        lost: Vec<Lost>,
    },
    /// End a rewrite, and keep the old log.
    Abort {
        /// The rewrite's generation.
        generation: u64,
        /// Whether the rewrite is aborted because its copies were wrong.
        has_failed: bool,
    },
    /// Mark these requests as fulfilled without a rewrite, because the partition has nothing to remove for them.
    Skip(Requests),
    /// Change the state of the messages in object storage.
    Tier(super::tier::TierStep),
    /// Change a queue's record of handled jobs, or free the space of such jobs.
    Jobs(super::jobs::JobsStep),
    /// Replace the log of a mirrored or restored partition, or make a compaction partial.
    Kind(RewriteKindStep),
    /// Begin to track which log entries hold outbox entries or half messages, so that an erasure knows when to rewrite
    /// them.
    TrackStaged,
    /// Change the record of how messages have ended.
    Ends(super::subscription::EndsStep),
    /// Like [`CleanupStep::TrimSettled`], but a subscription that begins later doesn't count the removed messages as
    /// lost. The leader must first have checked that no subscription in the newest cluster map needs them.
    TrimUnpromised {
        /// As in [`CleanupStep::TrimSettled`].
        offset: Offset,
        /// As in [`CleanupStep::TrimSettled`].
        seeks: u64,
    },
}

impl CleanupStep {
    pub(crate) fn tag(&self) -> Tag {
        match self {
            Self::Jobs(_) => Tag::Jobs,
            Self::Kind(_) => Tag::RewriteKind,
            Self::TrackStaged => Tag::TrackStaged,
            Self::Ends(_) | Self::TrimUnpromised { .. } => Tag::Ends,
            _ => Tag::Cleanup,
        }
    }
}

/// The reason for a rewrite, and what it removes besides deleted and aborted records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Purpose {
    /// The leader's wall-clock time at the beginning.
    pub time_ms: u64,
    /// Whether the rewrite is a compaction, which removes each record that is followed by a later one with its key.
    pub compacts: bool,
    /// With `compacts`, the tombstones before this offset are removed.
    pub tombstones_before: Offset,
    /// The requests that the rewrite fulfils.
    pub requests: Requests,
}

/// Describes which tombstones a compaction has removed and kept. A tombstone is a record that deletes its key.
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
    /// The next offset to copy. The offsets from `start` up to here are copied.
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

/// How far the source partition had compacted its log and freed deleted ranges, when a mirror last looked. The mirror
/// stores this in its copy, and compares it with the source's present values to find out whether the source has removed
/// records since.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceMarks {
    /// The source's compacted offset when the copy began.
    pub compacted_offset: Offset,
    /// The source's [`Rewrites::freeing_rounds`] when the mirror last copied its deletions.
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
    /// The records before this offset may have moved to other log entries. Their rows in the priority lane index and
    /// the stream index may still name the old entry, so readers find them by offset instead.
    pub moved_below: Offset,
    /// The requests that are fulfilled.
    pub fulfilled: Requests,
    /// The number of rewrites whose copies were wrong, since the last finished rewrite.
    pub failures: u32,
    /// The requests at the time of the last failure. After too many failures, only a newer request starts another
    /// rewrite.
    failed_at: Requests,
    /// Recent compactions, the oldest first: the end of each, and when it finished.
    compactions: Vec<(Offset, u64)>,
    /// The state of the tombstones after the last compaction. `removed_end` also covers those that earlier compactions
    /// have removed.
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
    /// The deleted ranges that the last such rewrite has freed. Exports still list them as deleted, for mirrors that
    /// haven't copied these deletions yet.
    pub freed: Vec<Range<Offset>>,
    /// The first offsets of older periods of the stream index. The stream state holds only two periods, and each
    /// rewrite begins another.
    pub(super) older_periods: Vec<Offset>,
    /// In a mirror, the state of the source's rewrites that it has last seen.
    pub source: SourceMarks,
}

/// A block that a replica adds to its index of copies.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockRows {
    /// The generation of the block's rewrite, or [`IMPORTED`].
    pub generation: u64,
    /// The index of the log entry that holds the block.
    pub index: u64,
    /// The block's offsets.
    pub summary: BlockSummary,
    /// The block's rows for the stream index, in a keyed topic. Lookups search them only once the rewrite is finished.
    pub streams: Option<StreamRows>,
}

impl Rewrites {
    /// The offset up to which the log is compacted: no key has two records before it.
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
