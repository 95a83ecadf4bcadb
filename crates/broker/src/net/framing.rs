//! Encodes and decodes the messages of streams (docs/design/limits.md). tonic would keep each stream's buffer at the
//! size of its largest message, which no budget counts.
//!
//! tonic still routes the call and handles its headers. The body bypasses it: it travels in an extension of the
//! response, and the listener puts it back with [`attach_body`].

mod chunks;

use std::marker::PhantomData;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures::stream::{self, BoxStream, Stream, StreamExt};
use http::HeaderMap;
use http_body::{Body as _, Frame};
use parking_lot::Mutex;
use prost::Message;
use quorate_proto::frames::{self, Frames};
use tonic::body::Body;
use tonic::{Code, Request, Response, Status};

use self::chunks::Sliced;
use crate::platform::limits::{PEER_MESSAGE_BYTES, SENT_MESSAGE_BYTES};

pub use self::chunks::Chunks;

/// Messages that are ready together share a chunk, until it has this size.
const CHUNK_BYTES: usize = 32 << 10;

type Responses<A> = BoxStream<'static, Result<A, Status>>;

/// The extension of a response that carries its body.
#[derive(Clone)]
struct DetachedBody(Arc<Mutex<Option<Body>>>);

impl DetachedBody {
    fn new(body: Body) -> Self {
        Self(Arc::new(Mutex::new(Some(body))))
    }

    fn take(extensions: &mut http::Extensions) -> Option<Body> {
        extensions.remove::<Self>()?.0.lock().take()
    }
}

/// The response of a client's streaming call. The listener must pass it through [`attach_body`].
pub(crate) fn to_client<A: Message + 'static>(responses: Responses<A>) -> Response<Responses<A>> {
    detached(Body::new(Encoded::new(responses, SENT_MESSAGE_BYTES)))
}

/// The response of another node's streaming call. The listener must pass it through [`attach_body`].
pub(crate) fn to_peer<A: Message + 'static>(responses: Responses<A>) -> Response<Responses<A>> {
    detached(Body::new(Sliced::new(Body::new(Encoded::new(responses, PEER_MESSAGE_BYTES)))))
}

fn detached<A: Send + 'static>(body: Body) -> Response<Responses<A>> {
    let mut response = Response::new(stream::empty().boxed());
    response.extensions_mut().insert(DetachedBody::new(body));
    response
}

/// Gives the response of a streaming call its body.
#[must_use]
pub fn attach_body(mut response: http::Response<Body>) -> http::Response<Body> {
    if let Some(body) = DetachedBody::take(response.extensions_mut()) {
        *response.body_mut() = body;
    }
    response
}

/// The body of a stream of messages. Each chunk has its own allocation.
struct Encoded<A> {
    responses: Responses<A>,
    message_bytes_max: usize,
    has_ended: bool,
    /// The outcome of the stream, until it is sent.
    status: Option<Status>,
}

impl<A: Message> Encoded<A> {
    fn new(responses: Responses<A>, message_bytes_max: usize) -> Self {
        Self { responses, message_bytes_max, has_ended: false, status: None }
    }

    fn put(&self, chunk: &mut BytesMut, message: &A) -> Result<(), Status> {
        let bytes = message.encoded_len();
        let limit = self.message_bytes_max;
        let length = u32::try_from(bytes).ok().filter(|_| bytes <= limit);
        let too_large = || Status::out_of_range(format!("a response has {bytes} bytes, and the limit is {limit}"));
        frames::put(chunk, message, length.ok_or_else(too_large)?);
        Ok(())
    }
}

impl<A: Message> http_body::Body for Encoded<A> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let mut chunk = BytesMut::new();
        while !self.has_ended && chunk.len() < CHUNK_BYTES {
            let Poll::Ready(next) = self.responses.poll_next_unpin(cx) else { break };
            let next = next.unwrap_or_else(|| Err(Status::ok("")));
            self.status = next.and_then(|message| self.put(&mut chunk, &message)).err();
            self.has_ended = self.status.is_some();
        }
        if !chunk.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(chunk.freeze()))));
        }
        if !self.has_ended {
            return Poll::Pending;
        }
        Poll::Ready(self.status.take().map(|status| {
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers).map(|()| Frame::trailers(trailers))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended && self.status.is_none()
    }
}

/// Marks a request whose response body must bypass tonic, so that [`Decoded`] can read it.
#[derive(Clone, Copy)]
pub(crate) struct DetachBody;

/// Builds a request to another node, and marks it so that [`Decoded`] can read its responses.
pub(crate) fn for_decoding<Q>(request: Q) -> Request<Q> {
    let mut request = Request::new(request);
    request.extensions_mut().insert(DetachBody);
    request
}

