//! Ends an actor whose leases go to the next leader: before a transfer of leadership, or when the node shuts down.

use std::sync::atomic::Ordering;

use super::proposing::confirmed;
use super::{DispatchLoop, End};

impl DispatchLoop {
    /// Commits the pending settlements, and stores the leases for the next leader. If a transfer of leadership waits
    /// for this actor, it gets the command queue, and later forwards the queued acks to the new leader.
    pub(super) async fn transfer_leases(mut self) -> End {
        self.stop_waiting();
        self.has_kept_leases.store(true, Ordering::Release);
        if self.transfer.is_none() {
            self.commands.close();
            while let Ok(command) = self.commands.try_recv() {
                self.handle_command(command);
            }
        }
        self.apply_prefetch_progress();
        let committed = self.commit_pending().await;
        self.has_kept_leases.store(committed.is_ok(), Ordering::Release);
        if let Some(leases) = self.dispatcher.transferred_leases(self.clock.now_ms()).filter(|_| committed.is_ok()) {
            // The next actor's clock begins at the time of day.
            let leases = leases.shifted(self.clock.step_ms());
            self.stored_leases.put(self.group.id(), self.term, self.subscription, leases);
        }
        if let Some(transfer) = self.transfer {
            // The transfer may have stopped waiting.
            let _ = transfer.send(self.commands);
        }
        committed.err().unwrap_or(End::Transfer)
    }

    async fn commit_pending(&mut self) -> Result<(), End> {
        loop {
            if let Some(proposed) = self.proposed.take() {
                confirmed(proposed.await?)?;
                self.dispatcher.confirmed();
            }
            self.answer();
            let Some(settlement) = self.dispatcher.settlement(true) else { return Ok(()) };
            self.propose_settlement(settlement);
        }
    }
}
