//! What the metadata group keeps about topics.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::ids::{PartitionId, TopicId};
use crate::limits::RETENTION_AGE_MS_DEFAULT;
use crate::meta::PartitionState;
use crate::names::TopicName;

/// A topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicState {
    /// The permanent id.
    pub id: TopicId,
    /// The name, which can be reused after deletion.
    pub name: TopicName,
    /// The topic's partitions, by index.
    pub partitions: Vec<PartitionState>,
    /// Replicas of each partition.
    pub replication_factor: u32,
    /// The retention limits.
    pub retention: Retention,
    /// Maximum size of a message's data.
    pub max_message_bytes: u64,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
    /// The cluster map version of the last requested change. Replica moves don't change it.
    pub etag: u64,
    /// Creation time, by the leader's clock.
    pub created_ms: u64,
}

/// A request to create a topic.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewTopic {
    /// The leader's wall clock when it proposed the command.
    pub time_ms: u64,
    /// Idempotency key, chosen by the caller. A retry with the same id succeeds without being applied again. Empty:
    /// none.
    pub request_id: String,
    /// The topic's name.
    pub name: TopicName,
    /// Number of partitions.
    pub partitions: u32,
    /// Replicas of each partition; `None`: 3 if there are at least 3 nodes, else 1.
    pub replication_factor: Option<u32>,
    /// The retention limits.
    pub retention: Retention,
    /// Maximum size of a message's data.
    pub max_message_bytes: u64,
    /// User-defined labels.
    pub labels: BTreeMap<String, String>,
}

/// An update of a topic. `None` leaves a field unchanged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicChange {
    /// Idempotency key; see [`NewTopic::request_id`].
    pub request_id: String,
    /// The topic.
    pub name: TopicName,
    /// If set, the update fails unless this is the topic's current etag.
    pub etag: Option<u64>,
    /// Number of partitions. It can't decrease.
    pub partitions: Option<u32>,
    /// Replicas of each partition. They are added or removed one at a time.
    pub replication_factor: Option<u32>,
    /// The retention limits.
    pub retention: Option<Retention>,
    /// Maximum size of a message's data.
    pub max_message_bytes: Option<u64>,
    /// Replaces all labels.
    pub labels: Option<BTreeMap<String, String>>,
}

impl TopicChange {
    /// An update that changes nothing yet, and has no request id.
    pub fn new(name: TopicName) -> Self {
        Self {
            request_id: String::new(),
            name,
            etag: None,
            partitions: None,
            replication_factor: None,
            retention: None,
            max_message_bytes: None,
            labels: None,
        }
    }
}

impl TopicState {
    /// The partition with this index.
    pub fn partition(&self, index: u32) -> Option<&PartitionState> {
        self.partitions.get(index as usize)
    }

    /// How many partitions there are.
    pub fn partition_count(&self) -> u32 {
        u32::try_from(self.partitions.len()).expect("the number of partitions is bounded")
    }

    /// All partitions with their ids.
    pub fn partition_ids(&self) -> impl Iterator<Item = (PartitionId, &PartitionState)> {
        (0..).zip(&self.partitions).map(|(index, partition)| (PartitionId::new(self.id, index), partition))
    }
}

/// A topic's retention limits. `None`: no such limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    /// Maximum age of a record.
    pub age_ms: Option<u64>,
    /// Maximum bytes per partition.
    pub bytes: Option<u64>,
    /// Maximum records per partition.
    pub messages: Option<u64>,
}

impl Retention {
    /// No limits.
    pub const UNLIMITED: Self = Self { age_ms: None, bytes: None, messages: None };

    /// Whether some limit is lower than that of `other`.
    pub fn is_stricter_than(&self, other: &Self) -> bool {
        let limits = |it: &Self| [it.age_ms, it.bytes, it.messages].map(|limit| limit.unwrap_or(u64::MAX));
        limits(self).iter().zip(limits(other)).any(|(own, other)| *own < other)
    }
}

impl Default for Retention {
    /// Seven days, with no size limit.
    fn default() -> Self {
        Self { age_ms: Some(RETENTION_AGE_MS_DEFAULT), bytes: None, messages: None }
    }
}