/// Moves the body of a response into its extensions.
pub(crate) fn detach_body(mut response: http::Response<Body>) -> http::Response<Body> {
    let body = std::mem::take(response.body_mut());
    response.extensions_mut().insert(DetachedBody::new(body));
    response
}

/// The responses of another node to a request from [`for_decoding`].
pub(crate) struct Decoded<A> {
    /// The response's body, or `None` once the stream has ended.
    body: Option<Body>,
    frames: Frames,
    message: PhantomData<fn() -> A>,
}

impl<A: Message + Default> Decoded<A> {
    pub(crate) fn new(mut response: Response<tonic::Streaming<A>>) -> Self {
        let body = DetachedBody::take(response.extensions_mut());
        assert!(body.is_some(), "the request didn't come from `for_decoding`");
        Self { body, frames: Frames::default(), message: PhantomData }
    }

    fn poll_message(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<A>, Status>> {
        while let Some(body) = &mut self.body {
            if let Some(bytes) = self.frames.next_length().filter(|bytes| *bytes > PEER_MESSAGE_BYTES) {
                let text = format!("a response has {bytes} bytes, and the limit is {PEER_MESSAGE_BYTES}");
                return Poll::Ready(Err(Status::out_of_range(text)));
            }
            if let Some(message) = self.frames.next_message() {
                return Poll::Ready(A::decode(message).map(Some).map_err(|error| Status::internal(error.to_string())));
            }
            let trailers = match ready!(Pin::new(body).poll_frame(cx)).transpose()?.map(Frame::into_data) {
                Some(Ok(data)) => {
                    self.frames.extend(&data);
                    continue;
                }
                Some(Err(frame)) => frame.into_trailers().ok(),
                None => None,
            };
            return Poll::Ready(match trailers.as_ref().and_then(Status::from_header_map) {
                Some(status) if status.code() != Code::Ok => Err(status),
                Some(_) if self.frames.is_empty() => Ok(None),
                Some(_) => Err(Status::internal("the stream has ended within a message")),
                None => Err(Status::unknown("the stream has ended without a status")),
            });
        }
        Poll::Ready(Ok(None))
    }
}

impl<A: Message + Default> Stream for Decoded<A> {
    type Item = Result<A, Status>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let next = ready!(self.poll_message(cx)).transpose();
        if !matches!(next, Some(Ok(_))) {
            self.body = None;
        }
        Poll::Ready(next)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::future::poll_fn;
    use quorate_proto::v1::Message as Sent;

    use super::*;

    fn sent(bytes: usize) -> Result<Sent, Status> {
        Ok(Sent { data: vec![7; bytes].into(), ..Sent::default() })
    }

    fn body(responses: impl Stream<Item = Result<Sent, Status>> + Send + 'static) -> Body {
        DetachedBody::take(to_peer(responses.boxed()).extensions_mut()).unwrap()
    }

    fn decoded(body: Body) -> Decoded<Sent> {
        Decoded { body: Some(body), frames: Frames::default(), message: PhantomData }
    }

    #[tokio::test]
    async fn messages_of_any_size_arrive_before_the_error_of_their_stream() {
        let sizes = [0, 1, CHUNK_BYTES, 5, 700_000, 9];
        let responses = sizes.map(sent).into_iter().chain([Err(Status::not_found("gone")), sent(3)]);
        let received: Vec<_> = decoded(body(stream::iter(responses))).collect().await;
        let received = received.into_iter().map(|it| it.map(|it| it.data.len()).map_err(|it| it.code()));
        assert_eq!(Vec::from_iter(received), [&sizes.map(Ok)[..], &[Err(Code::NotFound)]].concat());
    }

    #[tokio::test]
    async fn a_stream_that_ends_without_a_grpc_status_gives_an_error() {
        assert!(decoded(body(stream::empty())).next().await.is_none());
        assert_eq!(decoded(Body::empty()).next().await.unwrap().unwrap_err().code(), Code::Unknown);
    }

    #[tokio::test]
    async fn an_idle_stream_keeps_no_memory_of_a_large_message() {
        let responses = || stream::iter([sent(700_000)]).chain(stream::pending()).boxed();
        let mut encoded = Encoded::new(responses(), SENT_MESSAGE_BYTES);
        let chunk = poll_fn(|cx| Pin::new(&mut encoded).poll_frame(cx)).await.unwrap().unwrap();
        assert!(chunk.into_data().unwrap().is_unique());
        let mut decoded = decoded(body(responses()));
        assert!(decoded.next().await.unwrap().unwrap().data.is_unique());
    }
}
