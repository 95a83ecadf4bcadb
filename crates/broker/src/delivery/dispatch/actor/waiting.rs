//! Lets an idle actor wait at its partition's [scanner](crate::delivery::dispatch::scanner), instead of waking for each
//! entry.

use quorate_consensus::Progress;
use quorate_model::sabotage::{Bug, is_planted};
use tokio::sync::watch;

use super::{DispatchLoop, End};
use crate::delivery::dispatch::scanner::{Interest, WaitRegistration, Waiter, WakeState};

impl DispatchLoop {
    /// Lets the scanner watch the log for this actor, if only a new message can give the actor work. A partition's only
    /// subscription watches the log itself.
    pub(super) fn wait_at_scanner(&mut self) {
        let gauges = self.dispatcher.gauges();
        if self.subscriptions < 2 || gauges.reached_limit.is_some() || is_planted(Bug::FilterLostAtFailover) {
            return;
        }
        let from = self.dispatcher.unread();
        let interest = match self.filtering.cheap() {
            _ if gauges.sessions == 0 || self.is_paused_or_stopped() => Interest::None,
            _ if gauges.ready > 0 || !self.dispatcher.has_read_all() || self.delays.is_suspended() => return,
            Some(filter) => Interest::Matching { filter, uses_append_time: self.records.uses_append_time() },
            None => Interest::All,
        };
        let Self { log_start, deletions, seeks, map_version, subscription, generation, .. } = *self;
        let seen = WakeState { log_start, deletions, seeks, lanes: self.delays.lanes().clone(), map_version };
        self.waiting = Some(self.siblings.scanner().wait(Waiter { subscription, generation, seen, interest, from }));
    }

    /// Ends the wait at the scanner, and tells the dispatcher which messages the scanner has found unmatched meanwhile.
    pub(super) fn stop_waiting(&mut self) {
        if let Some((offsets, shared_end)) = self.waiting.take().map(WaitRegistration::end) {
            self.dispatcher.offer_unmatched(offsets, shared_end);
        }
    }
}

/// Waits for a change of the log that concerns the actor.
pub(super) async fn log_change(
    waiting: Option<&WaitRegistration>,
    progress: &mut watch::Receiver<Progress>,
) -> Result<(), End> {
    match waiting {
        Some(waiting) => waiting.woken().await,
        None => progress.changed().await.map_err(|_| End::NotLeading)?,
    }
    Ok(())
}
