//! Records which messages of a queue, or of its dead-letter topic, are handled. These messages are called *jobs*
//! (docs/design/retention.md).
//!
//! An ack, a published dead letter, an expiry or a cancellation makes a message *handled*. A filter, a subscription's
//! start or a seek only skips it. The leader *announces* the messages that aren't handled and that no subscription will
//! deliver. When an announced message is removed, it is counted in [`Handled::removed`].

mod apply;
mod timed;

use std::ops::Range;

use serde::{Deserialize, Serialize};

pub use self::timed::TimedOffsets;
use super::rewrite::Purpose;
use super::{OffsetSet, PartitionMachine};
use crate::ids::{Offset, SubscriptionId};
use crate::meta::ClusterMap;

/// The size of a partition's [`Handled`] from which its leader forgets the oldest messages.
pub const HANDLED_BYTES_MAX: usize = 1 << 20;

/// The state of a partition's jobs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jobs {
    /// The record of handled jobs; `None` if the partition keeps none.
    pub handled: Option<Handled>,
    /// The messages that the running rewrite leaves out, if its purpose is to free the space of a queue's jobs.
    pub freeing: Option<OffsetSet>,
    /// The messages that the last rewrite of that kind has left out. A redrive that was proposed before the rewrite
    /// finished may name them, and must not reopen them.
    freed: OffsetSet,
}

/// The handled and the announced messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handled {
    /// All messages before this offset count as handled.
    floor: Offset,
    /// The handled messages from `floor` on.
    offsets: OffsetSet,
    /// The offset up to which subscriptions had read when this record began. The earlier messages are assumed to be
    /// handled, until the leader [confirms](JobsStep::Confirm) which of them really are. The confirmation sets this to
    /// 0.
    pub assumed_end: Offset,
    /// The end of the log when the topic stopped being a queue or a dead-letter topic. No later message is announced.
    pub closed_at: Option<Offset>,
    /// The unhandled messages that no subscription will deliver, with the time at which the leader noticed that.
    pub announced: TimedOffsets,
    /// The dead-lettered messages, by the time of their last failure.
    pub failed: TimedOffsets,
    /// Number of announced messages that were removed.
    pub removed: u64,
    /// The latest time at which one of the removed messages was announced.
    pub removed_announced_ms: u64,
    /// The jobs that became unhandled again, because a subscription was deleted before it had processed them. No new
    /// subscription gets them, because the deleted one may only have watched the queue. A checkpoint stores this field
    /// separately, and exports leave it out.
    #[serde(skip)]
    pub abandoned: OffsetSet,
}

/// A command that changes a partition's [`Jobs`]. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobsStep {
    /// With `true`, start recording which messages are handled. With `false`, close the record at the end of the log,
    /// or drop it if it is closed and retention has removed all its messages.
    Record(bool),
    /// Change the announced messages.
    Announce {
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The messages to announce, because no subscription will deliver them.
        added: OffsetSet,
        /// Announced messages that are needed again, or were deleted.
        withdrawn: OffsetSet,
    },
    /// Count the messages before this offset as handled, and the announced ones among them as removed.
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
    /// Count the messages before [`Handled::assumed_end`] as handled, except these.
    Confirm(OffsetSet),
}

/// A command that begins the record of handled jobs if there is none, and then starts a subscription unless it has
/// already started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginRecorded {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// All messages from this offset on are delivered.
    pub start: Offset,
    /// If set, the unhandled messages before `start` are delivered too, except those that one of the listed
    /// subscriptions will deliver.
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

    /// Whether the record knows which messages were handled before it began.
    pub fn is_confirmed(&self) -> bool {
        self.assumed_end == Offset::ZERO
    }

    /// The offset before which all messages count as handled.
    fn first_unhandled(&self) -> Offset {
        self.floor.max(self.assumed_end)
    }

    /// The size of the record in a checkpoint, in bytes.
    pub fn bytes(&self) -> usize {
        self.offsets.bytes() + self.announced.bytes() + self.failed.bytes() + self.abandoned.bytes()
    }

    /// Whether the record shows that no subscription has handled a message. This is false for an abandoned job, because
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

    /// The record for a backup or a mirror, in which the abandoned jobs are ordinary unhandled jobs.
    pub(super) fn without_abandoned(self) -> Self {
        Self { abandoned: OffsetSet::default(), ..self }
    }

    /// Drops the offsets outside `log` from a record that was imported from another partition.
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

    /// The deleted subscriptions of a queue whose jobs the leader hasn't marked as [abandoned](Handled::abandoned) yet.
    pub fn abandoning(&self, map: &ClusterMap) -> impl Iterator<Item = SubscriptionId> {
        let topic = self.partition.topic;
        let reports = map.reports_abandoned(topic) && !map.is_importing(topic) && !self.is_importing();
        self.subscriptions.ids().take_while(move |_| reports).filter(move |id| map.has_ended(*id))
    }

    /// Whether a new subscription can be told which jobs are unhandled. That is unknown until the leader has confirmed
    /// a new record, and has abandoned the jobs of deleted subscriptions.
    pub fn knows_unhandled(&self, map: &ClusterMap) -> bool {
        let is_confirmed =
            self.parts.jobs.handled.as_ref().map_or(self.subscriptions.is_empty(), Handled::is_confirmed);
        is_confirmed && self.abandoning(map).next().is_none()
    }
}
