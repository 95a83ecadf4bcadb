//! Keeps a new subscription from counting messages as lost that were freed while it was being created
//! (docs/design/retention.md).
//!
//! A subscription's start offset is resolved before the subscription is in the cluster map, so a trim of settled
//! messages can pass that offset. Those messages are *unpromised*: every subscription that existed had settled them,
//! and a later subscription is promised only the messages from its creation on. The partition remembers their range, to
//! tell them from the messages that retention or a client has removed, which are lost.

use super::PartitionMachine;
use super::subscription::SubscriptionState;
use crate::ids::Offset;
use crate::machine::Change;

impl PartitionMachine {
    /// Applies [`CleanupStep::TrimUnpromised`](super::rewrite::CleanupStep::TrimUnpromised).
    ///
    /// One range is enough. Once a subscription is in the cluster map, it needs the log's first message, so no further
    /// trim of this kind replaces the range before the subscription has its state in the partition.
    pub(super) fn trim_unpromised(&mut self, offset: Offset, seeks: u64) -> Option<Vec<Change>> {
        // The range doesn't begin at the log start, because a client has removed the messages between the two offsets.
        let from = self.first_offset();
        let changes = self.trim_settled(offset, seeks)?;
        let to = self.first_offset();

        if from < to {
            let adjoining = self.parts.unpromised.take().filter(|earlier| earlier.end == from);
            self.parts.unpromised = Some(adjoining.map_or(from, |earlier| earlier.start)..to);
        }
        Some(changes)
    }

    /// Moves the start offset of a new subscription past the unpromised messages, if it is among them.
    pub(super) fn promised_start(&self, start: Offset) -> Offset {
        self.parts.unpromised.as_ref().filter(|range| range.contains(&start)).map_or(start, |range| range.end)
    }

    /// The state of a subscription with this start offset, as long as the partition stores none for it.
    pub fn initial_state(&self, start: Offset) -> SubscriptionState {
        SubscriptionState::begun(self.promised_start(start), self.first_offset())
    }
}
