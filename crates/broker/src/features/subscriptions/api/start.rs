//! Where a new subscription of a queue starts if its request names no start: at the jobs that no subscription has
//! handled (docs/design/retention.md).

use futures::stream::{self, StreamExt};
use quorate_model::meta::numbered::{Setting, SettingsChange};
use quorate_model::{SubscriptionInfo, TopicId};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::session::Session;

impl Session {
    /// The settings of a new subscription of this topic that names no start.
    pub(crate) fn default_start(&self, topic: TopicId) -> SettingsChange {
        let is_queue = self.cluster.map.current().cleanup(topic).is_queue;
        is_queue.then_some((Setting::TakesUnhandled, Some(1))).into_iter().collect()
    }

    /// Begins a new subscription that takes the unhandled jobs of its queue, so that its backlog shows them at once.
    /// Each leader begins it too, so a failure here needs no report.
    pub(crate) async fn take_unhandled(&self, subscription: &SubscriptionInfo, deadline: Deadline) {
        if !self.cluster.map.current().takes_unhandled(subscription) {
            return;
        }
        let deadline = deadline.within(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2));
        let partitions = self.partitions_of(subscription).await.unwrap_or_default();
        let begin = |partition: Partition| async move { drop(self.begin_in(&partition, subscription, deadline).await) };
        stream::iter(partitions).for_each_concurrent(PEER_CALLS_AT_ONCE, begin).await;
    }

    /// Begins a subscription in one partition, unless it has begun.
    pub(super) async fn begin_in(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let start = subscription.start_of(partition.id.index);
        let command = self.cluster.router.begin_subscription(&self.cluster.map.current(), subscription.id, start);
        self.execute_in(partition, &command, deadline).await.map(drop)
    }
}
