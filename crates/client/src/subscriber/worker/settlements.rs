//! Applies the outcomes of acks, nacks and extensions to the in-flight deliveries.

use std::sync::Arc;

use quorate_proto::v1 as pb;

use super::Worker;
use crate::error::ClientError;
use crate::subscriber::Settled;
use crate::subscriber::ack_ids::DeliveryId;
use crate::subscriber::answers::{acknowledge, settled_from_wire};
use crate::subscriber::in_flight::{DeliveryNumber, InFlightDelivery};

impl Worker {
    /// Acknowledges a delivery through any node, in a background task with retries.
    pub(super) fn acknowledge_elsewhere(&mut self, number: DeliveryNumber) {
        let Some(entry) = self.forget(number) else { return };
        let router = Arc::clone(&self.router);
        let subscription = self.settings.subscription.clone();
        let unconfirmed = Arc::clone(&self.unconfirmed);
        self.tasks.spawn(async move {
            match (acknowledge(&router, subscription, entry.ack_id.to_string()).await, entry.answer) {
                // The caller may have stopped waiting.
                (outcome, Some(answer)) => _ = answer.send(outcome),
                (Err(error), None) => _ = unconfirmed.set(error),
                (Ok(_), None) => {}
            }
        });
    }

    /// Applies a settlement to its delivery and the `following` ones.
    pub(super) fn settled_range(&mut self, first: pb::Settlement, following: u32) {
        let action = first.action();
        let outcome = first.outcome();
        let ids = std::iter::successors(Some(DeliveryId::of(first.ack_id)), DeliveryId::next_in_range);
        ids.zip(0..=following).for_each(|(id, _)| self.settled(&id, action, outcome));
    }

    fn settled(&mut self, id: &DeliveryId, action: pb::Action, outcome: pb::Outcome) {
        let Some(number) = self.by_ack_id.get(id).copied() else { return };
        let is_lost = matches!(outcome, pb::Outcome::LeaseLost | pb::Outcome::Seeked);
        let Some(entry) = self.in_flight.get_mut(&number) else { return };
        if is_lost {
            entry.revoke(number, &self.control.prefetch);
        }
        if action == pb::Action::Extend {
            return self.extended(number, outcome);
        }
        let asked = entry.sent_action;
        if asked != Some(action) {
            return;
        }
        match outcome {
            pb::Outcome::Unknown if asked == Some(pb::Action::Ack) => self.acknowledge_elsewhere(number),
            pb::Outcome::Unknown if asked == Some(pb::Action::Nack) => self.repeat_nack(number),
            outcome => self.settle(number, settled_from_wire(outcome)),
        }
    }

    pub(super) fn settle(&mut self, number: DeliveryNumber, outcome: Result<Settled, ClientError>) {
        if let Some(answer) = self.forget(number).and_then(|entry| entry.answer) {
            let _ = answer.send(outcome);
        }
    }

    /// Removes a delivery from the in-flight set, and frees its credit.
    fn forget(&mut self, number: DeliveryNumber) -> Option<InFlightDelivery> {
        let entry = self.in_flight.remove(&number)?;
        if entry.is_lost {
            self.control.prefetch.forget_lost(number);
        }
        self.by_ack_id.remove(&entry.ack_id);
        if entry.holds_credit
            && let Some(stream) = self.assignment.stream_mut(entry.stream)
        {
            stream.window.free(entry.bytes);
        }
        Some(entry)
    }
}
