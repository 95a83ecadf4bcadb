//! Records which messages of a queue, or of its dead-letter topic, somebody has handled (ADR 0104).
//!
//! An ack, a published dead letter, an expiry or a cancellation makes a message *handled*. A filter, a start or a seek
//! only skips it. The leader *announces* the messages that are neither handled nor needed, and counts those when they
//! are removed.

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
    /// `None`: the partition doesn't record them.
    pub handled: Option<Handled>,
    /// The messages that the running rewrite leaves out, if it frees a queue.
    pub freeing: Option<OffsetSet>,
    /// The messages that the last such rewrite has left out. A redrive that raced with it must not name them.
    freed: OffsetSet,
}

/// The handled and the announced messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Handled {
    /// All earlier messages count as handled.
    floor: Offset,
    offsets: OffsetSet,
    /// The record began after subscriptions had read up to here, and the leader hasn't
    /// [confirmed](JobsStep::Confirm) yet which of the earlier messages are handled. 0 afterwards.
    pub assumed_end: Offset,
    /// The end of the log when the topic stopped being a queue or a dead-letter topic. No later message is announced.
    pub closed_at: Option<Offset>,
    /// The messages that no subscription takes, by the time when that was noticed.
    pub announced: TimedOffsets,
    /// The dead-lettered messages, by the time of their last failure.
    pub failed: TimedOffsets,
    /// Number of announced messages that were removed.
    pub removed: u64,
    /// When the latest of them was announced.
    pub removed_announced_ms: u64,
    /// The jobs that became unhandled again, because a deleted subscription still owed them. No new subscription gets
    /// them, because the deleted one may only have watched the queue. Encoded apart, and not copied.
    #[serde(skip)]
    pub abandoned: OffsetSet,
}

/// A step of a partition's leader. A new variant needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JobsStep {
    /// Start recording which messages are handled. `false` closes the record, and drops a closed one without messages.
    Record(bool),
    /// Change the announced messages.
    Announce {
        /// The leader's wall-clock time.
        time_ms: u64,
        /// The messages that no subscription takes.
        added: OffsetSet,
        /// Announced messages that are needed again, or were deleted.
        withdrawn: OffsetSet,
    },
    /// Count the messages before this offset as handled, and the announced ones among them as removed.
    Forget(Offset),
    /// Begin a rewrite that leaves these messages out, unless one is running.
    BeginFreeing(Purpose, OffsetSet),
    /// Finish that rewrite, unless a subscription may need one of its messages.
    FinishFreeing {
        /// The rewrite.
        generation: u64,
        /// The leader's wall-clock time.
        time_ms: u64,
        /// [`Subscriptions::seeks`](super::subscription::Subscriptions::seeks) when the leader found them unneeded.
        seeks: u64,
        /// The subscriptions that the leader knew then, sorted.
        subscriptions: Vec<SubscriptionId>,
    },
    /// Count the messages before [`Handled::assumed_end`] as handled, except these.
    Confirm(OffsetSet),
}

/// Starts recording handled messages, and then a subscription, unless it has started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BeginRecorded {
    /// The subscription.
    pub subscription: SubscriptionId,
    /// All messages from here on are delivered.
    pub start: Offset,
    /// Set if the unhandled messages before `start` are delivered too, except those that these subscriptions need.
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

    /// No earlier message is unhandled.
    fn first_unhandled(&self) -> Offset {
        self.floor.max(self.assumed_end)
    }

    /// The size in a checkpoint.
    pub fn bytes(&self) -> usize {
        self.offsets.bytes() + self.announced.bytes() + self.failed.bytes() + self.abandoned.bytes()
    }

    /// Whether the record shows that nobody has handled a message. An abandoned job was handled by another consumer.
    pub(super) fn lacks(&self, offset: Offset) -> bool {
        offset >= self.first_unhandled()
            && self.closed_at.is_none_or(|end| offset < end)
            && !self.offsets.contains(offset)
            && !self.abandoned.contains(offset)
    }

    pub(super) fn insert(&mut self, offsets: &Range<Offset>) {
        self.offsets.insert_range(&(offsets.start.max(self.floor)..offsets.end));
        // Single acks fill a bitmap of 65,536 offsets, which is mostly one run by the time the next begins.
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

    /// The record for a copy, in which the abandoned jobs are ordinary unhandled ones.
    pub(super) fn without_abandoned(self) -> Self {
        Self { abandoned: OffsetSet::default(), ..self }
    }

    /// Drops what another log has recorded outside this one.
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

    /// The deleted subscriptions of a queue whose jobs the leader hasn't [abandoned](Handled::abandoned) yet.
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
