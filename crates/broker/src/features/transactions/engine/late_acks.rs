//! Keeps a transaction from acknowledging a message late while an earlier message of its ordering key is unfinished.
//!
//! A transaction outlives leases and leaders, so the dispatcher's memory isn't enough to decide that. For a delivery
//! whose plain ack would be refused, the leader searches the subscription's backlog instead.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_consensus::RaftGroup;
use quorate_model::partition::OffsetSet;
use quorate_model::partition::subscription::{KeyHash, Lane, LanePosition};
use quorate_model::{AckId, Offset, Reason, Record, SubscriptionInfo};
use tokio::time::Instant;

use super::Transactions;
use crate::delivery::owed::Goal;
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::limits::STATUS_TIMEOUT;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// The most that one search reads. If that isn't enough, the transaction is refused, and its messages are redelivered.
const SEARCH_BYTES_MAX: usize = 64 << 20;

const READ_BYTES: u64 = 64 << 10;

/// The messages that keep their order among each other: those of one ordering key in one priority lane.
type OrderedLine = (KeyHash, Lane);

impl Transactions {
    /// Refuses the deliveries of an ordered subscription if a late one would overtake a message of its ordering key.
    /// The plain ack of such a delivery is refused too, so a handler that ignores this error can't lose its message.
    pub(super) async fn check_key_order(&self, group: &RaftGroup, deliveries: &[AckId]) -> Result<(), ApiError> {
        let Some(first) = deliveries.first() else { return Ok(()) };
        let subscription = self.cluster.find(|map| map.subscription_by_id(first.subscription).map(Arc::clone)).await?;
        // The commit itself refuses the deliveries of a deleted subscription.
        let Some((subscription, led)) = subscription.zip(LedPartition::of(&self.cluster, group)) else { return Ok(()) };

        let late = self.late_deliveries(&led, &subscription, deliveries).await?;
        let Some(end) = late.last() else { return Ok(()) };
        let mut last_of_line = BTreeMap::<OrderedLine, LanePosition>::new();
        search(&led, late, usize::MAX, |line, place| {
            let last = last_of_line.entry(line).or_insert(place);
            *last = place.max(*last);
            false
        })
        .await?;
        if last_of_line.is_empty() {
            return Ok(());
        }

        let start = subscription.start_of(led.id.index);
        let until = Instant::now() + STATUS_TIMEOUT;
        let backlog =
            self.dispatch.scans.backlog_with(&led, subscription.id, start, Goal::Before(end), until, |_, _| ());
        let mut earlier = backlog.await.0.offsets.within(&(Offset::ZERO..end));
        earlier -= &offsets_of(deliveries);
        let is_overtaken = |line, place| last_of_line.get(&line).is_some_and(|last| place < *last);
        if search(&led, earlier, SEARCH_BYTES_MAX, is_overtaken).await? {
            let text = "a delivery's lease has ended, and an earlier message of its ordering key may be unfinished; \
                        both are delivered again";
            return Err(ApiError::new(Reason::DeliveryLost, text));
        }
        Ok(())
    }

    /// The unsettled messages among the deliveries for which the dispatcher would refuse an ack.
    async fn late_deliveries(
        &self,
        led: &LedPartition<'_>,
        subscription: &SubscriptionInfo,
        deliveries: &[AckId],
    ) -> Result<OffsetSet, ApiError> {
        let partition = Partition::of(&led.topic, led.id.index)?;
        let term = led.group.leadership().term;
        let positions = deliveries.iter().map(|delivery| delivery.position).collect();
        let inspections = self.dispatch.inspect(led.group, &partition, subscription, positions).await;
        let inspections = inspections.ok_or_else(|| ApiError::no_leader(&led.label()))?;

        let mut late = Vec::new();
        for (delivery, inspection) in deliveries.iter().zip(inspections) {
            let is_known_lease = delivery.term == term || inspection.is_lease_transferred;
            if !(is_known_lease && inspection.ackable_lease == Some(delivery.lease)) {
                late.push(*delivery);
            }
        }
        if !late.is_empty() {
            // A new leader may not have applied the acks of the earlier messages yet.
            led.group.read_barrier().await.map_err(|error| ApiError::from_barrier(error, &led.label()))?;
            // The commit itself answers for a message that is settled, or was never delivered.
            led.look(|machine| {
                let state = machine.subscriptions().get(subscription.id);
                late.retain(|AckId { position, generation, .. }| {
                    let is_owed =
                        state.is_some_and(|state| state.generation() == *generation && !state.is_settled(*position));
                    is_owed && position.offset() < machine.stable_offset()
                });
            });
        }
        Ok(offsets_of(&late))
    }
}

fn offsets_of(deliveries: &[AckId]) -> OffsetSet {
    let mut offsets = OffsetSet::default();
    deliveries.iter().for_each(|delivery| offsets.insert(delivery.position.offset()));
    offsets
}

/// Reads the messages at `offsets`, and passes those with an ordering key to `is_match`. Returns whether there may be a
/// match: one was found, or the search has read `bytes_max` before its end.
async fn search(
    led: &LedPartition<'_>,
    mut offsets: OffsetSet,
    bytes_max: usize,
    mut is_match: impl FnMut(OrderedLine, LanePosition) -> bool,
) -> Result<bool, ApiError> {
    let mut bytes = 0;
    loop {
        offsets.remove_before(led.group.progress().borrow().log_start);
        let Some(next) = offsets.first() else { return Ok(false) };
        if bytes >= bytes_max {
            return Ok(true);
        }

        let batches =
            led.group.read(next, READ_BYTES).await.map_err(|error| ApiError::from_read(error, &led.label()))?;
        for stored in &batches {
            bytes += stored.batch.len();
            for (offset, record) in records(stored, led.id)?.filter(|(offset, _)| offsets.contains(*offset)) {
                let place = LanePosition { due_ms: record.options.deliver_at_ms, offset };
                if line_of(&record).is_some_and(|line| is_match(line, place)) {
                    return Ok(true);
                }
            }
        }
        let Some(last) = batches.last() else { return Ok(false) };
        offsets.remove_before(last.end_offset().max(next.next()));
    }
}

fn line_of(record: &Record) -> Option<OrderedLine> {
    Some((KeyHash::of(&record.ordering_key)?, Lane::of(record).unwrap_or(Lane::LOG)))
}
