//! Converts a gRPC response to an HTTP response.

use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt, Full};
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use quorate_model::Reason;
pub(crate) use quorate_proto::frames::{Frames, HEADER_BYTES as FRAME_HEADER_BYTES};
use serde_json::Value as Json;
use tonic::Status;
use tonic::body::Body;

use crate::error::Failure;
use crate::route::{Form, Route};
use crate::stream::{self, Format};
use crate::{json, pubsub};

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
    let object = if route.form == Form::Send {
        published(&message)?
    } else if pubsub::is_google(&route.rpc.input()) {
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

/// Extracts the result of `:send` from a publish response. The message's error becomes the request's error.
fn published(response: &DynamicMessage) -> Result<Json, Failure> {
    let results = response.get_field_by_name("results");
    let result = results.as_deref().and_then(Value::as_list).and_then(<[Value]>::first).and_then(Value::as_message);
    let part = |name: &str| {
        let result = result.filter(|result| result.has_field_by_name(name))?;
        Some(json::print(result.get_field_by_name(name)?.as_message()?))
    };
    if let Some(published) = part("published") {
        return Ok(published);
    }
    let error = part("error").ok_or_else(|| unreadable("it has no result"))?;
    let text = |name: &str| error[name].as_str().unwrap_or_default();
    let metadata = error["metadata"].as_object().into_iter().flatten();
    let metadata = metadata.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned()));
    let code = error["code"].as_i64().and_then(|code| i32::try_from(code).ok()).unwrap_or_default();
    Err(Failure::of_message(
        code,
        text("reason"),
        text("message"),
        metadata.collect(),
        error["retry_after_ms"].as_u64(),
    ))
}
