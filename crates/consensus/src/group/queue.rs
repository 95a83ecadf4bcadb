//! The limits at which the partition of a queue refuses publishers.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quorate_model::{Offset, PartitionCommand};

use super::{Progress, ProposeError, RaftGroup};
use crate::admission::Overload;

/// A queue's limits for each partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueLimits {
    /// The most bytes.
    pub bytes: Option<u64>,
    /// The most messages.
    pub messages: Option<u64>,
    /// The settled messages that aren't freed yet. They don't count.
    pub exempt: Exempt,
}

/// A part of the log that begins at its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Exempt {
    /// The offset after it.
    pub end: Offset,
    /// Its size, for as long as the log starts before `end`.
    pub bytes: u64,
}

impl QueueLimits {
    /// The first limit of which the partition has used at least one part in `parts`.
    #[must_use]
    pub fn reached(self, progress: &Progress, parts: u64) -> Option<Overload> {
        let Exempt { end: first, bytes } = if progress.log_start < self.exempt.end {
            self.exempt
        } else {
            Exempt { end: progress.log_start, bytes: 0 }
        };
        let messages = progress.end.get().saturating_sub(first.get()).saturating_sub(progress.deleted);
        let uses = [("bytes", self.bytes, progress.bytes.saturating_sub(bytes)), ("messages", self.messages, messages)];
        uses.into_iter().find_map(|(unit, limit, used)| {
            let limit = limit.filter(|limit| used > 0 && used >= limit / parts)?;
            Some(Overload { setting: unit.into(), limit })
        })
    }
}

impl RaftGroup {
    /// Sets the limits of a queue. Every replica gets them, because it may lead next.
    pub fn set_queue_limits(&self, limits: QueueLimits) {
        let (published, is_queue) = (self.published(), limits != QueueLimits::default());
        if published.is_queue.swap(is_queue, Ordering::Relaxed) || is_queue {
            *published.queue_limits.lock() = limits;
        }
    }

    /// Refuses messages for a full queue. The commands that are in flight may exceed its limit.
    pub(super) fn check_queue(&self, command: &Bytes) -> Result<(), ProposeError> {
        let published = self.published();
        if !published.is_queue.load(Ordering::Relaxed) || !self.leadership().is_self {
            return Ok(());
        }
        let limits = *published.queue_limits.lock();
        let reached = limits.reached(&published.progress.borrow(), 1);
        reached.filter(|_| PartitionCommand::fills_queue(command)).map_or(Ok(()), |it| Err(ProposeError::QueueFull(it)))
    }
}
