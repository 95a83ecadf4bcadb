//! Cancels messages, and reports the parts of a message's state that aren't replicated yet (docs/design/delivery.md).

use super::pending::Outcome;
use super::{ConsumerId, Dispatcher, KeyHash, LeaseId, Position, WaiterId};
use crate::partition::OffsetSet;

/// The state of one message, as only the dispatcher knows it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inspection {
    /// The attempt number and the delivery time, if the message is in flight.
    pub in_flight: Option<(u32, u64)>,
    /// The consumer that has the message in flight, if this leader has delivered it.
    pub consumer: Option<ConsumerId>,
    /// The lease under which [`Dispatcher::acknowledge`] would accept the message now.
    pub ackable_lease: Option<LeaseId>,
    /// Whether an earlier leader has issued `ackable_lease`.
    pub is_lease_transferred: bool,
    /// Whether the message is in flight, but its subscriber hasn't started it and would return it on a recall.
    pub is_prefetched: bool,
    /// The number of the message's failed attempts. The last attempt may not be committed yet.
    pub failed_attempts: u32,
    /// Whether the message was settled by anything but a cancellation. The settlement may not be committed yet.
    pub is_settled: bool,
    /// Whether a settlement that isn't committed yet ends the message as expired.
    pub is_expiring: bool,
}

impl Dispatcher {
    /// Returns the dispatcher's view of one message.
    pub fn inspect(&self, position: Position) -> Inspection {
        let mut uncommitted = self.proposed.iter().chain([&self.pending.on_commit]);
        let lease = self.leases.at(position);
        let ackable_lease = lease.or_else(|| self.last_leases.get(&position).map(|(last, _)| *last));
        Inspection {
            consumer: lease.and_then(|lease| self.leases.get(lease)?.consumer),
            ackable_lease,
            is_lease_transferred: ackable_lease.is_some_and(|lease| self.is_transferred(lease)),
            in_flight: self.delivery_of(position),
            is_prefetched: self.is_recallable_and_unstarted(position),
            failed_attempts: self.retries.get(&position).map_or(0, |retry| retry.attempts),
            is_settled: self.is_settled(position) && !self.is_skipped(position.place),
            is_expiring: uncommitted.any(|settlement| settlement.expired.contains(position.offset())),
        }
    }

    /// Cancels a message, unless it is settled or in flight. The waiter gets its answer once that is committed. Returns
    /// `false`, and gives no answer, if the subscription has too many gaps between its settled messages.
    pub fn cancel(&mut self, position: Position, key: Option<KeyHash>, waiter: WaiterId) -> bool {
        if self.is_settled(position) || self.is_skipped(position.place) || self.leases.at(position).is_some() {
            self.answer_after_commit(waiter, Outcome::AlreadySettled);
            return true;
        }

        let is_read = position.place < self.read_upto(position.lane);
        let borders = self.settled.get(&position.lane).is_none_or(|settled| settled.borders(position.place));
        if is_read && self.is_scattered() && !borders && !self.is_tracked(position) {
            return false;
        }

        self.end_as_cancelled(position, key, waiter);
        true
    }

    /// Cancels a message that is neither settled nor in flight.
    pub(super) fn end_as_cancelled(&mut self, position: Position, key: Option<KeyHash>, waiter: WaiterId) {
        // An unread message needs no settled position yet: it is skipped when it is read, because it is in `cancelled`.
        if position.place < self.read_upto(position.lane) || self.is_tracked(position) {
            self.settle_deleted(position, key);
        }
        self.cancelled.insert(position.offset());
        self.pending.cancelled.insert(position.offset());
        self.answer_after_commit(waiter, Outcome::Done);
    }

    /// Takes the cancelled messages that belong to the last [`Dispatcher::settlement`].
    pub fn cancellations(&mut self) -> OffsetSet {
        std::mem::take(&mut self.cancellations)
    }
}
