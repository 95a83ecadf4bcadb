//! Blobs over HTTP: the body of a request or response is the blob itself, and is passed on in chunks.

use std::fmt::Display;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http::header::{
    ACCEPT_RANGES, CACHE_CONTROL, CONTENT_DISPOSITION, CONTENT_LENGTH, CONTENT_RANGE, CONTENT_TYPE, ETAG, RANGE,
    X_CONTENT_TYPE_OPTIONS,
};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost::Message;
use quorate_model::Reason;
use quorate_model::blob::CHUNK_BYTES;
use quorate_proto::v1;
use tonic::Status;
use tonic::body::Body;
use tower::Service;

use crate::error::Failure;
use crate::response::{self, Frames, check_status, unreadable};
use crate::route::Route;
use crate::{json, request};

/// Serves `PUT /v1/topics/{topic}/blobs`.
pub(crate) async fn upload<S>(
    service: S,
    route: &Route,
    fields: Vec<(String, String)>,
    request: Request<Body>,
) -> Result<Response<Body>, Failure>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Display>,
{
    let (parts, body) = request.into_parts();
    request::check_encoding(&parts.headers)?;
    let query = form_urlencoded::parse(parts.uri.query().unwrap_or_default().as_bytes());
    let (hashes, query): (Vec<_>, Vec<_>) = query.partition(|(name, _)| name == "sha256");
    let sha256 = hashes.last().map(|(_, text)| text.to_string()).unwrap_or_default();
    let publish = route.rpc.parent_pool().get_message_by_name("quorate.v1.PublishRequest");
    let publish = publish.ok_or_else(|| Failure::new(Reason::Internal, "the publish request isn't described"))?;
    let publish = request::send(&publish, fields, query.into_iter(), &parts.headers, Bytes::new())?;
    let v1::PublishRequest { topic, partition, mut messages } =
        publish.transcode_to().map_err(|error| Failure::new(Reason::Internal, error.to_string()))?;
    let size = parts.headers.get(CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    let first = v1::PublishBlobRequest { topic, partition, message: messages.pop(), size, ..Default::default() };
    // The hash is sent last, so that the broker never skips the upload of a blob that it already has. Many HTTP clients
    // read no response while they are still sending.
    let last = v1::PublishBlobRequest { sha256, finish: true, ..Default::default() };

    let request = request::grpc(route, parts, request::new_frame(0)).map(|_| requests(&first, body, &last));
    let mut replies = Replies::open(service, request).await?;
    loop {
        let frame = replies.next().await?.ok_or_else(|| unreadable("it has no result"))?;
        let reply = response::decode(&route.rpc.output(), frame)?;
        if reply.has_field_by_name("published") {
            return Ok(response::document(format!("{}\n", json::print(&reply))));
        }
    }
}

/// The gRPC requests of an upload. `last` follows only a body that has ended without an error.
fn requests(first: &v1::PublishBlobRequest, body: Body, last: &v1::PublishBlobRequest) -> Body {
    let start = Some((body, Bytes::new(), frame_of(last)));
    let rest = stream::try_unfold(start, |state| async move {
        let Some((mut body, mut data, last)) = state else { return Ok::<_, Status>(None) };
        while data.is_empty() {
            let Some(frame) = body.frame().await.transpose()? else { return Ok(Some((last, None))) };
            data = frame.into_data().unwrap_or_default();
        }
        let chunk = data.split_to(data.len().min(CHUNK_BYTES));
        Ok(Some((frame_of(&v1::PublishBlobRequest { chunk, ..Default::default() }), Some((body, data, last)))))
    });
    Body::new(StreamBody::new(stream::iter([Ok(frame_of(first))]).chain(rest)))
}

fn frame_of(request: &v1::PublishBlobRequest) -> Frame<Bytes> {
    let mut frame = request::new_frame(request.encoded_len());
    request.encode_raw(&mut frame);
    Frame::data(request::finish_frame(frame))
}

/// Serves `GET /v1/messages/{message_id}/blob`.
pub(crate) async fn download<S>(
    service: S,
    route: &Route,
    mut fields: Vec<(String, String)>,
    request: Request<Body>,
) -> Result<Response<Body>, Failure>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: Display>,
{
    let range = range_of(request.headers());
    if let Some((offset, length)) = range {
        fields.push(("offset".to_owned(), offset.to_string()));
        fields.extend(length.map(|length| ("length".to_owned(), length.to_string())));
    }
    let opened = Replies::open(service, request::transcode(route, fields, request).await?).await;
    let mut replies = opened.map_err(|failure| if range.is_some() { failure.about_range() } else { failure })?;
    let first = replies.next_chunk().await?.ok_or_else(|| unreadable("it has no message"))?;
    let v1::Blob { sha256, size } = first.blob.unwrap_or_default();
    let start = first.offset;
    let end = first.end;
    if range.is_some() && start >= end {
        let failure = Failure::new(Reason::OffsetOutOfRange, format!("the blob has only {size} bytes"));
        return Err(failure.with("size", &size.to_string()).about_range());
    }

    // An error in the middle ends the body before its `Content-Length` is reached, which HTTP clients report as a
    // failure.
    let rest = stream::try_unfold(replies, |mut replies| async move {
        let next = replies.next_chunk().await.map_err(|failure| Status::aborted(failure.json().to_string()))?;
        Ok::<_, Status>(next.map(|reply| (Frame::data(reply.chunk), replies)))
    });
    let mut response =
        Response::new(Body::new(StreamBody::new(stream::iter([Ok(Frame::data(first.chunk))]).chain(rest))));
    let headers = response.headers_mut();
    // A browser must not show a blob as a page of the console's origin.
    let fixed = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, "attachment"),
        (X_CONTENT_TYPE_OPTIONS, "nosniff"),
        (CACHE_CONTROL, "no-store"),
        (ACCEPT_RANGES, "bytes"),
    ];
    headers.extend(fixed.map(|(name, value)| (name, HeaderValue::from_static(value))));
    headers.insert(CONTENT_LENGTH, end.saturating_sub(start).into());
    headers.extend(HeaderValue::try_from(format!("\"{sha256}\"")).ok().map(|tag| (ETAG, tag)));
    if range.is_some() {
        let served = HeaderValue::try_from(format!("bytes {start}-{}/{size}", end - 1));
        headers.extend(served.ok().map(|served| (CONTENT_RANGE, served)));
        *response.status_mut() = StatusCode::PARTIAL_CONTENT;
    }
    Ok(response)
}

