//! Kafka's codes for the errors of transactions. Clients expect a different set of codes from a partition's leader,
//! from the transaction's coordinator and from the consumer group's coordinator. They treat an unexpected code as
//! fatal.

use quorate_broker::groups::GroupError;
use quorate_broker::kafka_transactions::TransactionError;
use quorate_kafka_wire::ErrorCode;
use quorate_model::coordinator::GroupRejected;
use quorate_model::coordinator::transactions::Refusal;
use quorate_model::{AppendRejected, Reason};
use tracing::debug;

use super::group_errors::{commit_code, group_code};
use crate::errors;

/// The code for a request to the transaction's coordinator. `knows_fenced` tells whether the request's version has
/// `PRODUCER_FENCED`; older versions get `INVALID_PRODUCER_EPOCH` instead.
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
            // On ILLEGAL_GENERATION, clients abort the transaction, and then rejoin the consumer group.
            Refusal::Group(GroupRejected::StaleMemberEpoch) => ErrorCode::ILLEGAL_GENERATION,
            // The group id belongs to a share group, which has no committed offsets.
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

/// The code for a batch of Produce whose partition couldn't join the transaction. Nothing was appended.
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
