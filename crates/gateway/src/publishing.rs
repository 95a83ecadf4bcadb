//! Gives an error status to a publish that has stored nothing. In gRPC such a call succeeds, and each of its results
//! has an error. But many HTTP clients look only at the status.

use futures::stream::{self, StreamExt};
use http::{Response, StatusCode};
use http_body_util::{BodyExt, BodyStream, StreamBody};
use prost_reflect::MessageDescriptor;
use quorate_model::Reason;
use serde_json::Value as Json;
use tonic::body::Body;

use crate::error::Failure;
use crate::json;
use crate::response::{Frames, check_status, decode, document, unreadable};
use crate::route::Form;

/// The complete gRPC body of a batch of transactions, and the HTTP status for it.
pub(crate) struct CheckedBatch {
    pub(crate) status: StatusCode,
    pub(crate) body: Body,
}

/// The response to `:publish` or `:send`, from the gRPC response as JSON.
pub(crate) fn of_messages(form: Form, response: &Json) -> Result<Response<Body>, Failure> {
    let results = response["results"].as_array().ok_or_else(|| unreadable("it has no results"))?;
    match total_failure(results) {
        Some(failure) if form == Form::Send => Err(failure),
        Some(failure) => Ok(failure.with_results(&response["results"])),
        None if form == Form::Send => Ok(document(format!("{}\n", response["results"][0]["published"]))),
        None => Ok(document(format!("{response}\n"))),
    }
}

/// Reads the results of a batch of transactions until one has committed, or all have failed.
pub(crate) async fn until_first_commit(output: &MessageDescriptor, mut body: Body) -> Result<CheckedBatch, Failure> {
    let mut received = Vec::new();
    let mut frames = Frames::default();
    let mut results = Vec::new();
    while results.iter().all(is_error)
        && let Some(frame) = body.frame().await
    {
        let frame = frame.map_err(|status| Failure::from(&status))?;
        if let Some(data) = frame.data_ref() {
            frames.extend(data);
        }
        while let Some(message) = frames.next_message() {
            let response = json::print(&decode(output, message)?);
            results.extend(response["results"].as_array().into_iter().flatten().cloned());
        }
        if let Some(trailers) = frame.trailers_ref().filter(|_| results.is_empty()) {
            check_status(trailers)?;
        }
        received.push(Ok(frame));
    }

    let status = total_failure(&results).map_or(StatusCode::OK, |failure| failure.status());
    let body = Body::new(StreamBody::new(stream::iter(received).chain(BodyStream::new(body))));
    Ok(CheckedBatch { status, body })
}

fn is_error(result: &Json) -> bool {
    result["error"].is_object()
}

/// The error of the whole request, if every result is an error. An unknown outcome comes first, because another error
/// would tell the client that nothing was stored.
fn total_failure(results: &[Json]) -> Option<Failure> {
    if !results.iter().all(is_error) {
        return None;
    }
    let unknown = results.iter().find(|result| result["error"]["reason"] == Reason::CommitUnknown.as_str());
    let error = &unknown.or(results.first())?["error"];
    let text = |name: &str| error[name].as_str().unwrap_or_default();
    let metadata = error["metadata"].as_object().into_iter().flatten();
    let metadata = metadata.map(|(name, value)| (name.clone(), value.as_str().unwrap_or_default().to_owned()));
    let code = error["code"].as_i64().and_then(|code| i32::try_from(code).ok()).unwrap_or_default();
    let retry_after_ms = error["retry_after_ms"].as_u64();
    Some(Failure::of_message(code, text("reason"), text("message"), metadata.collect(), retry_after_ms))
}
