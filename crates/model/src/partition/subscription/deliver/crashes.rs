//! Keeps a message that crashes its consumer from using up the attempts of the messages that ran beside it.
//!
//! A crash fails every message that the consumer was running. Each of them runs alone at its next attempt, so a second
//! crash has only one suspect. A crash makes a dead letter only of a delivery that ran alone.

use std::collections::BTreeSet;

use super::leases::Lease;
use super::{Dispatcher, LeaseId, Position, SubscriptionState};

/// The retries that may follow a crash. The stored state doesn't say how an attempt ended, so a new leader suspects
/// every retry without an error text. A needless suspicion costs only some concurrency.
pub(super) fn suspects_of(state: &SubscriptionState) -> BTreeSet<Position> {
    let without_error = state.retries().iter().filter(|(_, retry)| retry.attempts > 0 && retry.error.is_empty());
    without_error.map(|(position, _)| *position).collect()
}

impl Dispatcher {
    /// Whether the next or current delivery of a message must run alone. Without a limit of attempts, a crash does the
    /// other messages no harm.
    pub(super) fn runs_alone(&self, position: Position) -> bool {
        self.rules.max_attempts.is_some() && self.suspects.contains(&position)
    }

    /// Gives a message one more attempt if its consumer has crashed during the last one, because another message that
    /// ran at the same time may have caused the crash. It does so by raising the subscription's limit of attempts by
    /// one; the caller restores the limit afterwards.
    ///
    /// This also clears the message's error text, so that the next leader suspects the message too. The SDKs of 0.5.0
    /// run only a retry without an error text alone, so only such a delivery is sure to have caused its crash.
    pub(super) fn spare_last_attempt(&mut self, lease: LeaseId) {
        let is_last = |held: &&Lease| self.rules.max_attempts.is_some_and(|most| held.attempt >= most);
        let Some(&Lease { position, attempt, .. }) = self.leases.get(lease).filter(is_last) else { return };
        let error = self.retries.get_mut(&position).map(|retry| std::mem::take(&mut retry.error));
        if !self.runs_alone(position) || error.is_some_and(|error| !error.is_empty()) {
            self.rules.max_attempts = Some(attempt.saturating_add(1));
        }
    }
}
