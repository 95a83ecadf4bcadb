//! Why a request for a consumer group is rejected.

use serde::{Deserialize, Serialize};

use super::STATE_BYTES_MAX;

/// Why a request for a consumer group is rejected. It has changed nothing.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum GroupRejected {
    /// The member id isn't in the group, or a client that is no member commits while the group has members.
    #[error("the client is not a member of the group")]
    UnknownMember,
    /// The request belongs to another generation of a classic group.
    #[error("the request belongs to another generation of the group")]
    IllegalGeneration,
    /// The request has an outdated member epoch.
    #[error("the member epoch is outdated")]
    StaleMemberEpoch,
    /// Another member has taken over the instance id.
    #[error("another member has the same instance id")]
    FencedInstance,
    /// The member must join again.
    #[error("the group is rebalancing")]
    Rebalancing,
    /// The group doesn't exist.
    #[error("the group does not exist")]
    NotFound,
    /// The group has members.
    #[error("the group has members")]
    NotEmpty,
    /// The group's members use another protocol.
    #[error("the members of the group use another protocol")]
    OtherProtocol,
    /// The coordinator's state has reached [`STATE_BYTES_MAX`], or the caller has used up its part of that limit.
    #[error("the state of the group's coordinator has reached its limit of {STATE_BYTES_MAX} bytes")]
    Full,
    /// The group has changed since the leader built the command.
    #[error("the group has changed in the meantime")]
    Outdated,
    /// The group has reached its limit on members or on their metadata.
    #[error("the group has reached its limit on members or on their metadata")]
    TooLarge,
}
