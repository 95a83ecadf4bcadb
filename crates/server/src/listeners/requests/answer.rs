//! [`Answer`]: the body of a response, while its connection writes it.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use quorate_broker::connections::RequestKind;
use quorate_broker::framing::Chunks;
use tonic::Status;
use tonic::body::Body;

use super::RequestPermits;

/// A response body that tells its connection whether the client still reads.
pub(super) struct Answer {
    body: Body,
    held: RequestPermits,
    /// The chunks in which a stream's response is passed to the connection. `None` for a unary call.
    chunks: Option<Chunks>,
}

impl Answer {
    pub(super) fn new(body: Body, held: RequestPermits, kind: RequestKind) -> Self {
        let chunks = (kind != RequestKind::Call).then(|| Chunks::new(kind == RequestKind::Stream));
        Self { body, held, chunks }
    }

    fn has_slices(&self) -> bool {
        self.chunks.as_ref().is_some_and(|chunks| !chunks.is_empty())
    }
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, held, chunks } = self.get_mut();
        // Wait for room before telling the connection that more data was asked for, so that the previous chunk counts
        // as unread for as long as it waits.
        if let Some(chunks) = chunks {
            ready!(chunks.poll_room(cx));
        }
        if let Some(request) = &held.request {
            request.asked();
        }
        let polled = match chunks {
            Some(chunks) => chunks.poll_frame(body, cx),
            None => Pin::new(body).poll_frame(cx),
        };
        if let (Poll::Ready(Some(Ok(_))), Some(request)) = (&polled, &held.request) {
            request.response_queued();
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        !self.has_slices() && self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        if self.has_slices() { SizeHint::default() } else { self.body.size_hint() }
    }
}
