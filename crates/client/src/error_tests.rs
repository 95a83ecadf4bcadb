#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]

use super::{Cause, ClientError};
use quorate_types::{Executed, Reason};
use std::collections::HashMap;
use std::time::Duration;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt as _};

#[test]
fn a_broker_error_is_decoded_from_its_status_details() {
    let facts = HashMap::from([("limit".to_owned(), "5".to_owned())]);
    let mut details = ErrorDetails::with_error_info("OVERLOADED", "quorate", facts);
    details.set_retry_info(Some(Duration::from_millis(70)));
    let error = ClientError::from_status(&Status::with_error_details(Code::ResourceExhausted, "busy", details));
    assert_eq!((error.reason(), error.message()), ("OVERLOADED", "busy"));
    assert!(error.is(Reason::Overloaded) && error.retryable());
    assert_eq!(error.executed(), Executed::No);
    assert_eq!(error.metadata()["limit"], "5");
    assert_eq!(error.retry_after(), Some(Duration::from_millis(70)));
}

#[test]
fn an_unknown_reason_is_classified_by_its_status_code() {
    let newer = |code: Code| {
        let details = ErrorDetails::with_error_info("BRAND_NEW", "quorate", HashMap::new());
        ClientError::from_status(&Status::with_error_details(code, "", details))
    };
    assert_eq!(newer(Code::Unavailable).reason(), "BRAND_NEW");
    assert!(newer(Code::Unavailable).retryable());
    assert!(!newer(Code::FailedPrecondition).retryable());
    // Without details, the request may have been executed.
    assert_eq!(newer(Code::FailedPrecondition).executed(), Executed::Maybe);
}

#[test]
fn error_details_of_another_domain_are_ignored() {
    let details = ErrorDetails::with_error_info("NOT_LEADER", "example.com", HashMap::new());
    let error = ClientError::from_status(&Status::with_error_details(Code::Unavailable, "", details));
    assert!(!error.is(Reason::NotLeader));
}

#[test]
fn a_status_without_details_is_classified_by_its_transport_error() {
    let cause = |status: Status| ClientError::from_status(&status).cause().clone();
    assert_eq!(cause(Status::unavailable("broken pipe")), Cause::ConnectionLost);
    assert_eq!(cause(Status::deadline_exceeded("")), Cause::Known(Reason::DeadlineExceeded));
    let unimplemented = ClientError::from_status(&Status::unimplemented(""));
    assert_eq!((unimplemented.executed(), unimplemented.retryable()), (Executed::No, false));
    let lost = ClientError::from_status(&Status::unavailable("broken pipe"));
    assert_eq!((lost.executed(), lost.retryable()), (Executed::Maybe, true));
}

#[test]
fn debug_prints_the_message_and_alternate_debug_prints_all_fields() {
    let error = ClientError::known(Reason::TopicNotFound, "topic \"books\" doesn't exist").with_fact("topic", "books");
    assert_eq!(format!("{error:?}"), "TOPIC_NOT_FOUND: topic \"books\" doesn't exist");
    let long = format!("{error:#?}");
    assert!(long.contains("executed: No") && long.contains("\"topic\": \"books\""), "{long}");

    let unpublished = crate::PublishError::Failed { error };
    assert_eq!(format!("{unpublished:?}"), "not published: TOPIC_NOT_FOUND: topic \"books\" doesn't exist");
    assert!(format!("{unpublished:#?}").starts_with("Failed {"));
}
