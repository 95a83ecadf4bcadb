//! Handles recalls. In a recall, a node asks the subscriber to return prefetched deliveries, for example because their
//! messages were cancelled or have expired.
//!
//! A returned [`Delivery`](crate::Delivery) stays in the application's queue. When it reaches the front, it is released
//! like any delivery that has lost its lease. It keeps its credit until then, so that the queue of a busy application
//! can't grow without limit.

use std::collections::{BTreeMap, BTreeSet};

use super::Worker;
use crate::routing::StreamId;
use crate::subscriber::ack_ids::DeliveryId;
use crate::subscriber::in_flight::DeliveryNumber;

impl Worker {
    /// Returns the recalled deliveries to the node, and keeps the application from starting them. Deliveries that have
    /// already started stay in flight.
    pub(super) fn return_recalled(&mut self, ack_ids: Vec<String>) {
        let known = ack_ids.into_iter().filter_map(|id| self.by_ack_id.get(&DeliveryId::of(id)).copied());
        self.return_unstarted(known.collect());
    }

    pub(super) fn return_unstarted(&mut self, numbers: Vec<DeliveryNumber>) {
        // A redelivery that a handler has adopted is running, although the application has never taken it.
        let adopted: BTreeSet<_> = self.running.all().iter().map(|run| run.newest()).collect();
        let mut by_stream: BTreeMap<StreamId, Vec<String>> = BTreeMap::new();

        for number in numbers {
            let Some(entry) = self.in_flight.get_mut(&number) else { continue };
            if entry.sent_action.is_some() || adopted.contains(&number) {
                continue;
            }
            if self.control.prefetch.withdraw(number, entry.batch.as_deref()) {
                entry.revoke(number, &self.control.prefetch);
                entry.is_recalled = true;
                by_stream.entry(entry.stream).or_default().push(entry.ack_id.to_string());
            }
        }

        for (stream, ack_ids) in by_stream {
            self.return_untouched(stream, &ack_ids);
        }
    }
}
