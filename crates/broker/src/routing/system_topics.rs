//! Creates the topics that the cluster keeps for itself, and keeps their replication factor in line with its nodes.

use std::collections::BTreeMap;

use quorate_model::limits::{MESSAGE_BYTES_DEFAULT, REPLICATION_FACTOR_DEFAULT};
use quorate_model::{ClusterMap, MetaCommand, NewTopic, Reason, Retention, TopicChange, TopicName, TopicState};

use super::cluster::Cluster;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::limits::REQUEST_TIME_MAX;

impl Cluster {
    /// Creates a system topic, unless it exists.
    pub(crate) async fn create_system_topic(
        &self,
        name: TopicName,
        partitions: u32,
        retention: Retention,
        deadline: Deadline,
    ) -> Result<(), ApiError> {
        let command = MetaCommand::CreateTopic(NewTopic {
            time_ms: self.env.wall_clock_ms(),
            request_id: String::new(),
            name,
            partitions,
            replication_factor: Some(replication_factor(&self.map.current())),
            retention,
            max_message_bytes: MESSAGE_BYTES_DEFAULT,
            labels: BTreeMap::new(),
        });
        match self.change(&command, deadline).await {
            Err(error) if error.reason() != Reason::TopicExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Changes a system topic's replication factor if it no longer fits the number of nodes.
    pub(crate) async fn follow_nodes(&self, map: &ClusterMap, topic: &TopicState) -> Result<(), ApiError> {
        if topic.replication_factor == replication_factor(map) {
            return Ok(());
        }
        let change = MetaCommand::UpdateTopic(TopicChange {
            request_id: String::new(),
            name: topic.name.clone(),
            etag: Some(topic.etag),
            partitions: None,
            replication_factor: Some(replication_factor(map)),
            retention: None,
            max_message_bytes: None,
            labels: None,
        });
        self.change(&change, Deadline::after(REQUEST_TIME_MAX)).await.map(drop)
    }
}

/// The default replication factor, limited to the number of nodes that aren't draining.
fn replication_factor(map: &ClusterMap) -> u32 {
    let nodes = map.nodes.keys().filter(|node| !map.draining.contains_key(node)).count();
    u32::try_from(nodes).unwrap_or(u32::MAX).clamp(1, REPLICATION_FACTOR_DEFAULT)
}
