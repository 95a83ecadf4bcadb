//! Removes the state of deleted subscriptions before a topic begins to report abandoned jobs
//! (docs/design/retention.md).
//!
//! A partition keeps the state of a deleted subscription for a few seconds, and can't tell when the deletion happened.
//! A new queue would therefore report the unfinished messages of a subscription that it never had.

use futures::FutureExt as _;
use futures::stream::{self, StreamExt as _};
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::{ClusterMap, PartitionCommand, SubscriptionId, TopicState};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::session::Session;

impl Session {
    /// If `change` makes the topic report abandoned jobs, ends the subscriptions that are already deleted in `map`.
    ///
    /// A failure is only logged. The queue then keeps and reports the messages that such a subscription has left
    /// unfinished, so it loses none.
    pub(super) async fn end_deleted_subscriptions(
        &self,
        map: &ClusterMap,
        topic: &TopicState,
        change: CleanupChange,
        deadline: Deadline,
    ) {
        let changed = map.cleanup(topic.id).changed(change, map.kafka_settings(topic.id));
        if map.reports_abandoned(topic.id) || !changed.reports_abandoned() {
            return;
        }

        // The leaders must have the newest map, because each lists only the deletions that its own map shows.
        let end = |partition: Partition, deadline: Deadline| {
            async move { self.end_deleted_in(map, &partition, deadline).await }.boxed()
        };
        let consequence = "a new queue may report the unfinished messages of subscriptions that were deleted before";
        self.run_in_partitions(Partition::all(topic).unwrap_or_default(), consequence, deadline, end).await;
    }

    async fn end_deleted_in(
        &self,
        map: &ClusterMap,
        partition: &Partition,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let offsets = self.offsets(partition, deadline).await?;
        let mut deleted = Vec::from_iter(offsets.deleted_subscription_ids.into_iter().map(SubscriptionId::new));
        // The leader's map may be newer than `map`. Another update may have made the topic a queue by then, and the
        // jobs of a subscription that was deleted afterwards must be reported.
        deleted.retain(|id| map.has_ended(*id));

        let end = |subscription: SubscriptionId| {
            self.commit_step(partition, PartitionCommand::EndSubscription { subscription }, deadline)
        };
        // One failure must not leave the other subscriptions untried.
        let results: Vec<_> = stream::iter(deleted).map(end).buffer_unordered(PEER_CALLS_AT_ONCE).collect().await;
        results.into_iter().collect()
    }
}
