//! The start of a queue's subscription that names none: the jobs that nobody has handled (ADR 0104).

use futures::stream::{self, StreamExt};
use quorate_model::meta::numbered::{Setting, SettingsChange};
use quorate_model::{SubscriptionInfo, TopicId};

use crate::platform::deadline::Deadline;
use crate::platform::limits::{PEER_CALL_TIMEOUT, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::session::Session;

impl Session {
    /// The settings of a new subscription of this topic that names no start.
    pub(crate) fn default_start(&self, topic: TopicId) -> SettingsChange {
        let is_queue = self.cluster.map.current().starts_at_unhandled(topic);
        is_queue.then_some((Setting::TakesUnhandled, Some(1))).into_iter().collect()
    }

    /// Begins such a subscription in every partition, so that its backlog shows the jobs at once. Each leader's cleanup
    /// does that too, so a failure needs no report.
    pub(crate) async fn take_unhandled(&self, subscription: &SubscriptionInfo, deadline: Deadline) {
        let (map, deadline) =
            (self.cluster.map.current(), deadline.within(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2)));
        let topic = map.topic_by_id(subscription.topic).filter(|_| map.takes_unhandled(subscription).is_some());
        let partitions = topic.and_then(|topic| Partition::all(topic).ok()).unwrap_or_default();
        let begin = |partition: Partition| {
            let start = subscription.start_of(partition.id.index);
            let command = self.cluster.router.begin_subscription(&map, subscription.id, start);
            async move { drop(self.execute_in(&partition, &command, deadline).await) }
        };
        stream::iter(partitions).for_each_concurrent(PEER_CALLS_AT_ONCE, begin).await;
    }
}
