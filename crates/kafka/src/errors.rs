//! Converts the broker's errors to Kafka's codes.
//!
//! Clients know only some codes for each API, and give up on others. So a transient error has one code for writes, one
//! for reads and one for coordinators.

use quorate_broker::ApiError;
use quorate_kafka_wire::ErrorCode;
use quorate_model::Reason as R;
use tracing::{debug, error};

/// The longest message in a response, in bytes.
const MESSAGE_BYTES_MAX: usize = 1_024;

/// The code for Produce and for the administration of topics.
pub(crate) fn code(error: &ApiError) -> ErrorCode {
    log(error);

    match error.reason() {
        R::NotLeader | R::NoLeader | R::NoReplica | R::Unreachable | R::Draining => ErrorCode::NOT_LEADER_OR_FOLLOWER,
        // The request may have been executed, so the code must not mean "not written".
        R::CommitUnknown | R::DeadlineExceeded => ErrorCode::REQUEST_TIMED_OUT,
        R::Overloaded | R::RateLimited | R::AuditFull | R::TooManyMoves | R::QueueFull => {
            ErrorCode::NOT_ENOUGH_REPLICAS
        }
        R::DiskFull | R::CorruptLog | R::BlobStoreUnavailable | R::TierUnavailable => ErrorCode::KAFKA_STORAGE_ERROR,
        // A repeated sequence number must not become DUPLICATE_SEQUENCE_NUMBER, because clients report that code as
        // success.
        R::SequenceGap | R::SequenceTooOld | R::SequenceConflict => ErrorCode::OUT_OF_ORDER_SEQUENCE_NUMBER,
        R::ProducerFenced => ErrorCode::INVALID_PRODUCER_EPOCH,
        R::UnknownProducer => ErrorCode::UNKNOWN_PRODUCER_ID,
        R::CorruptBatch => ErrorCode::CORRUPT_MESSAGE,
        R::EmptyBatch | R::TooManyAttributes | R::InvalidAttribute | R::InvalidOrderingKey | R::SchemaViolation => {
            ErrorCode::INVALID_RECORD
        }
        R::MessageTooLarge | R::BatchTooLarge | R::TooManyMessages => ErrorCode::MESSAGE_TOO_LARGE,
        R::TopicImporting
        | R::TopicInUse
        | R::WouldDropMessages
        | R::WouldMoveKeys
        | R::QuotaExceeded
        | R::TooManyTopics
        | R::CatalogFull
        | R::ResourceUnusable => ErrorCode::POLICY_VIOLATION,
        R::TopicNotFound | R::PartitionNotFound => ErrorCode::UNKNOWN_TOPIC_OR_PARTITION,
        R::InvalidName | R::ReservedName => ErrorCode::INVALID_TOPIC_EXCEPTION,
        R::TopicExists => ErrorCode::TOPIC_ALREADY_EXISTS,
        R::TooManyPartitions => ErrorCode::INVALID_PARTITIONS,
        R::ReplicationFactorTooHigh | R::TooFewNodes => ErrorCode::INVALID_REPLICATION_FACTOR,
        R::OffsetOutOfRange => ErrorCode::OFFSET_OUT_OF_RANGE,
        R::PermissionDenied | R::Unauthenticated | R::TlsRequired => ErrorCode::TOPIC_AUTHORIZATION_FAILED,
        R::InvalidArgument | R::InvalidPosition | R::Unsupported => ErrorCode::INVALID_REQUEST,
        R::GroupNotFound => ErrorCode::GROUP_ID_NOT_FOUND,
        R::GroupNotEmpty => ErrorCode::NON_EMPTY_GROUP,
        R::NotYetSupported => ErrorCode::UNSUPPORTED_VERSION,
        _ => ErrorCode::UNKNOWN_SERVER_ERROR,
    }
}

/// The code for Fetch, ListOffsets and OffsetForLeaderEpoch.
pub(crate) fn read_code(error: &ApiError) -> ErrorCode {
    let code = code(error);
    let is_transient = code == ErrorCode::REQUEST_TIMED_OUT || code == ErrorCode::NOT_ENOUGH_REPLICAS;
    if is_transient { ErrorCode::NOT_LEADER_OR_FOLLOWER } else { code }
}

/// The code for a request to the coordinator of a consumer group or share group.
pub(crate) fn group_code(error: &ApiError) -> ErrorCode {
    coordinator_code(error, ErrorCode::GROUP_AUTHORIZATION_FAILED)
}

/// The code for a request to the coordinator of a transaction.
pub(crate) fn transaction_code(error: &ApiError) -> ErrorCode {
    coordinator_code(error, ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED)
}

fn coordinator_code(error: &ApiError, denied: ErrorCode) -> ErrorCode {
    let code = code(error);
    match error.reason() {
        R::NotLeader | R::NoLeader | R::NoReplica | R::Unreachable | R::Draining => ErrorCode::NOT_COORDINATOR,
        R::CommitUnknown | R::DeadlineExceeded | R::DiskFull => ErrorCode::COORDINATOR_NOT_AVAILABLE,
        // On this code, clients retry after a pause, and keep their connection to the coordinator.
        R::Overloaded | R::RateLimited => ErrorCode::COORDINATOR_LOAD_IN_PROGRESS,
        R::PermissionDenied | R::Unauthenticated | R::TlsRequired => denied,
        _ => code,
    }
}

/// The text for a response's `error_message`. It begins with the reason, which `quorate explain` describes.
pub(crate) fn message(error: &ApiError) -> String {
    let mut text = format!("{}: {}", error.reason(), error.message());
    if text.len() > MESSAGE_BYTES_MAX {
        let end = (0..=MESSAGE_BYTES_MAX).rev().find(|end| text.is_char_boundary(*end));
        text.truncate(end.unwrap_or_default());
    }
    text
}

/// Logs an error's message, because many responses have a field only for the code.
fn log(failure: &ApiError) {
    let reason = failure.reason();
    let message = failure.message();
    match reason {
        R::Internal | R::CorruptLog => error!(%reason, message, "Kafka request failed"),
        _ => debug!(%reason, message, "Kafka request refused"),
    }
}

#[cfg(test)]
mod tests {
    use quorate_model::{Executed, RetryAdvice};

    use super::*;

    #[test]
    fn a_transient_error_has_a_code_that_each_kind_of_client_retries() {
        let is_transient = |reason: &&R| reason.retry() != RetryAdvice::Surface;
        for reason in R::ALL.iter().filter(is_transient) {
            let error = ApiError::new(*reason, "");
            let reads = [ErrorCode::NOT_LEADER_OR_FOLLOWER, ErrorCode::KAFKA_STORAGE_ERROR];
            let writes = [ErrorCode::REQUEST_TIMED_OUT, ErrorCode::NOT_ENOUGH_REPLICAS];
            assert!(reads.contains(&read_code(&error)), "{reason}");
            assert!(reads.contains(&code(&error)) || writes.contains(&code(&error)), "{reason}");
            if reason.executed() == Executed::Maybe {
                assert_eq!(code(&error), ErrorCode::REQUEST_TIMED_OUT, "{reason}");
                assert_eq!(group_code(&error), ErrorCode::COORDINATOR_NOT_AVAILABLE, "{reason}");
            }
        }
    }

    #[test]
    fn a_long_message_is_cut_between_characters() {
        let text = message(&ApiError::new(R::InvalidName, "x".to_owned() + &"é".repeat(1_000)));
        assert!(text.starts_with("INVALID_NAME: xé"), "{text}");
        assert_eq!(text.len(), MESSAGE_BYTES_MAX - 1);
    }
}
