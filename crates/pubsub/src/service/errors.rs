//! Errors in the forms that Google's Pub/Sub clients expect.

use std::collections::BTreeMap;

use quorate_broker::ApiError;
use quorate_broker::error::{metadata_of, status_with_info};
use quorate_model::Reason;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

const ACK_ID_FAILURE: &str = "EXACTLY_ONCE_ACKID_FAILURE";

/// How many bytes of ack ids and their codes an error may list. Encoded in Base64, they then fit gRPC's default limit
/// of 8 KiB for trailers.
const ACK_IDS_BYTES: usize = 5_000;

/// The size of gRPC trailers that a client library accepts.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trailers {
    /// The clients for Go and Java get the whole list of ack ids. Go has no tight limit, and Java treats an unlisted
    /// ack id as acknowledged.
    Large,
    /// All other clients get a shortened list. They treat an unlisted ack id as failed, and Python treats all ids as
    /// acknowledged if the trailers exceed its limit.
    Small,
}

impl Trailers {
    pub(crate) fn of(request: &MetadataMap) -> Self {
        // Two headers are checked, because the gateway process replaces `user-agent`.
        let mut agents =
            ["user-agent", "x-goog-api-client"].into_iter().filter_map(|name| request.get(name)?.to_str().ok());
        let is_large =
            agents.any(|agent| ["grpc-java", "gl-java", "grpc-go", "gl-go"].iter().any(|it| agent.contains(it)));
        if is_large { Self::Large } else { Self::Small }
    }

    /// Shortens the list of ack ids in an error, if the client accepts only small trailers. The ids that can still
    /// succeed on a retry are kept first.
    pub(crate) fn fit(self, status: Status) -> Status {
        let Some(listed) = metadata_of(&status, ACK_ID_FAILURE).filter(|_| self == Self::Small) else {
            return status;
        };
        let mut all = Vec::from_iter(listed);
        all.sort_by_key(|(_, code)| !code.starts_with("TRANSIENT"));
        let fitting = all.into_iter().scan(ACK_IDS_BYTES, |remaining, (id, code)| {
            *remaining = remaining.checked_sub(id.len() + code.len() + 8)?;
            Some((id, code))
        });
        status_with_info(status.code(), status.message(), ACK_ID_FAILURE, fitting.collect())
    }
}

/// A failed acknowledgement with exactly-once delivery. Clients look up each ack id in the metadata.
pub(super) fn of_ack_ids(reason: Reason, message: &str, metadata: BTreeMap<String, String>) -> ApiError {
    ApiError::new(reason, message).sent_as(status_with_info(
        Code::from_i32(reason.code()),
        message,
        ACK_ID_FAILURE,
        metadata,
    ))
}

/// The error for a field that requests an unsupported Google Cloud feature.
pub(super) fn unsupported(field: &str) -> ApiError {
    ApiError::new(Reason::Unsupported, format!("{field} isn't supported by Quorate")).with("field", &field)
}

/// Turns temporary failures into UNAVAILABLE, the only code after which every client retries every call and reopens its
/// streams.
pub fn retryable(status: Status) -> Status {
    match status.code() {
        Code::ResourceExhausted | Code::DeadlineExceeded | Code::Aborted => Status::unavailable(status.message()),
        _ => status,
    }
}

/// Like [`retryable`], for a stream that was opened with a valid credential: UNAUTHENTICATED becomes UNAVAILABLE too.
/// After UNAUTHENTICATED a subscriber would stop for good, even if it has renewed its token. If it hasn't, its next
/// stream is refused when it opens.
pub(super) fn of_open_stream(status: Status) -> Status {
    if status.code() == Code::Unauthenticated { Status::unavailable(status.message()) } else { retryable(status) }
}
