//! [`Partition`]: one partition, copied out of the cluster map.

use quorate_model::{GroupId, PartitionId, Replica, TopicName, TopicState};

use super::error::ApiError;

/// An existing partition, with what is needed to route requests to it.
#[derive(Clone)]
pub(crate) struct Partition {
    pub(crate) id: PartitionId,
    pub(crate) group: GroupId,
    pub(crate) replicas: Vec<Replica>,
    pub(crate) topic: TopicName,
    /// The topic's message size limit.
    pub(crate) max_message_bytes: u64,
    /// Number of partitions of the topic.
    pub(crate) count: u32,
}

impl Partition {
    /// A partition of a topic.
    pub(crate) fn of(topic: &TopicState, index: u32) -> Result<Self, ApiError> {
        let state = topic.partition(index);
        let state = state.ok_or_else(|| ApiError::partition_not_found(&topic.name, index, topic.partition_count()))?;
        Ok(Self {
            id: PartitionId::new(topic.id, index),
            group: state.group,
            replicas: state.replicas.clone(),
            topic: topic.name.clone(),
            max_message_bytes: topic.max_message_bytes,
            count: topic.partition_count(),
        })
    }

    /// All partitions of a topic.
    pub(crate) fn all(topic: &TopicState) -> Result<Vec<Self>, ApiError> {
        (0..topic.partition_count()).map(|index| Self::of(topic, index)).collect()
    }

    /// Refuses client writes to a system topic.
    pub(crate) fn check_writable(&self) -> Result<(), ApiError> {
        // Returns the error for a reserved name.
        TopicName::parse(self.topic.as_str())?;
        Ok(())
    }

    /// `topic/index`, for error messages.
    pub(crate) fn label(&self) -> String {
        format!("{}/{}", self.topic, self.id.index)
    }
}
