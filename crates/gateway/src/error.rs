//! Errors as JSON: `{"error":{"code","reason","message","metadata","retry_after_ms"}}`. The HTTP status follows from
//! the gRPC code. Google's REST API has another body: `{"error":{"code","message","status","details"}}`.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ALLOW, CONTENT_RANGE, CONTENT_TYPE, HeaderName, RETRY_AFTER};
use http::{HeaderValue, Response, StatusCode};
use http_body_util::Full;
use quorate_model::Reason;
use serde::Serialize;
use serde_json::{Value as Json, json};
use tonic::body::Body;
use tonic::{Code, Status};
use tonic_types::StatusExt;

/// Why a request failed.
#[derive(Debug)]
pub(crate) struct Failure {
    http: StatusCode,
    /// The header that names what would be accepted, for the statuses 405, 415 and 416.
    accepted: Option<Box<(HeaderName, HeaderValue)>>,
    error: Box<ErrorBody>,
}

/// The JSON form of an error, with the fields of `quorate.v1.PublishError`.
#[derive(Debug, Serialize)]
struct ErrorBody {
    code: i32,
    reason: String,
    message: String,
    metadata: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    /// The domain of the `ErrorInfo`, if the error has one.
    #[serde(skip)]
    domain: Option<String>,
}

impl Failure {
    pub(crate) fn new(reason: Reason, message: impl Into<String>) -> Self {
        let message: String = message.into();
        Self::of_message(reason.code(), reason.as_str(), &message, BTreeMap::new(), None)
    }

    /// An error for an invalid field. Truncates the name and value, whose length the client controls.
    pub(crate) fn invalid(field: &str, value: &str, expected: &str) -> Self {
        let field = &field[..field.floor_char_boundary(400)];
        let value: String = value.chars().take(100).collect();
        let text = format!("{field}: {value:?} isn't accepted; expected {expected}");
        Self::new(Reason::InvalidArgument, text).with("field", field).with("value", &value).with("expected", expected)
    }

    /// The `expected` text of an error from [`invalid`](Self::invalid).
    pub(crate) fn expected(&self) -> &str {
        self.error.metadata.get("expected").map_or("", String::as_str)
    }

    pub(crate) fn with(mut self, key: &str, value: &str) -> Self {
        self.error.metadata.insert(key.to_owned(), value.to_owned());
        self
    }

    pub(crate) fn method_not_allowed(self, methods: &str) -> Self {
        let accepted = HeaderValue::from_str(methods).ok().map(|methods| Box::new((ALLOW, methods)));
        Self { http: StatusCode::METHOD_NOT_ALLOWED, accepted, ..self }
    }

    /// Sets the status 415. `header` is `Accept` or `Accept-Encoding`.
    pub(crate) fn unsupported_media_type(self, header: HeaderName, accepted: &'static str) -> Self {
        let accepted = Some(Box::new((header, HeaderValue::from_static(accepted))));
        Self { http: StatusCode::UNSUPPORTED_MEDIA_TYPE, accepted, ..self }
    }

    /// Sets the status 416 if the error is about a position beyond the end of a blob.
    pub(crate) fn about_range(self) -> Self {
        let size = self.error.metadata.get("size").filter(|_| self.error.reason == Reason::OffsetOutOfRange.as_str());
        let Some(Ok(range)) = size.map(|size| HeaderValue::try_from(format!("bytes */{size}"))) else { return self };
        Self { http: StatusCode::RANGE_NOT_SATISFIABLE, accepted: Some(Box::new((CONTENT_RANGE, range))), ..self }
    }

    /// Whether the same request may succeed later.
    pub(crate) fn is_temporary(&self) -> bool {
        matches!(Code::from_i32(self.error.code), Code::Unavailable | Code::ResourceExhausted | Code::DeadlineExceeded)
    }

    /// An error from its parts, such as that of one message in a successful publish response.
    pub(crate) fn of_message(
        code: i32,
        reason: &str,
        message: &str,
        metadata: BTreeMap<String, String>,
        retry: Option<u64>,
    ) -> Self {
        let is_too_large = [Reason::MessageTooLarge, Reason::BatchTooLarge].iter().any(|it| it.as_str() == reason);
        let http = if is_too_large { StatusCode::PAYLOAD_TOO_LARGE } else { status_of(Code::from_i32(code)) };
        let reason = reason.to_owned();
        let message = message.to_owned();
        let error = ErrorBody { code, reason, message, metadata, retry_after_ms: retry, domain: None };
        Self { http, accepted: None, error: Box::new(error) }
    }

    /// The response to a publish that has stored none of its messages: this error, beside the result of each message.
    pub(crate) fn with_results(self, results: &Json) -> Response<Body> {
        let body = json!({ "error": self.error, "results": results });
        self.into_response(false).map(|_| Body::new(Full::new(Bytes::from(format!("{body}\n")))))
    }

