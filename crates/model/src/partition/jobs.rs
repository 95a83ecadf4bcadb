//! The bitmap of a queue's handled jobs (docs/design/retention.md).
//!
//! An ack, a published dead letter, an expiry or a cancellation makes a job *handled*. A filter, a subscription's start
//! or a seek only skips it. Old logs and checkpoints also have announced and abandoned jobs, which `legacy` replays.

mod apply;
mod legacy;
mod timed;

use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::timed::TimedOffsets;
use super::rewrite::Purpose;
use super::{OffsetSet, PartitionMachine};
use crate::ids::{Offset, SubscriptionId};

/// The size of a partition's [`Handled`] from which its leader stops it from growing.
pub const HANDLED_BYTES_MAX: usize = 1 << 20;

/// The state of a partition's jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jobs {
    /// The bitmap of handled jobs; `None` if the partition keeps none.
    pub handled: Option<Handled>,
    /// The messages that the running rewrite leaves out, if its purpose is to free the space of a queue's jobs.
    pub freeing: Option<OffsetSet>,
    /// The messages that the last rewrite of that kind has left out. A redrive that was proposed before the rewrite
    /// finished may name them, and must not reopen them.
    freed: OffsetSet,
}

/// The handled jobs of a queue.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handled {
    /// All messages before this offset count as handled.
    floor: Offset,
    /// The handled messages from `floor` on.
    offsets: OffsetSet,
    /// The offset up to which subscriptions had read when the bitmap began. The earlier messages count as handled until
    /// the leader confirms the bitmap, which sets this to 0.
    pub assumed_end: Offset,
    /// The end of the log when the topic stopped being a queue. No later message is unhandled.
    pub closed_at: Option<Offset>,
    /// Only for replay.
    announced: TimedOffsets,
    /// The dead-lettered messages, by the time of their last failure.
    pub failed: TimedOffsets,
    /// Only for replay.
    pub removed: u64,
    /// Only for replay.
    removed_announced_ms: u64,
    /// Only for replay. A checkpoint stores this field separately.
    #[serde(skip)]
    pub abandoned: OffsetSet,
}

/// A command that changes a partition's [`Jobs`]. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobsStep {
    /// With `true`, open the bitmap. With `false`, close it at the end of the log,
    /// or drop it if it is closed and retention has removed all its messages.
    Record(bool),
    /// Only for replay: change the announced jobs.
    Announce {
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The messages to announce, because no subscription will deliver them.
        added: OffsetSet,
        /// Announced messages that are needed again, or were deleted.
        withdrawn: OffsetSet,
    },
    /// Count the messages before this offset as handled.
    Forget(Offset),
    /// Begin a rewrite that leaves these messages out, unless one is running.
    BeginFreeing(Purpose, OffsetSet),
    /// Finish the rewrite that [`JobsStep::BeginFreeing`] began, unless a seek, a redrive or a new subscription may
    /// need one of the messages that it leaves out.
    FinishFreeing {
        /// The rewrite's generation.
        generation: u64,
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The value of [`Subscriptions::seeks`](super::subscription::Subscriptions::seeks) when the leader found that
        /// no subscription needs the messages.
        seeks: u64,
        /// The subscriptions that the leader knew at that time, sorted.
        subscriptions: Vec<SubscriptionId>,
    },
    /// Only for replay: count the messages before [`Handled::assumed_end`] as handled, except these.
    Confirm(OffsetSet),
}

/// A command that opens the bitmap of handled jobs if there is none, and then starts a subscription unless it has
/// already started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginRecorded {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// All messages from this offset on are delivered.
    pub start: Offset,
    /// If set, the unhandled messages before `start` are delivered too. Only old logs list subscriptions here,
    /// whose jobs are left to them.
    pub takes_unhandled: Option<Vec<SubscriptionId>>,
}

impl Jobs {
    /// Whether the last rewrite that freed a queue has left this message out.
    pub(super) fn has_freed(&self, offset: Offset) -> bool {
        self.freed.contains(offset)
    }
}

impl Handled {
    /// Removes the handled messages from a set.
    #[must_use]
    pub fn unhandled_of(&self, mut set: OffsetSet) -> OffsetSet {
        set.remove_before(self.first_unhandled());
        set.remove_range(&self.closed_at.map(|end| end..Offset::new(u64::MAX)).unwrap_or_default());
        set.without(&self.offsets)
    }

    /// Whether the leader has confirmed the bitmap.
    pub fn is_confirmed(&self) -> bool {
        self.assumed_end == Offset::ZERO
    }

    /// The offset before which all messages count as handled.
    fn first_unhandled(&self) -> Offset {
        self.floor.max(self.assumed_end)
    }

    /// The size of the bitmap in a checkpoint, in bytes.
    pub fn bytes(&self) -> usize {
        self.offsets.bytes() + self.announced.bytes() + self.failed.bytes() + self.abandoned.bytes()
    }

    /// Whether the bitmap shows that no subscription has handled a message. This is false for an abandoned job, because
    /// some subscription did handle it.
    pub(super) fn lacks(&self, offset: Offset) -> bool {
        offset >= self.first_unhandled()
            && self.closed_at.is_none_or(|end| offset < end)
            && !self.offsets.contains(offset)
            && !self.abandoned.contains(offset)
    }

    pub(super) fn insert(&mut self, offsets: &Range<Offset>) {
        self.offsets.insert_range(&(offsets.start.max(self.floor)..offsets.end));
        // The set stores each block of 65,536 offsets as a bitmap while single acks fill it. By the time the acks reach
        // the next block, it is mostly one run, which is far smaller.
        if offsets.start.get().saturating_sub(1) >> 16 != offsets.end.get().saturating_sub(1) >> 16 {
            self.offsets.compress();
        }
    }

    /// Makes a job unhandled again, because a subscription delivers it once more.
    pub(super) fn remove(&mut self, offset: Offset) {
        self.offsets.remove_range(&(offset..offset.next()));
        self.abandoned.remove_range(&(offset..offset.next()));
    }

    /// Notes when these jobs became dead letters, because the queue keeps them for a while from then on.
    pub(super) fn note_failures(&mut self, time_ms: u64, jobs: OffsetSet) {
        self.failed.add(time_ms, jobs);
    }

    fn forget_before(&mut self, offset: Offset) {
        self.floor = self.floor.max(offset);
        self.offsets.remove_before(offset);
        self.abandoned.remove_before(offset);
        self.announced.change(|set| set.remove_before(offset));
        self.failed.change(|set| set.remove_before(offset));
    }

    /// Drops the offsets outside `log` from a bitmap that was imported from another partition.
    pub(super) fn clip(&mut self, log: &Range<Offset>) {
        let clip = |set: &mut OffsetSet| *set = std::mem::take(set).within(log);
        clip(&mut self.offsets);
        self.announced.change(clip);
        self.failed.change(clip);
        self.floor = self.floor.min(log.end);
        self.assumed_end = self.assumed_end.min(log.end);
    }
}

impl PartitionMachine {
    /// The state of the partition's jobs.
    pub fn jobs(&self) -> &Jobs {
        &self.parts.jobs
    }
}
