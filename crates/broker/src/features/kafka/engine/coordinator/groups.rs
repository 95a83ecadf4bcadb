//! The types in which a [`Session`](crate::Session) takes and answers requests for Kafka's consumer groups.

use std::sync::Arc;

use quorate_model::coordinator::rebalance::{Joined, SESSION_TIMEOUTS_MS};
use quorate_model::coordinator::{ClassicGroup, GROUP_ID_BYTES_MAX, GroupRejected, OFFSET_METADATA_BYTES_MAX};

use crate::platform::error::ApiError;

/// The kind of id whose coordinator a client looks up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CoordinatorKind {
    /// A consumer group.
    Group,
    /// A transactional id.
    Transaction,
}

/// Why a request for a group, or one partition of it, has failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GroupError {
    /// The caller may not use the group, or this node can't serve it now.
    #[error("{}", .0.message())]
    Api(ApiError),
    /// The topic or partition doesn't exist, or the caller may not use it. Shared by the topic's partitions.
    #[error("{}", .0.message())]
    Topic(Arc<ApiError>),
    /// The group's state doesn't allow the request.
    #[error(transparent)]
    Rejected(#[from] GroupRejected),
    /// The group's id is empty or too long.
    #[error("a group id needs 1 to {GROUP_ID_BYTES_MAX} bytes")]
    InvalidGroupId,
    /// The session timeout is out of range.
    #[error("the session timeout must be {} to {} ms", SESSION_TIMEOUTS_MS.start(), SESSION_TIMEOUTS_MS.end())]
    InvalidSessionTimeout,
    /// The metadata of an offset is too long.
    #[error("the metadata of an offset may have at most {OFFSET_METADATA_BYTES_MAX} bytes")]
    MetadataTooLarge,
    /// An open transaction may still change the offset.
    #[error("an open transaction has an offset for the partition")]
    UnstableOffset,
    /// The offset can't be deleted, because the group consumes its topic.
    #[error("a member of the group subscribes to the topic")]
    Subscribed,
}

impl From<ApiError> for GroupError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

/// A group's offset in one partition, as clients name it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TopicOffset {
    /// The topic's name.
    pub topic: String,
    /// The partition's index.
    pub partition: i32,
    /// The offset of the next record to consume; -1 if none was committed.
    pub offset: i64,
    /// The leader epoch of the last consumed record, or -1.
    pub leader_epoch: i32,
    /// A text that the client stores with the offset.
    pub metadata: String,
}

/// A request for a group's offsets.
#[derive(Clone, Debug)]
pub struct OffsetQuery {
    /// The partitions, by topic name; `None` for all that have an offset and that the caller may see.
    pub topics: Option<Vec<(String, Vec<i32>)>>,
    /// The caller's member id and epoch, if it uses the protocol of KIP-848.
    pub member: Option<(String, i32)>,
    /// Whether a partition fails while an open transaction has an offset for it.
    pub requires_stable: bool,
}

/// One partition in the answer to an [`OffsetQuery`].
#[derive(Clone, Debug)]
pub struct FetchedOffset {
    /// The partition, and its offset unless it has failed.
    pub offset: TopicOffset,
    /// The reason why the partition has failed, if it has.
    pub error: Option<GroupError>,
}

/// The answer to a request to join a classic group.
#[derive(Clone, Debug)]
pub enum JoinOutcome {
    /// The client is a member.
    Joined(Joined),
    /// The client must join again with this member id.
    IdRequired(String),
}

/// A classic group with its present members.
#[derive(Clone, Debug)]
pub struct DescribedGroup {
    /// The name of its state, as Kafka's tools show it.
    pub state: &'static str,
    /// Its members. Only a stable group has a protocol and assignments.
    pub group: ClassicGroup,
}

/// A group in a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedGroup {
    /// Its id.
    pub id: String,
    /// Its type, as Kafka's tools show it: `classic`, `consumer` or `share`.
    pub group_type: &'static str,
    /// The kind of members; empty if the group only stores offsets.
    pub protocol_type: String,
    /// The name of its state, as Kafka's tools show it.
    pub state: &'static str,
}