    pub(crate) fn status(&self) -> StatusCode {
        self.http
    }

    /// The error as a response body, or as the last object of a stream.
    pub(crate) fn json(&self) -> Json {
        json!({ "error": self.error })
    }

    #[cfg(test)]
    pub(crate) fn line(&self) -> String {
        self.json().to_string()
    }

    /// The response, for Google's REST API if `is_pubsub`.
    pub(crate) fn into_response(mut self, is_pubsub: bool) -> Response<Body> {
        // Google's clients recognise a request that is too large only by the status 400, which matches its gRPC code.
        if is_pubsub && self.http == StatusCode::PAYLOAD_TOO_LARGE {
            self.http = StatusCode::BAD_REQUEST;
        }
        let body = if is_pubsub { self.google_json() } else { self.json() };
        let mut response = Response::new(Body::new(Full::new(Bytes::from(format!("{body}\n")))));
        *response.status_mut() = self.http;
        let headers = response.headers_mut();
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
        headers.extend(self.accepted.map(|header| *header));
        if let Some(ms) = self.error.retry_after_ms {
            headers.insert(RETRY_AFTER, HeaderValue::from(ms.div_ceil(1000)));
        }
        response
    }

    /// The error as Google's APIs report it (AIP-193).
    fn google_json(&self) -> Json {
        let ErrorBody { code, reason, message, metadata, domain, .. } = &*self.error;
        let status = code_name(Code::from_i32(*code));
        let mut error = json!({ "code": self.http.as_u16(), "message": message, "status": status });
        if let Some(domain) = domain {
            let kind = "type.googleapis.com/google.rpc.ErrorInfo";
            error["details"] = json!([{ "@type": kind, "reason": reason, "domain": domain, "metadata": metadata }]);
        }
        json!({ "error": error })
    }
}

impl From<&Status> for Failure {
    fn from(status: &Status) -> Self {
        let (reason, metadata, domain) = match status.get_details_error_info() {
            Some(info) => (info.reason, info.metadata.into_iter().collect(), Some(info.domain)),
            // A status without details comes from tonic: the request never reached a service.
            None => (code_name(status.code()), BTreeMap::new(), None),
        };
        let delay = status.get_details_retry_info().and_then(|info| info.retry_delay);
        let retry = delay.map(|delay: Duration| u64::try_from(delay.as_millis()).unwrap_or(u64::MAX));
        let mut failure = Self::of_message(status.code().into(), &reason, status.message(), metadata, retry);
        // Without a domain, the status comes from tonic, which uses `OutOfRange` only for a message that exceeds the
        // size limit of its service.
        if domain.is_none() && status.code() == Code::OutOfRange {
            failure.http = StatusCode::PAYLOAD_TOO_LARGE;
        }
        failure.error.domain = domain;
        failure
    }
}

/// The gRPC name of a code, such as `NOT_FOUND`.
fn code_name(code: Code) -> String {
    let mut name = String::new();
    for letter in format!("{code:?}").chars() {
        if letter.is_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(letter.to_ascii_uppercase());
    }
    name
}

/// The HTTP status for a gRPC code, as `google/rpc/code.proto` maps them.
fn status_of(code: Code) -> StatusCode {
    match code {
        Code::Ok => StatusCode::OK,
        Code::InvalidArgument | Code::FailedPrecondition | Code::OutOfRange => StatusCode::BAD_REQUEST,
        Code::Unauthenticated => StatusCode::UNAUTHORIZED,
        Code::PermissionDenied => StatusCode::FORBIDDEN,
        Code::NotFound => StatusCode::NOT_FOUND,
        Code::Aborted | Code::AlreadyExists => StatusCode::CONFLICT,
        Code::ResourceExhausted => StatusCode::TOO_MANY_REQUESTS,
        Code::Cancelled => StatusCode::from_u16(499).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR),
        Code::Unknown | Code::Internal | Code::DataLoss => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Unimplemented => StatusCode::NOT_IMPLEMENTED,
        Code::Unavailable => StatusCode::SERVICE_UNAVAILABLE,
        Code::DeadlineExceeded => StatusCode::GATEWAY_TIMEOUT,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_status_without_details_uses_its_grpc_code_as_the_reason() {
        let failure = Failure::from(&Status::deadline_exceeded("too late"));
        let line = r#"{"error":{"code":4,"message":"too late","metadata":{},"reason":"DEADLINE_EXCEEDED"}}"#;
        assert_eq!((failure.http, failure.line().as_str()), (StatusCode::GATEWAY_TIMEOUT, line));
    }
}