/// The offset and length of a single range of bytes. Any other `Range` is ignored, as RFC 9110 allows.
fn range_of(headers: &HeaderMap) -> Option<(i64, Option<u64>)> {
    let (first, last) = headers.get(RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.trim().split_once('-')?;
    let offset = |position: u64| i64::try_from(position).unwrap_or(i64::MAX);
    if first.is_empty() {
        let length = last.parse().ok()?;
        return Some((-offset(length), Some(length)));
    }
    let first: u64 = first.parse().ok()?;
    if last.is_empty() {
        return Some((offset(first), None));
    }
    Some((offset(first), Some(last.parse::<u64>().ok()?.checked_sub(first)?.saturating_add(1))))
}

/// The messages of a gRPC response stream.
struct Replies {
    body: Body,
    frames: Frames,
}

impl Replies {
    async fn open<S>(mut service: S, request: Request<Body>) -> Result<Self, Failure>
    where
        S: Service<Request<Body>, Response = Response<Body>, Error: Display>,
    {
        let unreachable = |error: S::Error| Failure::new(Reason::Unreachable, error.to_string());
        let response = service.call(request).await.map_err(unreachable)?;
        check_status(response.headers())?;
        Ok(Self { body: response.into_body(), frames: Frames::default() })
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Failure> {
        loop {
            if let Some(message) = self.frames.next_message() {
                return Ok(Some(message));
            }
            let frame = self.body.frame().await.transpose().map_err(|status| Failure::from(&status))?;
            match frame.map(Frame::into_data) {
                Some(Ok(data)) => self.frames.extend(&data),
                Some(Err(other)) => other.trailers_ref().map_or(Ok(()), check_status)?,
                None => return Ok(None),
            }
        }
    }

    async fn next_chunk(&mut self) -> Result<Option<v1::ReadBlobResponse>, Failure> {
        self.next().await?.map(Message::decode).transpose().map_err(|error| unreadable(&error.to_string()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_single_valid_range_of_bytes_is_honoured() {
        let of = |text| range_of(&HeaderMap::from_iter([(RANGE, HeaderValue::from_static(text))]));
        assert_eq!(["bytes=2-4", "bytes=7-", "bytes=-3"].map(of), [(2, Some(3)), (7, None), (-3, Some(3))].map(Some));
        assert_eq!(["bytes=4-2", "bytes=0-1,5-6", "lines=1-2", "bytes=-", "bytes=--1"].map(of), [None; 5]);
    }
}
