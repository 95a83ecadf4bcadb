//! Share groups (KIP-932). This file converts their errors.

mod members;
mod offsets;
mod records;

use quorate_broker::kafka_share::ShareError;
use quorate_kafka_wire::ErrorCode;

use crate::errors;

pub(crate) use self::members::{share_group_describe, share_group_heartbeat};
pub(crate) use self::offsets::{alter_share_group_offsets, delete_share_group_offsets, describe_share_group_offsets};
pub(crate) use self::records::{share_acknowledge, share_fetch};

/// The `error_code` and `error_message` of a whole request, or of one group in it.
fn failure(error: &ShareError) -> (ErrorCode, Option<String>) {
    let code = match error {
        ShareError::Api(error) => {
            let code = match errors::group_code(error) {
                // Clients give up on a code that they don't expect, and print the error's message only for
                // INVALID_REQUEST.
                ErrorCode::POLICY_VIOLATION
                | ErrorCode::INVALID_PARTITIONS
                | ErrorCode::INVALID_TOPIC_EXCEPTION
                | ErrorCode::INVALID_REPLICATION_FACTOR
                | ErrorCode::UNKNOWN_SERVER_ERROR => ErrorCode::INVALID_REQUEST,
                ErrorCode::NOT_ENOUGH_REPLICAS | ErrorCode::KAFKA_STORAGE_ERROR => {
                    ErrorCode::COORDINATOR_LOAD_IN_PROGRESS
                }
                code => code,
            };
            return (code, Some(errors::message(error)));
        }
        ShareError::TopicDenied(_) => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
        ShareError::OtherProtocol | ShareError::NotFound => ErrorCode::GROUP_ID_NOT_FOUND,
        ShareError::NotEmpty | ShareError::InUse(_) => ErrorCode::NON_EMPTY_GROUP,
        ShareError::UnknownMember => ErrorCode::UNKNOWN_MEMBER_ID,
        ShareError::TooManyMembers => ErrorCode::GROUP_MAX_SIZE_REACHED,
        ShareError::SessionNotFound => ErrorCode::SHARE_SESSION_NOT_FOUND,
        ShareError::WrongEpoch { .. } => ErrorCode::INVALID_SHARE_SESSION_EPOCH,
        ShareError::TooManySessions(_) => ErrorCode::SHARE_SESSION_LIMIT_REACHED,
        ShareError::NotHeld => ErrorCode::INVALID_RECORD_STATE,
    };
    (code, Some(error.to_string()))
}
