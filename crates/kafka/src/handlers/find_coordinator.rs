//! FindCoordinator.

use std::time::Duration;

use quorate_broker::groups::CoordinatorKind;
use quorate_broker::{Deadline, Session};
use quorate_kafka_wire::ErrorCode;
use quorate_kafka_wire::messages::find_coordinator_response::Coordinator;
use quorate_kafka_wire::messages::{FindCoordinatorRequest, FindCoordinatorResponse};

use crate::call::Call;
use crate::{errors, topics};

/// The first version that asks for several keys.
const BATCHED: i16 = 4;

/// How long a request waits for the coordinators' system topic to be created and to have leaders. Some clients time out
/// after five seconds.
const WAIT: Duration = Duration::from_secs(4);

pub(crate) async fn find_coordinator(call: &Call, request: FindCoordinatorRequest) -> FindCoordinatorResponse {
    let session = call.session.with_deadline(Deadline::after(WAIT));
    if call.version < BATCHED {
        let Coordinator { node_id, host, port, error_code, error_message, .. } =
            find(call, &session, request.key_type, request.key).await;
        return FindCoordinatorResponse { error_code, error_message, node_id, host, port, ..Default::default() };
    }
    let mut coordinators = Vec::new();
    for key in request.coordinator_keys {
        coordinators.push(find(call, &session, request.key_type, key).await);
    }
    FindCoordinatorResponse { coordinators, ..Default::default() }
}

async fn find(call: &Call, session: &Session, key_type: i8, key: String) -> Coordinator {
    let failed = |key, error_code, message: String| Coordinator {
        key,
        node_id: -1,
        host: String::new(),
        port: -1,
        error_code,
        error_message: Some(message),
    };

    let (kind, id, denied) = match key_type {
        0 => (
            CoordinatorKind::Group,
            super::group_offsets::group_or_default(&key),
            ErrorCode::GROUP_AUTHORIZATION_FAILED,
        ),
        1 => (CoordinatorKind::Transaction, key.as_str(), ErrorCode::TRANSACTIONAL_ID_AUTHORIZATION_FAILED),
        _ => {
            let message = format!("key type {key_type} is not supported; 0 is a group, 1 a transactional id");
            return failed(key, ErrorCode::INVALID_REQUEST, message);
        }
    };

    // Each key that the caller may not use waits for a refresh of the grants. The deadline covers that wait too, so
    // that a request with many such keys ends in time.
    let Ok(found) = session.deadline().limit(session.find_coordinator(kind, id)).await else {
        return failed(key, ErrorCode::COORDINATOR_NOT_AVAILABLE, "no coordinator was found in time".to_owned());
    };
    match found.map(|(node, _)| topics::endpoint(call, &session.metadata(), node)) {
        Ok(Some(topics::Endpoint { node_id, host, port, .. })) => {
            Coordinator { key, node_id, host, port, error_code: ErrorCode::NONE, error_message: None }
        }
        Ok(None) => failed(key, ErrorCode::COORDINATOR_NOT_AVAILABLE, "the coordinator has no address".to_owned()),
        Err(error) => {
            let code = match errors::group_code(&error) {
                ErrorCode::GROUP_AUTHORIZATION_FAILED => denied,
                ErrorCode::INVALID_REQUEST => ErrorCode::INVALID_REQUEST,
                _ => ErrorCode::COORDINATOR_NOT_AVAILABLE,
            };
            failed(key, code, errors::message(&error))
        }
    }
}
