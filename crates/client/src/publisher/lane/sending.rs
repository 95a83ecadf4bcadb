//! Decides when a [`Lane`] cuts a batch from its queue, and which of its batches it sends.

use std::time::Duration;

use tokio::time::Instant;

use super::{DEADLINE_SPREAD, Effect, Lane, Outcome};
use crate::publisher::batch::{Batch, State};
use crate::publisher::congestion::LINGER_FACTOR;
use crate::publisher::key_gate::key_paused;

impl<T> Lane<T> {
    /// Sends the batches that wait for a retry, and then new batches while the window has room.
    pub(super) fn transmit(&mut self, now: Instant, effects: &mut Vec<Effect<T>>) {
        let mut first = true;
        for batch in self.window.iter_mut().filter(|batch| !batch.is_settled()) {
            if batch.state == State::Waiting && (first || !self.probing) {
                let attempt = batch.begin_attempt(now);
                effects.push(Effect::Transmit { batch: batch.id, attempt });
            }
            first = false;
        }
        while !self.probing && self.window.len() < self.settings.in_flight && self.should_cut(now) {
            let Some(front) = self.queue.front() else { break };
            if front.deadline <= now || !front.take() {
                self.expire_front(effects);
                continue;
            }
            if self.gaps.precede(front) {
                self.fail_front(key_paused(&front.record.ordering_key), effects);
                continue;
            }
            // The batch takes its oldest record's deadline, so that no record exceeds its delivery timeout.
            let mut batch = self.cut(front.deadline, front.claim.is_some(), effects);
            let attempt = batch.begin_attempt(now);
            effects.push(Effect::Transmit { batch: batch.id, attempt });
            self.window.push_back(batch);
            debug_assert!(self.window.len() <= self.settings.in_flight, "more batches in flight than may be");
        }
    }

    /// Whether to cut a batch now. Lingering only pays while an earlier batch is in flight, so an idle lane sends at
    /// once, as does one with a full batch.
    fn should_cut(&self, now: Instant) -> bool {
        let Some(front) = self.queue.front() else { return false };
        if self.is_behind_later_deadline() {
            return false;
        }
        self.queue.len() >= self.settings.batch_records
            || self.queue_bytes >= self.settings.batch_bytes
            || self.urgent > 0
            || (self.window.is_empty() && !self.is_held_back())
            || now >= front.accepted_at + self.linger()
    }

    /// Whether the next record has a timeout of its own that ends before that of a batch in the window. Batches fail in
    /// order, so the record stays in the queue, where its caller can withdraw it in time.
    pub(super) fn is_behind_later_deadline(&self) -> bool {
        let Some(front) = self.queue.front().filter(|front| front.claim.is_some()) else { return false };
        self.window.iter().any(|batch| batch.deadline > front.deadline + DEADLINE_SPREAD)
    }

    /// Whether the next batch waits for the congestion to end. Records without a key fill one partition at a time, and
    /// gain nothing by waiting.
    pub(crate) fn is_held_back(&self) -> bool {
        self.is_congested && self.queue.front().is_some_and(|front| !front.record.ordering_key.is_empty())
    }

    pub(super) fn linger(&self) -> Duration {
        self.settings.linger.saturating_mul(if self.is_held_back() { LINGER_FACTOR } else { 1 })
    }

    /// Takes as many records from the queue as fit into one batch, and gives the batch the next stamp.
    /// `is_timed` tells whether the first record, which is already taken, has a timeout of its own.
    fn cut(&mut self, deadline: Instant, is_timed: bool, effects: &mut Vec<Effect<T>>) -> Batch<T> {
        let mut batch = Batch::new(self.next_batch, self.next_stamp, deadline);
        self.next_batch += 1;
        let fitting = self.settings.batch_bytes / self.queue.front().map_or(1, |front| front.bytes.max(1));
        batch.reserve(self.queue.len().min(self.settings.batch_records).min(fitting));
        let mut bytes = 0;
        while let Some(front) = self.queue.front() {
            if self.gaps.precede(front) {
                let outcome = Outcome::Failed(key_paused(&front.record.ordering_key));
                effects
                    .extend(self.pop_queue().map(|queued| Effect::Resolve { tickets: vec![queued.ticket], outcome }));
                batch.removed += 1;
                continue;
            }
            let full =
                batch.records.len() >= self.settings.batch_records || bytes + front.bytes > self.settings.batch_bytes;
            let fails_apart = (is_timed || front.claim.is_some()) && !front.has_deadline_near(deadline);
            if !batch.records.is_empty() && (full || fails_apart || !front.take()) {
                break;
            }
            bytes += front.bytes;
            if let Some(queued) = self.pop_queue() {
                batch.push(queued);
            }
        }
        self.next_stamp = batch.stamp_after();
        batch
    }
}
