//! Where a new subscription of a queue starts if its request names no start: at the jobs that no subscription has
//! handled (docs/design/retention.md).

use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::meta::numbered::{Setting, SettingsChange};
use quorate_model::{SubscriptionInfo, TopicId};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::session::Session;

/// How long the creation of a subscription waits for the partitions' leaders. A leader may have to finish one pass of
/// its cleanup first.
const BEGIN_TIMEOUT: Duration = Duration::from_millis(2_500);

impl Session {
    /// The settings of a new subscription of this topic that names no start.
    pub(crate) fn default_start(&self, topic: TopicId) -> SettingsChange {
        let is_queue = self.cluster.map.current().starts_at_unhandled(topic);
        is_queue.then_some((Setting::TakesUnhandled, Some(1))).into_iter().collect()
    }

    /// If a new subscription takes the unhandled jobs of its queue, has each leader begin it, so that its backlog shows
    /// those jobs at once. Each leader's cleanup begins it too, so a failure here needs no report.
    pub(crate) async fn take_unhandled(&self, subscription: &SubscriptionInfo, deadline: Deadline) {
        let map = self.cluster.map.current();
        let deadline = deadline.within(BEGIN_TIMEOUT.min(deadline.remaining() / 2));
        let topic = map.topic_by_id(subscription.topic).filter(|_| map.waits_for_unhandled(subscription));
        let partitions = topic.and_then(|topic| Partition::all(topic).ok()).unwrap_or_default();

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
        let map = self.cluster.map.current();
        if map.waits_for_unhandled(subscription) {
            // Only the leader knows when it has found all unhandled jobs, so this node can't propose the command.
            // Asking for a snapshot makes the leader begin the subscription.
            return self.snapshot_in(partition, subscription, deadline).await.map(drop);
        }
        self.await_abandoned_jobs(partition, subscription, deadline).await?;
        let start = subscription.start_of(partition.id.index);
        let command = self.cluster.router.begin_subscription(&map, subscription.id, start);
        self.execute_in(partition, &command, deadline).await.map(drop)
    }

    /// If a queue's subscription hasn't begun in a partition, waits until the cleanup has marked the unfinished jobs of
    /// deleted subscriptions as abandoned. Otherwise the cleanup would also mark jobs that the new subscription has
    /// handled.
    pub(super) async fn await_abandoned_jobs(
        &self,
        partition: &Partition,
        subscription: &SubscriptionInfo,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let map = self.cluster.map.current();
        if !map.reports_abandoned(subscription.topic) {
            return Ok(());
        }
        // The leader answers a request for a snapshot only when the subscription may begin.
        self.snapshot_in(partition, subscription, deadline).await.map(drop)
    }
}
