//! The two directions of a peer stream, as bodies of a gRPC call that tonic's codec doesn't see.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use http::header::{CONTENT_TYPE, TE};
use http::{HeaderMap, HeaderValue, Method, Uri};
use http_body::Body as _;
use quorate_proto::internal::{Envelope, Frame, envelope};
use tokio::sync::mpsc;
use tonic::body::Body;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tower::ServiceExt as _;

use super::Class;
use super::wire::{self, Decoder};

/// A frame is sent once it holds this many bytes.
const FRAME_BYTES_TARGET: usize = 1 << 20;
/// Maximum envelopes per frame.
const FRAME_ENVELOPES_MAX: usize = 256;

/// Opens a stream that sends the envelopes of `outbox`.
pub(super) async fn open(channel: Channel, class: Class, outbox: mpsc::Receiver<Envelope>) -> Result<Incoming, Status> {
    let mut request = http::Request::new(Body::new(Outgoing::new(outbox, None)));
    *request.method_mut() = Method::POST;
    *request.uri_mut() = Uri::from_static(class.path());
    request.headers_mut().extend([(CONTENT_TYPE, GRPC_CONTENT_TYPE), (TE, HeaderValue::from_static("trailers"))]);
    let response = channel.oneshot(request).await.map_err(|error| Status::from_error(error.into()))?;
    check_status(response.headers())?;
    Ok(Incoming::new(response.into_body()))
}

/// The response that sends the envelopes of `outbox`.
pub(super) fn response(outbox: mpsc::Receiver<Envelope>) -> http::Response<Body> {
    let trailers = HeaderMap::from_iter([(Status::GRPC_STATUS, HeaderValue::from_static("0"))]);
    let mut response = http::Response::new(Body::new(Outgoing::new(outbox, Some(trailers))));
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}

fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

/// The frames that a peer sends.
pub(super) struct Incoming {
    body: Body,
    decoder: Decoder,
}

impl Incoming {
    pub(super) fn new(body: Body) -> Self {
        Self { body, decoder: Decoder::default() }
    }

    /// Returns `None` at the stream's end. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<Frame>, Status> {
        loop {
            if let Some(frame) = self.decoder.next_frame()? {
                return Ok(Some(frame));
            }
            let Some(part) = poll_fn(|cx| Pin::new(&mut self.body).poll_frame(cx)).await else { return Ok(None) };
            match part?.into_data() {
                Ok(chunk) => self.decoder.push(chunk),
                Err(other) => other.trailers_ref().map_or(Ok(()), check_status)?,
            }
        }
    }
}

struct Outgoing {
    frames: BoxStream<'static, Frame>,
    /// The chunks of the last encoded frame that haven't been sent yet.
    chunks: VecDeque<Bytes>,
    trailers: Option<HeaderMap>,
}

impl Outgoing {
    fn new(outbox: mpsc::Receiver<Envelope>, trailers: Option<HeaderMap>) -> Self {
        Self { frames: stream::unfold(outbox, next_frame).fuse().boxed(), chunks: VecDeque::new(), trailers }
    }
}

impl http_body::Body for Outgoing {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<http_body::Frame<Bytes>, Status>>> {
        loop {
            if let Some(chunk) = self.chunks.pop_front() {
                return Poll::Ready(Some(Ok(http_body::Frame::data(chunk))));
            }
            match ready!(self.frames.poll_next_unpin(cx)) {
                Some(frame) => wire::encode(frame, &mut self.chunks)?,
                None => return Poll::Ready(self.trailers.take().map(http_body::Frame::trailers).map(Ok)),
            }
        }
    }
}

/// Packs the waiting envelopes into a frame, in order. It first lets the tasks run that are ready now, because they may
/// add more envelopes, but it waits for nothing else.
async fn next_frame(mut outbox: mpsc::Receiver<Envelope>) -> Option<(Frame, mpsc::Receiver<Envelope>)> {
    let mut envelopes = vec![outbox.recv().await?];
    let mut bytes = body_bytes(&envelopes[0]);
    if bytes < FRAME_BYTES_TARGET && outbox.len() < FRAME_ENVELOPES_MAX {
        crate::runtime::after_ready_tasks().await;
    }
    while bytes < FRAME_BYTES_TARGET && envelopes.len() < FRAME_ENVELOPES_MAX {
        let Ok(next) = outbox.try_recv() else { break };
        bytes += body_bytes(&next);
        envelopes.push(next);
    }
    Some((Frame { envelopes }, outbox))
}

fn body_bytes(envelope: &Envelope) -> usize {
    match &envelope.body {
        Some(envelope::Body::Append(append)) => append.entries.iter().map(|entry| entry.body.len()).sum(),
        Some(envelope::Body::Propose(propose)) => propose.command.len(),
        Some(envelope::Body::Snapshot(snapshot)) => snapshot.data.len(),
        Some(envelope::Body::FetchEntryReply(reply)) => reply.entry.as_ref().map_or(0, |entry| entry.body.len()),
        _ => 0,
    }
}
