//! Decides whether the failed attempts of a saga's step count. Unlike other work, a step isn't retried with the same
//! message: each attempt is a new message, which holds the saga's next state.
//!
//! The caller asks [`Dispatcher::judge_step`] whether the attempt counts, appends the next state, and then ends the
//! delivery with [`Dispatcher::dismiss`]. The next message with the same ordering key inherits the failure. So retries
//! at another consumer, probes and the circuit breaker treat all attempts of a step as one message.

use super::adapting::FailedAt;
use super::consumers::Consumer;
use super::leases::Lease;
use super::pending::Outcome;
use super::{Dispatcher, KeyHash, LeaseId, Position, WaiterId};
use crate::limits::UNSETTLED_MAX;

/// Which attempt of its step a delivery is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StepAttempt {
    /// Another attempt follows, or the step has only one attempt.
    Other,
    /// The last of several attempts.
    Last,
}

/// The failures of a step so far.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedStep {
    /// The first message of the step that failed. The circuit breaker identifies the step by this position.
    position: Position,
    first_delivered_ms: u64,
    failures: u32,
    failed_at: Option<FailedAt>,
}

impl Dispatcher {
    /// Reports a failed attempt, and leaves its message in flight. Returns whether the attempt counts; `None` if the
    /// lease has ended. A repeated call gets the same answer, and reports nothing.
    pub fn judge_step(
        &mut self,
        lease: LeaseId,
        position: Position,
        attempt: StepAttempt,
        now_ms: u64,
    ) -> Option<bool> {
        let held = self.leases.get(lease).filter(|held| held.position == position)?.clone();
        if let Some(counts) = held.verdict {
            return Some(counts);
        }
        let first = FailedStep { position, first_delivered_ms: held.delivered_ms, failures: 0, failed_at: None };
        let step = held.key.and_then(|key| self.failed_steps.remove(&key)).unwrap_or(first);
        let key = held.key;
        let failures = step.failures.saturating_add(1);
        let held =
            Lease { position: step.position, attempt: failures, first_delivered_ms: step.first_delivered_ms, ..held };
        let is_last = attempt == StepAttempt::Last;
        let (counts, failed_at) = self.judge_failure(lease, &held, is_last, now_ms);
        self.consumers.update(held.consumer, Consumer::count_failed_step);
        // The breaker may need more time to distinguish this step from an outage.
        let is_undecided = |it: &super::Breaker| is_last && it.dead_letter_from_ms(&held) > now_ms;
        let counts = counts && !self.breaker.as_ref().is_some_and(is_undecided);
        self.leases.set_verdict(lease, counts);
        if let Some(key) = key.filter(|_| !(counts && is_last)) {
            // Nothing removes the entry of a step that ends without a further attempt, so the map needs a limit.
            if self.failed_steps.len() >= UNSETTLED_MAX {
                self.failed_steps.pop_first();
            }
            self.failed_steps.insert(key, FailedStep { failures, failed_at, ..step });
        }
        Some(counts)
    }

    /// Like [`Dispatcher::acknowledge`], but neither the consumer nor the breaker counts a success.
    pub fn dismiss(&mut self, lease: Option<LeaseId>, position: Position, waiter: WaiterId) {
        let Some(held) = lease.filter(|lease| self.holds(*lease, position)).and_then(|it| self.end_lease(it)) else {
            return self.acknowledge(lease, position, waiter);
        };
        self.acknowledged(position, held.key, Some(held.delivered_ms));
        self.answer_after_commit(waiter, Outcome::Done);
    }

    /// Makes a new message of a saga avoid the consumer at which the saga's step has last failed.
    pub(super) fn inherit_failure(&mut self, position: Position, key: Option<KeyHash>) {
        let step = key.and_then(|key| self.failed_steps.get(&key));
        self.failed_at.extend(step.and_then(|step| Some((position, step.failed_at?))));
    }
}
