//! Converts a gRPC response to an HTTP response.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt, Full};
use prost_reflect::{DynamicMessage, MessageDescriptor};
use quorate_model::Reason;
pub(crate) use quorate_proto::frames::{Frames, HEADER_BYTES as FRAME_HEADER_BYTES};
use tonic::Status;
use tonic::body::Body;

use crate::error::Failure;
use crate::route::Route;
use crate::stream::{self, Format};
use crate::{json, publishing, pubsub};

/// A response whose body is the given JSON text.
pub(crate) fn document(text: String) -> Response<Body> {
    let mut response = Response::new(Body::new(Full::new(Bytes::from(text))));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

pub(crate) async fn transcode(
    route: &Route,
    response: Response<Body>,
    format: Format,
    is_resumed: bool,
) -> Result<Response<Body>, Failure> {
    let (parts, body) = response.into_parts();
    // A call that fails before its first message has its status in the headers.
    check_status(&parts.headers)?;
    if route.rpc.full_name() == "quorate.v1.TransactionService.BatchCommitTransactions" {
        let checked = publishing::until_first_commit(&route.rpc.output(), body).await?;
        let mut response = stream::response(route, checked.body, format, is_resumed);
        *response.status_mut() = checked.status;
        return Ok(response);
    }
    if route.rpc.is_server_streaming() {
        return Ok(stream::response(route, body, format, is_resumed));
    }
    let collected = body.collect().await.map_err(|status| Failure::from(&status))?;
    if let Some(trailers) = collected.trailers() {
        check_status(trailers)?;
    }
    let mut frames = Frames::default();
    frames.extend(&collected.to_bytes());
    let message = decode(&route.rpc.output(), frames.next_message().ok_or_else(|| unreadable("it has no message"))?)?;
    if route.rpc.full_name() == "quorate.v1.PublisherService.Publish" {
        return publishing::of_messages(route.form, &json::print(&message));
    }
    let object = if pubsub::is_google(&route.rpc.input()) {
        serde_json::to_value(&message).map_err(|error| unreadable(&error.to_string()))?
    } else {
        json::print(&message)
    };
    Ok(document(format!("{object}\n")))
}

/// Returns the error in the gRPC status headers, if there is one.
pub(crate) fn check_status(headers: &HeaderMap) -> Result<(), Failure> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != tonic::Code::Ok => Err(Failure::from(&status)),
        _ => Ok(()),
    }
}

pub(crate) fn decode(output: &MessageDescriptor, frame: Bytes) -> Result<DynamicMessage, Failure> {
    DynamicMessage::decode(output.clone(), frame).map_err(|error| unreadable(&error.to_string()))
}

pub(crate) fn unreadable(why: &str) -> Failure {
    Failure::new(Reason::Internal, format!("the response of the service can't be read: {why}"))
}
