//! The limits at which a partition refuses publishers: those of a queue, and that of any backlog on a short disk.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_model::partition::subscription::DeadLetterOutbox;
use quorate_model::{NodeId, Offset, PartitionCommand, SubscriptionId};

use super::{Progress, ProposeError, RaftGroup};
use crate::admission::Overload;

/// The limits of one partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// The most bytes.
    pub bytes: Option<u64>,
    /// The most messages.
    pub messages: Option<u64>,
    /// A voter's node whose disk is short, and the limit that applies for that reason.
    pub backlog: Option<(NodeId, BacklogLimit)>,
    /// The messages that are settled but still stored. They don't count towards the limits.
    pub exempt: Exempt,
}

/// The limit on a partition's backlog while a disk is short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BacklogLimit {
    /// The most bytes.
    pub bytes: u64,
    /// The subscription that owes the oldest message, if any does.
    pub subscription: Option<SubscriptionId>,
}

/// The stored messages that don't count towards a queue's limits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exempt {
    /// No message before this offset counts.
    pub end: Offset,
    /// The size of those messages, for as long as the log starts before `end`.
    pub bytes: u64,
    /// Set if only some of the messages from `end` on count.
    pub counted: Option<Counted>,
}

/// The messages that counted towards the limits at one moment. All messages that were appended since then count too.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counted {
    /// The number of those messages.
    pub messages: u64,
    /// The size of those messages in bytes.
    pub bytes: u64,
    /// The end of the log at that moment.
    pub log_end: Offset,
    /// The bytes that had been appended until then.
    pub appended_bytes: u64,
}

impl QueueLimits {
    /// Returns the first limit of the queue of which at least `1 / parts` is used. So with `parts` 1 the limit is
    /// reached, and with 2 half of it is used.
    #[must_use]
    pub fn reached(self, progress: &Progress, parts: u64) -> Option<Overload> {
        let (bytes, messages) = self.used(progress);
        let uses = [("bytes", self.bytes, bytes), ("messages", self.messages, messages)];
        uses.into_iter().find_map(|(unit, limit, used)| {
            let limit = limit.filter(|limit| used > 0 && used >= limit / parts)?;
            Some(Overload { setting: unit.into(), limit })
        })
    }

    /// The refusal of a publisher if the backlog has reached its limit. What only the tier stores fills no disk.
    fn backlog_refusal(self, progress: &Progress) -> Option<ProposeError> {
        let (node, limit) = self.backlog?;
        let (bytes, _) = self.used(progress);
        (bytes.min(progress.local_bytes) > limit.bytes).then_some(ProposeError::DiskFull { node, backlog: Some(limit) })
    }

    /// The bytes and the number of the messages that count towards the limits.
    fn used(self, progress: &Progress) -> (u64, u64) {
        let first = self.exempt.end.max(progress.log_start);
        let mut messages = progress.end.get().saturating_sub(first.get()).saturating_sub(progress.deleted);
        let mut bytes = progress.bytes.saturating_sub(if progress.log_start < first { self.exempt.bytes } else { 0 });
        if let Some(counted) = self.exempt.counted {
            let appended = progress.end.checked_since(counted.log_end).unwrap_or(0);
            // The count is limited to the messages that are stored. `appended` is a difference of offsets, which is too
            // high after a restore, because the first append then skips offsets.
            let stored = progress.end.get().saturating_sub(progress.log_start.get()).saturating_sub(progress.deleted);
            messages = counted.messages.saturating_add(appended).min(stored);
            bytes = bytes.min(counted.bytes + progress.appended_bytes.saturating_sub(counted.appended_bytes));
        }
        (bytes, messages)
    }
}

impl RaftGroup {
    /// Sets the partition's limits. Every replica gets them, because it may lead next.
    pub fn set_queue_limits(&self, limits: QueueLimits) {
        let published = self.published();
        let has_limits = limits != QueueLimits::default();
        if published.has_limits.swap(has_limits, Ordering::Relaxed) || has_limits {
            *published.queue_limits.lock() = limits;
        }
    }

    /// Refuses messages at a limit. The commands that are in flight may exceed it.
    pub(super) fn check_queue(&self, command: &Bytes) -> Result<(), ProposeError> {
        let published = self.published();
        if !published.has_limits.load(Ordering::Relaxed) || !self.leadership().is_self {
            return Ok(());
        }
        let limits = *published.queue_limits.lock();
        let progress = *published.progress.borrow();
        let refusal = match limits.reached(&progress, 1) {
            Some(reached) => Some(ProposeError::QueueFull(reached)),
            None => limits.backlog_refusal(&progress).filter(|_| !DeadLetterOutbox::is_letter(command)),
        };
        refusal.filter(|_| PartitionCommand::fills_queue(command)).map_or(Ok(()), Err)
    }
}
