//! Errors of metadata commands. A rejected command changes nothing.

use serde::{Deserialize, Serialize};

use super::{AccessRejected, ClusterRejected, SubscriptionRejected};
use crate::ids::{NodeId, TopicId};
use crate::limits::{
    ADDRESS_BYTES_MAX, DEDUPLICATION_MS_MAX, DEDUPLICATION_MS_MIN, LABEL_BYTES_MAX, LABELS_MAX, MESSAGE_BYTES_CAP,
    PARTITIONS_MAX, REPLICATION_FACTOR_MAX, REQUEST_ID_BYTES_MAX,
};
use crate::meta::caller_limits::SharedLimit;
use crate::names::{SubscriptionName, TopicName};
use crate::period::Period;
use crate::reason::Reason;

/// Why a metadata command was rejected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum MetaRejected {
    /// The name is taken.
    #[error("topic {name} exists already")]
    TopicExists {
        /// The name.
        name: TopicName,
    },
    /// No such topic.
    #[error("topic {name} does not exist")]
    TopicNotFound {
        /// The name.
        name: TopicName,
    },
    /// The topic has changed since the caller read it.
    #[error("topic {name} has changed since it was read: its etag is {current}, not {presented}")]
    EtagMismatch {
        /// The topic.
        name: TopicName,
        /// The current etag.
        current: u64,
        /// The etag of the update.
        presented: u64,
    },
    /// A topic without partitions.
    #[error("partitions is 0; a topic has 1 to {PARTITIONS_MAX}")]
    NoPartitions,
    /// Too many partitions for one topic.
    #[error("partitions is {asked}, the limit is {PARTITIONS_MAX}")]
    TooManyPartitions {
        /// The requested number.
        asked: u32,
    },
    /// Too many partitions for the cluster.
    #[error("partitions is {asked}; the cluster has {existing}, the limit is {} in all", partitions_limit(*.existing, *.asked))]
    ClusterPartitionsFull {
        /// The current number of partitions in the cluster.
        existing: u64,
        /// The requested number.
        asked: u32,
    },
    /// Too many topics.
    #[error("the cluster has {limit} topics, which is the limit")]
    TooManyTopics {
        /// Number allowed.
        limit: u64,
    },
    /// No replicas.
    #[error("replication_factor is 0; a partition has 1 to {REPLICATION_FACTOR_MAX} replicas")]
    ReplicationFactorZero,
    /// More replicas than nodes.
    #[error("replication_factor is {asked}, and the cluster has {nodes} nodes")]
    ReplicationFactorAboveNodes {
        /// The requested number.
        asked: u32,
        /// Number of nodes that can hold replicas.
        nodes: u32,
    },
    /// The replication factor exceeds [`REPLICATION_FACTOR_MAX`].
    #[error("replication_factor is {asked}, the limit is {REPLICATION_FACTOR_MAX}")]
    ReplicationFactorAboveLimit {
        /// The requested number.
        asked: u32,
    },
    /// The message size limit is out of range.
    #[error("max_message_bytes is {asked}; it may be 1 to {MESSAGE_BYTES_CAP}")]
    MaxMessageBytes {
        /// Limit asked for.
        asked: u64,
    },
    /// Too many labels.
    #[error("labels has {count} entries, the limit is {LABELS_MAX}")]
    TooManyLabels {
        /// Number given.
        count: u64,
    },
    /// A label that is too long or without a key.
    #[error(
        "labels has a key of {key_bytes} bytes with a value of {value_bytes}; \
         a key needs 1 to {LABEL_BYTES_MAX}, a value at most as many"
    )]
    LabelLength {
        /// Length of the key.
        key_bytes: u64,
        /// Length of the value.
        value_bytes: u64,
    },
    /// The request id is too long.
    #[error("request_id has {bytes} bytes, the limit is {REQUEST_ID_BYTES_MAX}")]
    RequestIdTooLong {
        /// Length given.
        bytes: u64,
    },
    /// A node id outside its range.
    #[error("node id is {node}; it may be {} to {}", NodeId::MIN, NodeId::MAX)]
    NodeIdInvalid {
        /// The id given.
        node: NodeId,
    },
    /// An address that is empty or too long.
    #[error("{field} has {bytes} bytes; it needs 1 to {ADDRESS_BYTES_MAX}")]
    AddressLength {
        /// Which address.
        field: String,
        /// Length given.
        bytes: u64,
    },
    /// The node presents a different data directory than it registered with.
    #[error("node {node} joined with the data directory {registered:016x} and presents {presented:016x}")]
    StoreMismatch {
        /// The node.
        node: NodeId,
        /// The registered store id.
        registered: u64,
        /// The presented store id.
        presented: u64,
    },
    /// Too many nodes.
    #[error("the cluster has {limit} nodes, which is the limit")]
    TooManyNodes {
        /// Number allowed.
        limit: u64,
    },
    /// An earlier attempt of this request succeeded, but its resource has since been deleted.
    #[error("topic {name} with id {topic}, which this request was about, was deleted since")]
    TopicGone {
        /// The name.
        name: TopicName,
        /// The id of the deleted topic.
        topic: TopicId,
    },
    /// The topic is the dead-letter topic of a subscription.
    #[error("topic {name} can't be deleted: subscription {subscription} sends its dead letters there")]
    TopicInUse {
        /// The topic.
        name: TopicName,
        /// One subscription that sends dead letters to the topic.
        subscription: SubscriptionName,
    },
    /// A subscription command was rejected.
    #[error(transparent)]
    Subscription(#[from] SubscriptionRejected),
    /// A node or replica command was rejected.
    #[error(transparent)]
    Cluster(#[from] ClusterRejected),
    /// The partition count can't be reduced.
    #[error("partitions is {asked}; the topic has {present}, and partitions can only be added")]
    FewerPartitions {
        /// The requested number.
        asked: u32,
        /// The current number of partitions.
        present: u32,
    },
    /// An access control command was rejected.
    #[error(transparent)]
    Access(#[from] AccessRejected),
    /// The topic is the destination of a route.
    #[error("topic {name} can't be deleted: route {route} leads there")]
    TopicRouted {
        /// The topic.
        name: TopicName,
        /// One route that publishes to the topic.
        route: SubscriptionName,
    },
    /// A keyed topic can't get more partitions: that would separate streams from their earlier events.
    #[error("partitions is {asked}; a keyed topic keeps the {present} that it was created with")]
    KeyedPartitions {
        /// The requested number.
        asked: u32,
        /// The current number of partitions.
        present: u32,
    },
    /// A document of the catalog doesn't have the expected version.
    #[error("{name} was changed by another request at the same time")]
    DocumentChanged {
        /// The document's name.
        name: String,
    },
    /// The catalog would exceed its size limit.
    #[error("Pub/Sub settings, schemas and snapshots would take {bytes} bytes, the limit is {limit}")]
    CatalogFull {
        /// The catalog's size after the change.
        bytes: u64,
        /// Size allowed.
        limit: u64,
    },
    /// An import conflicts with the cluster's state.
    #[error("{why}")]
    ImportRefused {
        /// The human-readable cause.
        why: String,
    },
    /// The deduplication window is out of range.
    #[error(
        "deduplication_window is {}; it may be {} to {}",
        Period(*.asked_ms),
        Period(DEDUPLICATION_MS_MIN),
        Period(DEDUPLICATION_MS_MAX)
    )]
    DeduplicationWindow {
        /// The requested window.
        asked_ms: u64,
    },
    /// A setting of a topic contradicts another, or is too large.
    #[error("{field}: {why}")]
    Setting {
        /// The setting.
        field: String,
        /// The human-readable cause.
        why: String,
    },
    /// The caller would use more than its share of one of the cluster's limits.
    #[error(
        "{caller} would have {wanted} of {limit}, and leave {free} free; a caller's share is three times what stays free"
    )]
    ShareExceeded {
        /// The caller.
        caller: String,
        /// The limit.
        limit: SharedLimit,
        /// The caller's use after the change.
        wanted: u64,
        /// The part of the limit that would stay free.
        free: u64,
    },
    /// The metadata would come close to the size limit of a checkpoint.
    #[error("the metadata would have {bytes} bytes, the limit is {limit}; remove labels, or delete unused resources")]
    MetadataFull {
        /// The estimated size after the change.
        bytes: u64,
        /// The limit for this caller.
        limit: u64,
    },
    /// The share groups would exceed their limit.
    #[error("the share groups would have {bytes} bytes, the limit is {limit}; delete unused groups and their settings")]
    ShareGroupsFull {
        /// The size after the change.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// A change of a schedule was rejected.
    #[error(transparent)]
    Schedule(#[from] super::schedules::ScheduleRejected),
}

fn partitions_limit(existing: u64, asked: u32) -> u64 {
    SharedLimit::Partitions.total_below(existing.saturating_add(asked.into()))
}

impl MetaRejected {
    /// The [`Reason`] that callers see for this error.
    pub fn reason(&self) -> Reason {
        match self {
            MetaRejected::TopicExists { .. } => Reason::TopicExists,
            MetaRejected::TopicNotFound { .. } | MetaRejected::TopicGone { .. } => Reason::TopicNotFound,
            MetaRejected::CatalogFull { .. }
            | MetaRejected::MetadataFull { .. }
            | MetaRejected::ShareGroupsFull { .. } => Reason::CatalogFull,
            MetaRejected::ShareExceeded { limit, .. } => limit.reason(),
            MetaRejected::ImportRefused { .. } => Reason::ImportRefused,
            MetaRejected::DocumentChanged { .. } | MetaRejected::EtagMismatch { .. } => Reason::EtagMismatch,
            MetaRejected::TooManyPartitions { .. } | MetaRejected::ClusterPartitionsFull { .. } => {
                Reason::TooManyPartitions
            }
            MetaRejected::TooManyTopics { .. } => Reason::TooManyTopics,
            MetaRejected::ReplicationFactorAboveNodes { .. } => Reason::ReplicationFactorTooHigh,
            MetaRejected::StoreMismatch { .. } => Reason::StoreMismatch,
            MetaRejected::TooManyNodes { .. } => Reason::TooManyNodes,
            MetaRejected::TopicInUse { .. } | MetaRejected::TopicRouted { .. } => Reason::TopicInUse,
            MetaRejected::Subscription(rejected) => rejected.reason(),
            MetaRejected::Cluster(rejected) => rejected.reason(),
            MetaRejected::Access(rejected) => rejected.reason(),
            MetaRejected::Schedule(rejected) => rejected.reason(),
            MetaRejected::NoPartitions
            | MetaRejected::FewerPartitions { .. }
            | MetaRejected::KeyedPartitions { .. }
            | MetaRejected::ReplicationFactorZero
            | MetaRejected::ReplicationFactorAboveLimit { .. }
            | MetaRejected::MaxMessageBytes { .. }
            | MetaRejected::DeduplicationWindow { .. }
            | MetaRejected::Setting { .. }
            | MetaRejected::TooManyLabels { .. }
            | MetaRejected::LabelLength { .. }
            | MetaRejected::RequestIdTooLong { .. }
            | MetaRejected::NodeIdInvalid { .. }
            | MetaRejected::AddressLength { .. } => Reason::InvalidArgument,
        }
    }

    /// Machine-readable error details, such as the field, its value and its limit.
    #[expect(clippy::too_many_lines, reason = "a flat table of errors")]
    pub fn metadata(&self) -> Vec<(&'static str, String)> {
        let bounded = |field: &str, value: u64, limit: u64| {
            vec![("field", field.to_owned()), ("value", value.to_string()), ("limit", limit.to_string())]
        };
        match self {
            MetaRejected::TopicExists { name }
            | MetaRejected::TopicNotFound { name }
            | MetaRejected::TopicGone { name, .. } => vec![("topic", name.to_string())],
            MetaRejected::EtagMismatch { name, current, presented } => vec![
                ("topic", name.to_string()),
                ("current_etag", current.to_string()),
                ("etag", presented.to_string()),
            ],
            MetaRejected::DocumentChanged { name } => vec![("name", name.clone())],
            MetaRejected::ImportRefused { .. } => Vec::new(),
            MetaRejected::Setting { field, .. } => vec![("field", field.clone())],
            MetaRejected::CatalogFull { bytes, limit } => bounded("catalog", *bytes, *limit),
            MetaRejected::ShareGroupsFull { bytes, limit } => bounded("share_groups", *bytes, *limit),
            MetaRejected::MetadataFull { bytes, limit } => bounded("metadata", *bytes, *limit),
            MetaRejected::ShareExceeded { caller, limit, wanted, free } => vec![
                ("caller", caller.clone()),
                ("share_of", limit.to_string()),
                ("value", wanted.to_string()),
                ("limit", free.saturating_mul(super::caller_limits::USED_PER_FREE).to_string()),
            ],
            MetaRejected::NoPartitions => bounded("partitions", 0, PARTITIONS_MAX.into()),
            MetaRejected::TooManyPartitions { asked } => bounded("partitions", (*asked).into(), PARTITIONS_MAX.into()),
            MetaRejected::ClusterPartitionsFull { existing, asked } => {
                bounded("partitions", u64::from(*asked), partitions_limit(*existing, *asked).saturating_sub(*existing))
            }
            MetaRejected::TooManyTopics { limit } => bounded("topics", *limit, *limit),
            MetaRejected::ReplicationFactorZero => bounded("replication_factor", 0, REPLICATION_FACTOR_MAX.into()),
            MetaRejected::ReplicationFactorAboveNodes { asked, nodes } => {
                bounded("replication_factor", (*asked).into(), (*nodes).into())
            }
            MetaRejected::ReplicationFactorAboveLimit { asked } => {
                bounded("replication_factor", (*asked).into(), REPLICATION_FACTOR_MAX.into())
            }
            MetaRejected::MaxMessageBytes { asked } => bounded("max_message_bytes", *asked, MESSAGE_BYTES_CAP),
            MetaRejected::DeduplicationWindow { asked_ms } => {
                let limit = (*asked_ms).clamp(DEDUPLICATION_MS_MIN, DEDUPLICATION_MS_MAX);
                bounded("deduplication_window", *asked_ms, limit)
            }
            MetaRejected::TooManyLabels { count } => bounded("labels", *count, LABELS_MAX as u64),
            MetaRejected::LabelLength { key_bytes, value_bytes } => {
                bounded("labels", *key_bytes.max(value_bytes), LABEL_BYTES_MAX as u64)
            }
            MetaRejected::RequestIdTooLong { bytes } => bounded("request_id", *bytes, REQUEST_ID_BYTES_MAX as u64),
            MetaRejected::NodeIdInvalid { node } => bounded("node_id", node.get(), NodeId::MAX.get()),
            MetaRejected::AddressLength { field, bytes } => bounded(field, *bytes, ADDRESS_BYTES_MAX as u64),
            MetaRejected::StoreMismatch { node, registered, presented } => vec![
                ("node", node.to_string()),
                ("registered", format!("{registered:016x}")),
                ("presented", format!("{presented:016x}")),
            ],
            MetaRejected::TooManyNodes { limit } => bounded("nodes", *limit, *limit),
            MetaRejected::TopicInUse { name, subscription }
            | MetaRejected::TopicRouted { name, route: subscription } => {
                vec![("topic", name.to_string()), ("subscription", subscription.to_string())]
            }
            MetaRejected::Subscription(rejected) => rejected.metadata(),
            MetaRejected::Cluster(rejected) => rejected.metadata(),
            MetaRejected::Access(rejected) => rejected.metadata(),
            MetaRejected::Schedule(rejected) => rejected.metadata(),
            MetaRejected::FewerPartitions { asked, present } | MetaRejected::KeyedPartitions { asked, present } => {
                bounded("partitions", (*asked).into(), (*present).into())
            }
        }
    }
}
