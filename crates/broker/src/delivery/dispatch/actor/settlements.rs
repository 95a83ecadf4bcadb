//! Decides when the actor proposes a settlement: the log entry that records the acks, nacks and skips since the last
//! one.

use futures::FutureExt;
use quorate_model::partition::subscription::Settlement;
use tokio::time::Instant;

use super::DispatchLoop;
use crate::platform::limits::SETTLEMENT_PAUSE;

impl DispatchLoop {
    /// Proposes the pending settlement, unless another is being proposed or more acknowledgements are about to arrive.
    pub(super) fn settle(&mut self) {
        let now = Instant::now();
        // A settlement that unblocks an ordering key awaits no more acks: the key's next message would wait with it.
        let awaited = if self.dispatcher.has_pending_keys() { 0 } else { self.dispatcher.gauges().in_flight };
        if self.proposed.is_some() || self.note_filter() || self.ack_batching.holds(now, self.waiters.len(), awaited) {
            return;
        }
        let all = self.settle_all_at.is_some_and(|at| at <= now);
        match self.dispatcher.settlement(all) {
            Some(settlement) => {
                self.settle_all_at = None;
                self.propose_settlement(settlement);
                self.ack_batching.proposed(now);
            }
            None if self.dispatcher.has_pending() => {
                self.settle_all_at.get_or_insert(now + SETTLEMENT_PAUSE);
            }
            None => self.settle_all_at = None,
        }
    }

    pub(super) fn propose_settlement(&mut self, settlement: Settlement) {
        let group = self.group.clone();
        let command = self.settle_command(settlement).encode();
        let proposing = self.settlement_guard.clone().settle(async move { group.submit(command).await });
        self.proposed = Some(proposing.boxed());
    }
}
