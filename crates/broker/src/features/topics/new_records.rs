//! Begins the record of handled jobs before the change that needs it returns (docs/design/retention.md).
//!
//! The cleanup would begin the record only in its next period. It would then have to derive the jobs that were handled
//! in between from the subscriptions' positions, which a seek, a new filter or a deletion may have changed by then.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{ClusterMap, PartitionCommand, TopicId};

use crate::platform::deadline::Deadline;
use crate::platform::limits::PEER_CALLS_AT_ONCE;
use crate::platform::partition::Partition;
use crate::routing::router::Routing;
use crate::session::Session;

/// How long a change waits for the partitions' leaders, so that one without a quorum doesn't make it time out.
const BEGINNING_TIMEOUT: Duration = Duration::from_millis(2_500);

/// The topics that record their handled messages because `topic` is a queue: itself, and its dead-letter topics.
fn recording_for(map: &ClusterMap, topic: TopicId) -> BTreeSet<TopicId> {
    if !map.starts_at_unhandled(topic) {
        return BTreeSet::new();
    }
    let dead_letters = map.subscriptions_of(topic).iter().filter_map(|it| Some(it.dead_letter.as_ref()?.topic));
    dead_letters.chain([topic]).collect()
}

/// The partitions that record their handled messages for `topic` in `after`, but not in `before`. A topic that is being
/// imported is left out, because it gets the record from its source.
fn newly_recording(before: &ClusterMap, after: &ClusterMap, topic: TopicId) -> Vec<Partition> {
    let old = recording_for(before, topic);
    let added = recording_for(after, topic).into_iter().filter(|id| !old.contains(id) && !after.is_importing(*id));
    added.filter_map(|id| after.topic_by_id(id)).flat_map(|added| Partition::all(added).unwrap_or_default()).collect()
}

impl Session {
    /// Begins the records that a change of `topic`, or of one of its subscriptions, has made necessary: that of a new
    /// queue, and those of its dead-letter topics. `before` is a map from before the change, which this node's present
    /// map must include.
    ///
    /// A failure is ignored, because the cleanup then begins the record. At worst, it reports handled jobs.
    pub(crate) async fn begin_new_records(&self, before: &ClusterMap, topic: TopicId, deadline: Deadline) {
        let partitions = newly_recording(before, &self.cluster.map.current(), topic);
        if partitions.is_empty() {
            return;
        }

        // A leader whose map lacks the change would treat the new record as that of a former queue.
        let deadline = deadline.within(BEGINNING_TIMEOUT.min(deadline.remaining() / 2));
        self.cluster.wait_for_all_maps(deadline).await;

        let begin = |partition: Partition| async move {
            let command = PartitionCommand::Cleanup(CleanupStep::Jobs(JobsStep::Record(true))).encode();
            let _ = self.cluster.router.execute(partition.target(), command, Routing::Forward, deadline).await;
        };
        stream::iter(partitions).for_each_concurrent(PEER_CALLS_AT_ONCE, begin).await;
    }
}
