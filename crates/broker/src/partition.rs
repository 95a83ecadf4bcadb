//! [`Partition`]: one partition, copied out of the cluster map.

use quorate_model::batch::kafka::partition_for_record;
use quorate_model::{
    ClusterMap, DeliveryOptions, GroupId, PartitionId, Partitioner, Reason, Record, Replica, TopicId, TopicName,
    TopicState,
};

use crate::error::ApiError;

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

    /// Refuses a message whose key belongs to another partition, if the topic is keyed or has another partitioner than
    /// the default. Readers of a stream look only in the key's partition, and older SDKs know only the default.
    pub(crate) fn check_key(&self, record: &Record) -> Result<(), ApiError> {
        let (topic, ordering_key) = (self.id.topic, &record.ordering_key);
        let is_placed = topic.has_fixed_placement() && !ordering_key.is_empty();
        match is_placed.then(|| partition_for_record(topic, record, self.count)).flatten() {
            // An SDK hashes the Base64 of a binary key.
            Some(index)
                if index != self.id.index && topic.partition_for_key(ordering_key, self.count) != self.id.index =>
            {
                let why = match topic.partitioner() {
                    Partitioner::Xxh3 => "is keyed, so the ordering key decides".to_owned(),
                    other => format!("places ordering keys with {other}; name no partition, and use a current SDK"),
                };
                let expected = format!("{index}: topic {} {why}", self.topic);
                Err(ApiError::invalid(Reason::InvalidArgument, "partition", &self.id.index, &expected))
            }
            _ => Ok(()),
        }
    }

    /// `topic/index`, for error messages.
    pub(crate) fn label(&self) -> String {
        format!("{}/{}", self.topic, self.id.index)
    }
}

/// Refuses a client's message that compaction couldn't handle, if the topic's cleanup policy includes `compact`.
pub(crate) fn check_compactable(map: &ClusterMap, topic: TopicId, record: &Record) -> Result<(), ApiError> {
    if !map.kafka_settings(topic).is_compacted() {
        return Ok(());
    }
    let (reason, field, rule) = if record.ordering_key.is_empty() {
        (Reason::InvalidOrderingKey, "ordering_key", "needs an ordering key")
    } else if record.options != DeliveryOptions::default() {
        (Reason::InvalidArgument, "options", "can't have a priority, a delay or an expiry")
    } else {
        return Ok(());
    };
    let text = format!("{field}: the topic has cleanup.policy=compact, so a message {rule}");
    Err(ApiError::new(reason, text).with("field", &field))
}
