//! Makes the batches of keyed messages larger when a publisher has many in flight (ADR 0068).
//!
//! Keys spread messages over all partitions. Without this, a busy publisher with many partitions sends nearly every
//! message in a batch of its own, and each batch costs the cluster a log entry.

use std::collections::{BTreeSet, VecDeque};

use super::stream::Streams;

/// The number of batches in flight from which partial batches of keyed messages are held back.
const CONGESTED_BATCHES: usize = 256;

/// A batch is held back for at most this multiple of the linger time, so that a stalled node can't block the partitions
/// of other nodes.
pub(super) const LINGER_FACTOR: u32 = 20;

pub(super) fn is_congested(streams: &Streams) -> bool {
    streams.in_flight() >= CONGESTED_BATCHES
}

/// The partitions whose next batch is held back, the oldest first.
#[derive(Default)]
pub(super) struct HeldBack {
    order: VecDeque<u32>,
    members: BTreeSet<u32>,
}

impl HeldBack {
    pub(super) fn push(&mut self, partition: u32) {
        if self.members.insert(partition) {
            self.order.push_back(partition);
        }
    }

    pub(super) fn pop(&mut self) -> Option<u32> {
        self.order.pop_front().inspect(|partition| _ = self.members.remove(partition))
    }
}
