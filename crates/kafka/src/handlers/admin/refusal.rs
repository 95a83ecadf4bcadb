//! [`Refusal`]: the error of one resource in a request.

use quorate_broker::ApiError;
use quorate_kafka_wire::ErrorCode;
use quorate_model::{NameError, Reason};

use crate::errors;
pub(super) use quorate_model::meta::kafka_settings::table::quoted;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Refusal {
    pub(super) code: ErrorCode,
    pub(super) message: String,
}

impl Refusal {
    pub(super) fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }

    /// The error for a resource that this node's map lacks. Unless the map is the newest, the client must ask again.
    pub(super) fn missing(code: ErrorCode, what: &str, is_newest: bool) -> Self {
        if is_newest {
            return Self::new(code, format!("{what} does not exist"));
        }
        let text = format!("{what} is unknown to this node, which can't reach the leader of the metadata");
        Self::new(ErrorCode::NOT_CONTROLLER, text)
    }

    /// Converts an error of the broker. `invalid` is the code for an invalid argument.
    pub(super) fn of(error: &ApiError, invalid: ErrorCode) -> Self {
        let code = match errors::code(error) {
            _ if error.reason() == Reason::InvalidArgument => invalid,
            // These errors mean that nothing was changed. On NOT_CONTROLLER, admin clients look for another node, and
            // retry.
            ErrorCode::NOT_LEADER_OR_FOLLOWER | ErrorCode::NOT_ENOUGH_REPLICAS => ErrorCode::NOT_CONTROLLER,
            code => code,
        };
        Self::new(code, errors::message(error))
    }

    /// Converts an error of a request about the whole cluster.
    pub(super) fn of_cluster(error: &ApiError) -> Self {
        let refusal = Self::of(error, ErrorCode::INVALID_REQUEST);
        let is_denied = refusal.code == ErrorCode::TOPIC_AUTHORIZATION_FAILED;
        if is_denied { Self { code: ErrorCode::CLUSTER_AUTHORIZATION_FAILED, ..refusal } } else { refusal }
    }
}

impl From<NameError> for Refusal {
    fn from(error: NameError) -> Self {
        Self::of(&error.into(), ErrorCode::INVALID_TOPIC_EXCEPTION)
    }
}

/// The `error_code` and `error_message` of an outcome.
pub(super) fn fields<T>(outcome: Result<T, Refusal>) -> (ErrorCode, Option<String>) {
    outcome.map_or_else(|refusal| (refusal.code, Some(refusal.message)), |_| (ErrorCode::NONE, None))
}
