//! Looks at the oldest owed message of a partition, to tell an operator why it stays, and to have it expire.

use std::time::Duration;

use quorate_model::{Offset, PartitionMachine, SubscriptionId};

use crate::delivery::dispatch::Dispatch;
use crate::features::retention::engine::{Blocker, OldestJob};
use crate::log::led_partition::LedPartition;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::batch_parts::records;

/// The longest wait for the oldest owed message, so that a slow tier doesn't use up the partition's time.
const OLDEST_READ_TIMEOUT: Duration = Duration::from_secs(2);

/// The highest count of failed attempts among a message's retries and unpublished dead letters. Even one subscription
/// can have several counts, because an unpublished dead letter outlasts a seek, after which its message may fail again.
fn failed_attempts(machine: &PartitionMachine, offset: Offset) -> u32 {
    let of_subscription = |id: SubscriptionId| {
        let state = machine.subscriptions().get(id)?;
        let retries = state.retries().iter().map(|(position, retry)| (position.offset(), retry.attempts));
        let letters = state.outbox().letters().map(|(_, letter)| (letter.offset, letter.attempts));
        retries.chain(letters).filter(|(failed, _)| *failed == offset).map(|(_, attempts)| attempts).max()
    };
    machine.subscriptions().ids().filter_map(of_subscription).max().unwrap_or(0)
}

impl LedPartition<'_> {
    /// Records the settled offset, and what holds it. If a subscription has held it since the last period, also records
    /// the facts about its message, and has the subscription settle that message once it has expired.
    pub(super) async fn note_settled(
        &self,
        dispatch: &Dispatch,
        settled: Offset,
        holder: Option<&Blocker>,
    ) -> Result<(), ApiError> {
        let known = self.cluster.cleanup.update(self.group.id(), |work| work.settle(Some(settled), holder));
        let (Some(mut oldest), Some(Blocker::Subscription(name))) = (known, holder) else { return Ok(()) };

        if oldest.due_ms.is_none()
            && let Some((due_ms, expires_ms)) = self.delivery_and_expiry_ms(settled).await
        {
            oldest = OldestJob { due_ms: Some(due_ms), expires_ms, ..oldest };
        }
        oldest.attempts = self.look(|machine| failed_attempts(machine, settled));
        self.cluster.cleanup.update(self.group.id(), |work| work.oldest = oldest);

        // Without that setting, a subscription settles expired messages only while it delivers.
        let may_expire = self.cluster.config.expires_without_subscriber && !self.is_copy();
        let has_expired = (1..=self.now_ms().unwrap_or(0)).contains(&oldest.expires_ms);
        if may_expire
            && has_expired
            && let Some(info) = self.map.consumers_of(self.id.topic).find(|info| info.name.as_str() == name)
        {
            dispatch.of(self.group, &Partition::of(&self.topic, self.id.index)?, info).expire();
        }
        Ok(())
    }

    /// The delivery time and the expiry time of a message; 0 for one that isn't set. `None` if it can't be read.
    async fn delivery_and_expiry_ms(&self, offset: Offset) -> Option<(u64, u64)> {
        // A read from the tier may take longer than a period, so it is avoided if neither time could matter.
        let has_moved = offset < self.group.records().local_start();
        let has_delays = self.look(|machine| machine.lanes().delayed().next().is_some());
        if has_moved && !has_delays && !self.cluster.config.expires_without_subscriber {
            return Some((0, 0));
        }
        let read = tokio::time::timeout(OLDEST_READ_TIMEOUT, self.group.read(offset, 1)).await;
        let stored = read.ok()?.ok()?.into_iter().next()?;
        let found = records(&stored, self.id).ok()?.find(|(at, _)| *at == offset);
        Some(found.map_or((0, 0), |(_, record)| (record.options.deliver_at_ms, record.options.expire_at_ms)))
    }
}
