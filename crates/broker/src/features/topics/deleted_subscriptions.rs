//! Removes the state of deleted subscriptions before a topic begins to report abandoned jobs
//! (docs/design/retention.md).
//!
//! A partition keeps the state of a deleted subscription for a few seconds, and can't tell when the deletion happened.
//! A new queue would therefore report the unfinished messages of a subscription that it never had.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::level::ENDS_LEVEL;
use quorate_model::meta::cleanup::CleanupChange;
use quorate_model::{ClusterMap, PartitionCommand, SubscriptionId, TopicState};

use crate::platform::deadline::Deadline;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// How long the update of a topic waits for the partitions' leaders, so that one without a quorum doesn't prevent it.
const ENDING_TIMEOUT: Duration = Duration::from_millis(2_500);

impl Session {
    /// If `change` makes the topic report abandoned jobs, ends the subscriptions that are already deleted in `map`.
    ///
    /// A failure doesn't stop the update. The queue then keeps and reports the messages that such a subscription has
    /// left unfinished, so it loses none.
    pub(super) async fn end_deleted_subscriptions(
        &self,
        map: &ClusterMap,
        topic: &TopicState,
        change: CleanupChange,
        deadline: Deadline,
    ) {
        let changed = map.cleanup(topic.id).changed(change, map.kafka_settings(topic.id));
        if map.reports_abandoned(topic.id) || !changed.reports_abandoned() || map.writable_level() < ENDS_LEVEL {
            return;
        }

        // A leader lists only the deletions that its own map shows, because it still delivers for other subscriptions.
        let deadline = deadline.within(ENDING_TIMEOUT.min(deadline.remaining() / 2));
        self.cluster.wait_for_all_maps(deadline).await;

        let end = |partition: Partition| async move { self.end_deleted_in(map, &partition, deadline).await };
        stream::iter(Partition::all(topic).unwrap_or_default()).for_each_concurrent(PEER_CALLS_AT_ONCE, end).await;
    }

    async fn end_deleted_in(&self, map: &ClusterMap, partition: &Partition, deadline: Deadline) {
        let Ok(offsets) = self.offsets(partition, deadline).await else { return };
        let mut deleted = Vec::from_iter(offsets.deleted_subscription_ids.into_iter().map(SubscriptionId::new));
        // The leader's map may be newer than `map`. Another update may have made the topic a queue by then, and the
        // jobs of a subscription that was deleted afterwards must be reported.
        deleted.retain(|id| map.has_ended(*id));

        let end = |subscription: SubscriptionId| async move {
            let command = PartitionCommand::EndSubscription { subscription }.encode();
            let _ = self.cluster.router.execute(partition.target(), command, Routing::Forward, deadline).await;
        };
        stream::iter(deleted).for_each_concurrent(PEER_CALLS_AT_ONCE, end).await;
    }
}
