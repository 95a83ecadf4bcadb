//! The transaction of a route that copies a large batch to several partitions, or that has failed for some messages. A
//! plain [`Transaction`] can't express either.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::outbox::bytes_of;
use super::subscription::Position;
use super::{AppendRejected, Committed, PartitionMachine, Payload, Transaction, TransactionRejected};
use crate::ids::PartitionId;
use crate::limits::{OUTBOX_BYTES_MAX, ROUTE_DESTINATIONS_MAX, TRANSACTION_BYTES_MAX};

/// The size up to which copies of a batch may fill the outbox. The limit on a checkpoint's size reserves this much for
/// the outbox.
const OUTBOX_WITH_COPIES_BYTES_MAX: u64 = OUTBOX_BYTES_MAX + TRANSACTION_BYTES_MAX as u64;

/// A transaction of a route.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteTransaction {
    /// The acknowledgements and batches.
    pub transaction: Transaction,
    /// Further destinations of the first batch. The log entry holds that batch only once.
    pub copies: Vec<PartitionId>,
    /// The acknowledged messages that didn't reach all their destinations, with the error. They count as failed.
    pub failures: BTreeMap<Position, String>,
    /// Whether the failed messages become dead letters, instead of only being counted.
    pub dead_letters: bool,
}

impl PartitionMachine {
    /// Applies a route's transaction. All checks run before the first change, so that a rejection has no effect.
    pub(super) fn transact_route(&mut self, route: RouteTransaction) -> Result<Committed, TransactionRejected> {
        let RouteTransaction { mut transaction, copies, failures, dead_letters } = route;
        if let Some(batches) = self.outgoing.committed(transaction.id) {
            return Ok(Committed { batches, duplicate: true });
        }
        self.outgoing.check_capacity(&transaction.batches)?;
        let copies = self.copies(&transaction.batches, &copies)?;
        transaction.batches.extend(copies);
        if let Some(acknowledged) = &transaction.acknowledged {
            self.subscriptions.check_unsettled(acknowledged)?;
            let dead_letter_ms = dead_letters.then_some(transaction.time_ms);
            self.acknowledge_routed(acknowledged, failures, dead_letter_ms);
        }
        Ok(Committed { batches: self.outgoing.commit(transaction), duplicate: false })
    }

    /// Copies the first batch for each of these partitions. Fails if the outbox can't take the copies.
    fn copies(
        &self,
        batches: &[(PartitionId, Payload)],
        to: &[PartitionId],
    ) -> Result<Vec<(PartitionId, Payload)>, TransactionRejected> {
        let Some((_, first)) = batches.first().filter(|_| !to.is_empty()) else { return Ok(Vec::new()) };
        let bytes: u64 = self.outgoing.staged().map(|(_, entry)| entry.batch.0.len() as u64).sum();
        let added = bytes_of(batches) + first.0.len() as u64 * to.len() as u64;
        if to.len() >= ROUTE_DESTINATIONS_MAX || bytes + added > OUTBOX_WITH_COPIES_BYTES_MAX {
            return Err(TransactionRejected::Full { bytes, batches: self.outgoing.len() as u64 });
        }
        let copy = |to: &PartitionId| Ok((*to, Payload(first.batch()?.moved_to(*to)?.bytes().clone())));
        let copies: Result<Vec<_>, _> = to.iter().map(copy).collect();
        copies.map_err(|error| TransactionRejected::Append(AppendRejected::Malformed(error)))
    }
}
