//! Finds what Kafka's consumer groups hold: a group keeps the messages that it hasn't committed, while it has members.

use std::time::Duration;

use futures::future::try_join_all;
use quorate_model::coordinator::GROUPS_TOPIC;
use quorate_model::{Offset, PartitionId, TopicId};
use tokio::time::Instant;

use super::engine::holds::GroupHolds;
use crate::features::kafka::engine::coordinator::consumer_groups::uncommitted;
use crate::log::led_partition::LedPartition;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::partition::Partition;
use crate::routing::cluster::Cluster;

/// For how long the coordinators' answers, or their failure, serve all partitions of a node.
const ANSWER_LIFETIME: Duration = Duration::from_secs(5);

/// The longest wait for the coordinators. It must leave time for the other work of a partition's period.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);

impl LedPartition<'_> {
    /// The lowest offset that a consumer group with members hasn't committed, and that group. After an error, any
    /// message may be uncommitted.
    pub(super) async fn first_uncommitted(&self) -> Result<Option<(Offset, String)>, ApiError> {
        let Some(groups) = self.map.topic(GROUPS_TOPIC) else { return Ok(None) };
        // The lock is held during the calls, so that the partitions of a node share them.
        let mut last = self.cluster.cleanup.group_holds.lock().await;
        let (_, holds) = match &mut *last {
            Some(last) if last.0.elapsed() < ANSWER_LIFETIME => last,
            last => last.insert((Instant::now(), ask_coordinators(self.cluster, &Partition::all(groups)?).await)),
        };
        Ok(holds.as_ref().map_err(ApiError::clone)?.get(&self.id).cloned())
    }
}

async fn ask_coordinators(cluster: &Cluster, coordinators: &[Partition]) -> Result<GroupHolds, ApiError> {
    let deadline = Deadline::after(ANSWER_TIMEOUT);
    let answers = try_join_all(coordinators.iter().map(|partition| uncommitted::ask(cluster, partition, deadline)));
    let mut holds = GroupHolds::new();
    for group in answers.await?.into_iter().flatten() {
        for held in group.offsets {
            let partition = PartitionId::new(TopicId::new(held.topic_id), held.partition);
            let offset = Offset::new(u64::try_from(held.offset).unwrap_or(0));
            if holds.get(&partition).is_none_or(|(lowest, _)| offset < *lowest) {
                holds.insert(partition, (offset, group.group.clone()));
            }
        }
    }
    Ok(holds)
}
