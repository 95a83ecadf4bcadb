//! Makes an existing topic a queue, or the reverse (docs/design/retention.md).

use futures::stream::{self, StreamExt as _};
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{PartitionCommand, Reason, TopicState};

use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::{PEER_CALL_TIMEOUT, PEER_CALLS_AT_ONCE};
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

impl Session {
    /// The number of messages in a topic. Fails if a partition doesn't answer.
    pub(super) async fn count_messages(&self, topic: &TopicState, deadline: Deadline) -> Result<u64, ApiError> {
        let mut answers = stream::iter(Partition::all(topic)?)
            .map(|partition| async move { self.offsets(&partition, deadline).await })
            .buffer_unordered(PEER_CALLS_AT_ONCE);
        let mut messages = 0;
        while let Some(offsets) = answers.next().await.transpose()? {
            messages += offsets.end_offset.saturating_sub(offsets.log_start_offset).saturating_sub(offsets.deleted);
        }
        Ok(messages)
    }

    /// Refuses the change if the topic has messages: a new queue wouldn't know which are handled, and a former one
    /// would no longer protect its jobs. The check needs no lock, because either keeps a message that slips in.
    pub(super) async fn check_empty(&self, topic: &TopicState, deadline: Deadline) -> Result<(), ApiError> {
        let messages = self.count_messages(topic, deadline).await?;
        if messages == 0 {
            return Ok(());
        }

        let text = format!(
            "topic.queue can change only while the topic is empty, and the number of messages in {} is {messages}; \
             purge it first, or create another topic",
            topic.name
        );
        Err(ApiError::new(Reason::ResourceUnusable, text).with("field", &"topic.queue").with("value", &messages))
    }

    /// Opens the bitmaps of a new queue. Their leaders do so too, but only in their next period, and a job that is
    /// acknowledged before that would count as unhandled. So a failure here loses nothing.
    pub(super) async fn begin_recording_jobs(&self, topic: &TopicState, deadline: Deadline) {
        let deadline = deadline.within(PEER_CALL_TIMEOUT.min(deadline.remaining() / 2));
        // A leader with an older map would close the bitmap again.
        self.cluster.wait_for_all_maps(deadline).await;
        let command = PartitionCommand::Cleanup(CleanupStep::Jobs(JobsStep::Record(true))).encode();
        let router = &self.cluster.router;
        let begin = |partition: Partition| {
            let command = command.clone();
            async move { _ = router.execute(partition.target(), command, Routing::Forward, deadline).await }
        };
        stream::iter(Partition::all(topic).unwrap_or_default()).for_each_concurrent(PEER_CALLS_AT_ONCE, begin).await;
    }
}
