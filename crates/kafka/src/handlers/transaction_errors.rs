//! Kafka's codes for the errors of transactions. Clients accept other codes from a partition's leader, from the
//! transaction's coordinator and from the group's, and treat an unexpected one as fatal.

use quorate_broker::groups::GroupError;
use quorate_broker::kafka_transactions::TransactionError;
use quorate_kafka_wire::ErrorCode;
use quorate_model::coordinator::GroupRejected;
use quorate_model::coordinator::transactions::Refusal;
use quorate_model::{AppendRejected, Reason};
use tracing::debug;

use super::group_errors::{commit_code, group_code};
use crate::errors;

/// The code of the transaction's coordinator. Versions before `PRODUCER_FENCED` have `INVALID_PRODUCER_EPOCH`.
pub(super) fn coordinator_code(error: &TransactionError, knows_fenced: bool) -> ErrorCode {
    debug!(why = %error, "request for a Kafka transaction refused");
    match error {
        TransactionError::Api(error) => errors::transaction_code(error),
        TransactionError::Unavailable(_) => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        TransactionError::Topic(error) => errors::code(error),
        TransactionError::Group(error) => group_code(error),
        TransactionError::InvalidId(_) => ErrorCode::INVALID_REQUEST,
        TransactionError::InvalidTimeout(..) => ErrorCode::INVALID_TRANSACTION_TIMEOUT,
        TransactionError::Refused(refusal) => match refusal {
            Refusal::UnknownProducer => ErrorCode::INVALID_PRODUCER_ID_MAPPING,
            Refusal::Fenced if knows_fenced => ErrorCode::PRODUCER_FENCED,
            Refusal::Fenced | Refusal::Partition(AppendRejected::Fenced { .. }) => ErrorCode::INVALID_PRODUCER_EPOCH,
            Refusal::Concurrent => ErrorCode::CONCURRENT_TRANSACTIONS,
            Refusal::InvalidState => ErrorCode::INVALID_TXN_STATE,
            Refusal::Full | Refusal::Partition(_) => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
            // Clients know this code as a reason to abort, and then rejoin the group.
            Refusal::Group(GroupRejected::StaleMemberEpoch) => ErrorCode::ILLEGAL_GENERATION,
            // The id is that of a share group.
            Refusal::Group(GroupRejected::OtherProtocol) => ErrorCode::GROUP_ID_NOT_FOUND,
            Refusal::Group(rejected) => commit_code(&GroupError::Rejected(*rejected), false),
        },
    }
}

/// The code for TxnOffsetCommit.
pub(super) fn offsets_code(error: &TransactionError) -> ErrorCode {
    match error {
        TransactionError::Refused(Refusal::Concurrent) => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        _ => coordinator_code(error, false),
    }
}

/// The code for Produce. Nothing was appended.
pub(super) fn produce_code(error: &TransactionError) -> ErrorCode {
    match error {
        TransactionError::Api(error)
            if !matches!(error.reason(), Reason::PermissionDenied | Reason::Unauthenticated) =>
        {
            errors::code(error)
        }
        TransactionError::InvalidId(_) => ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED,
        TransactionError::Unavailable(_) | TransactionError::Refused(Refusal::Concurrent | Refusal::Full) => {
            ErrorCode::NOT_ENOUGH_REPLICAS
        }
        _ => coordinator_code(error, false),
    }
}
