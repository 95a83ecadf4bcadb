//! Converts the errors of consumer groups to Kafka's codes.

use quorate_broker::ApiError;
use quorate_broker::groups::GroupError;
use quorate_kafka_wire::ErrorCode;
use quorate_model::coordinator::GroupRejected;

use crate::errors;

/// The code for an error of a group's coordinator.
pub(crate) fn coordinator_code(error: &ApiError) -> ErrorCode {
    match errors::group_code(error) {
        // The Java client gives up on this code in the responses to Heartbeat and SyncGroup.
        ErrorCode::COORDINATOR_LOAD_IN_PROGRESS => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        code => code,
    }
}

/// The code for an error of a group, or of one partition in a request for it.
pub(crate) fn group_code(error: &GroupError) -> ErrorCode {
    match error {
        GroupError::Api(error) => coordinator_code(error),
        GroupError::Topic(error) => errors::code(error),
        GroupError::Rejected(rejected) => rejected_code(*rejected),
        GroupError::InvalidGroupId => ErrorCode::INVALID_GROUP_ID,
        GroupError::InvalidSessionTimeout => ErrorCode::INVALID_SESSION_TIMEOUT,
        GroupError::MetadataTooLarge => ErrorCode::OFFSET_METADATA_TOO_LARGE,
        GroupError::UnstableOffset => ErrorCode::UNSTABLE_OFFSET_COMMIT,
        GroupError::Subscribed => ErrorCode::GROUP_SUBSCRIBED_TO_TOPIC,
    }
}

/// The code for an offset that wasn't committed. `knows_missing_group` tells whether the request's version has a code
/// for a consumer group that doesn't exist.
pub(crate) fn commit_code(error: &GroupError, knows_missing_group: bool) -> ErrorCode {
    match error {
        GroupError::Rejected(GroupRejected::NotFound) if !knows_missing_group => ErrorCode::ILLEGAL_GENERATION,
        GroupError::Rejected(GroupRejected::Full | GroupRejected::TooLarge) => ErrorCode::INVALID_COMMIT_OFFSET_SIZE,
        other => group_code(other),
    }
}

pub(crate) fn rejected_code(rejected: GroupRejected) -> ErrorCode {
    match rejected {
        GroupRejected::UnknownMember => ErrorCode::UNKNOWN_MEMBER_ID,
        GroupRejected::IllegalGeneration => ErrorCode::ILLEGAL_GENERATION,
        GroupRejected::StaleMemberEpoch => ErrorCode::STALE_MEMBER_EPOCH,
        GroupRejected::FencedInstance => ErrorCode::FENCED_INSTANCE_ID,
        GroupRejected::Rebalancing => ErrorCode::REBALANCE_IN_PROGRESS,
        GroupRejected::NotFound => ErrorCode::GROUP_ID_NOT_FOUND,
        GroupRejected::NotEmpty => ErrorCode::NON_EMPTY_GROUP,
        GroupRejected::OtherProtocol => ErrorCode::INCONSISTENT_GROUP_PROTOCOL,
        GroupRejected::Full | GroupRejected::TooLarge => ErrorCode::GROUP_MAX_SIZE_REACHED,
        GroupRejected::Outdated => ErrorCode::COORDINATOR_NOT_AVAILABLE,
    }
}

/// The code for the outcome of a request.
pub(crate) fn outcome_code<T>(outcome: &Result<T, GroupError>) -> ErrorCode {
    outcome.as_ref().err().map_or(ErrorCode::NONE, group_code)
}
