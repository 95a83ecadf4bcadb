//! Begins the record of handled jobs before the change that needs it returns (docs/design/retention.md).
//!
//! The cleanup would begin the record only in its next period. It would then have to derive the jobs that were handled
//! in between from the subscriptions' positions, which a seek, a new filter or a deletion may have changed by then.

use std::collections::BTreeSet;

use futures::FutureExt as _;
use quorate_model::partition::jobs::JobsStep;
use quorate_model::partition::rewrite::CleanupStep;
use quorate_model::{ClusterMap, PartitionCommand, TopicId};

use crate::platform::deadline::Deadline;
use crate::platform::partition::Partition;
use crate::session::Session;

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
    /// A failure is only logged, because the cleanup then begins the record. At worst, it reports handled jobs.
    pub(crate) async fn begin_new_records(&self, before: &ClusterMap, topic: TopicId, deadline: Deadline) {
        let partitions = newly_recording(before, &self.cluster.map.current(), topic);
        if partitions.is_empty() {
            return;
        }

        // The leaders must have the new map, or they would treat the new record as that of a former queue.
        let begin = |partition: Partition, deadline: Deadline| {
            let command = PartitionCommand::Cleanup(CleanupStep::Jobs(JobsStep::Record(true)));
            async move { self.commit_step(&partition, command, deadline).await }.boxed()
        };
        let consequence = "the record of handled jobs begins late, so a queue may report handled jobs as unhandled";
        self.run_in_partitions(partitions, consequence, deadline, begin).await;
    }
}
