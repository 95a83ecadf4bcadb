//! Makes the batches of keyed messages larger when a publisher has many in flight to one node
//! (docs/design/publishing.md).
//!
//! Keys spread messages over all partitions. Without this, a busy publisher with many partitions sends nearly every
//! message in a batch of its own, and each batch costs the cluster a log entry. Each stream is counted by itself, so a
//! stalled node doesn't delay the partitions of other nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use super::stream::{StreamId, Streams};

/// The number of batches in flight on a stream from which partial batches of keyed messages are held back.
const CONGESTED_BATCHES: usize = 64;

/// A batch is held back for at most this multiple of the linger time. A shorter limit would expire under overload, when
/// larger batches are needed most.
pub(super) const LINGER_FACTOR: u32 = 200;

pub(super) fn is_congested(streams: &Streams, stream: StreamId) -> bool {
    streams.in_flight(stream) >= CONGESTED_BATCHES
}

/// For each stream, the partitions whose next batch is held back, the oldest first.
#[derive(Default)]
pub(super) struct HeldBack {
    queues: BTreeMap<StreamId, VecDeque<u32>>,
    members: BTreeSet<(StreamId, u32)>,
}

impl HeldBack {
    pub(super) fn push(&mut self, stream: StreamId, partition: u32) {
        if self.members.insert((stream, partition)) {
            self.queues.entry(stream).or_default().push_back(partition);
        }
    }

    /// Removes the oldest partition of a stream that is no longer congested.
    pub(super) fn pop(&mut self, streams: &Streams) -> Option<u32> {
        let (&stream, queue) = self.queues.iter_mut().find(|(stream, _)| !is_congested(streams, **stream))?;
        let partition = queue.pop_front()?;
        if queue.is_empty() {
            self.queues.remove(&stream);
        }
        self.members.remove(&(stream, partition));
        Some(partition)
    }
}
