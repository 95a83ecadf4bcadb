//! [`Answer`]: the body of a response, while its connection writes it.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;
use tonic::Status;
use tonic::body::Body;

use super::Held;

/// A chunk of a stream from this size on counts towards [`UNWRITTEN_CHUNKS_MAX`].
const LARGE_CHUNK_BYTES: usize = 16 << 10;

/// Large chunks of a stream that may wait for a slow client. The connection itself would take 400 KB for each.
const UNWRITTEN_CHUNKS_MAX: usize = 2;

/// A response body that tells its connection whether the client still reads.
pub(super) struct Answer {
    body: Body,
    held: Held,
    /// Only for a stream: a permit for each large chunk that isn't written yet.
    unwritten: Option<PollSemaphore>,
    /// The permit for the next large chunk.
    permit: Option<OwnedSemaphorePermit>,
}

/// A chunk, and the permit that it keeps until it is written.
struct Chunk {
    data: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Chunk {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Answer {
    pub(super) fn new(body: Body, held: Held, is_stream: bool) -> Self {
        let unwritten = is_stream.then(|| PollSemaphore::new(Arc::new(Semaphore::new(UNWRITTEN_CHUNKS_MAX))));
        Self { body, held, unwritten, permit: None }
    }

    fn counted(&mut self, data: Bytes) -> Bytes {
        if self.permit.is_none() || data.len() < LARGE_CHUNK_BYTES {
            return data;
        }
        Bytes::from_owner(Chunk { data, _permit: self.permit.take() })
    }
}

impl http_body::Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        // This comes first, so that the last chunk counts as unread for as long as it waits.
        if let Self { unwritten: Some(unwritten), permit: permit @ None, .. } = &mut *self {
            *permit = ready!(unwritten.poll_acquire(cx));
        }
        if let Some(request) = &self.held.request {
            request.asked();
        }
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if let (Poll::Ready(Some(Ok(_))), Some(request)) = (&polled, &self.held.request) {
            request.response_queued();
        }
        polled.map_ok(|frame| frame.map_data(|data| self.counted(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
