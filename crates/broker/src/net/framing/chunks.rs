//! Limits what a stream has queued in its connection, for a receiver that reads slowly.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body as _, Frame};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::PollSemaphore;
use tonic::Status;
use tonic::body::Body;

/// The smallest chunk that counts towards [`UNWRITTEN_MAX`].
const COUNTED_BYTES_MIN: usize = 16 << 10;

/// The most counted chunks of one stream that may wait in its connection to be written. Without this limit, the
/// connection would buffer 400 KB.
const UNWRITTEN_MAX: usize = 2;

/// A chunk that is larger than [`UNWRITTEN_MAX`] slices is sent in slices.
const SLICE_BYTES: usize = 64 << 10;

/// Passes a stream's chunks to its connection. The stream is polled again only when a large chunk is nearly written.
/// The stream keeps that chunk's memory reserved in its budget until that poll.
pub struct Chunks {
    /// Has one permit for each counted chunk that may wait in the connection.
    unwritten: PollSemaphore,
    /// The permit for the next counted chunk.
    permit: Option<OwnedSemaphorePermit>,
    /// Whether chunks that are too small to be sliced also count towards [`UNWRITTEN_MAX`].
    counts_whole: bool,
    /// The bytes of a sliced chunk that the connection hasn't got yet.
    rest: Bytes,
}

/// A chunk, and the permit that it keeps until it is written.
struct ChunkWithPermit {
    data: Bytes,
    _permit: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for ChunkWithPermit {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

impl Chunks {
    /// Creates the limit for one stream. Without `counts_whole`, it applies only to the slices of large chunks.
    #[must_use]
    pub fn new(counts_whole: bool) -> Self {
        let unwritten = PollSemaphore::new(Arc::new(Semaphore::new(UNWRITTEN_MAX)));
        Self { unwritten, permit: None, counts_whole, rest: Bytes::new() }
    }

    /// Waits until the connection may get another chunk.
    pub fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.permit.is_none() {
            self.permit = ready!(self.unwritten.poll_acquire(cx));
        }
        Poll::Ready(())
    }

    /// The next frame of `body`. Call it after [`Chunks::poll_room`].
    pub fn poll_frame(&mut self, body: &mut Body, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.is_empty() {
            return Poll::Ready(Some(Ok(Frame::data(self.next_slice()))));
        }
        Pin::new(body).poll_frame(cx).map_ok(|frame| frame.map_data(|data| self.begin(data)))
    }

    /// Whether no slice is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    fn begin(&mut self, data: Bytes) -> Bytes {
        if data.len() > UNWRITTEN_MAX * SLICE_BYTES {
            self.rest = data;
            self.next_slice()
        } else if self.counts_whole && data.len() >= COUNTED_BYTES_MIN {
            self.counted(data)
        } else {
            data
        }
    }

    fn next_slice(&mut self) -> Bytes {
        let slice = self.rest.split_to(SLICE_BYTES.min(self.rest.len()));
        if self.rest.is_empty() {
            self.rest = Bytes::new();
            // The stream releases its reserved memory before the last slice is written. That slice is copied, so that
            // it doesn't keep the whole chunk in memory.
            return self.counted(Bytes::copy_from_slice(&slice));
        }
        self.counted(slice)
    }

    fn counted(&mut self, data: Bytes) -> Bytes {
        Bytes::from_owner(ChunkWithPermit { data, _permit: self.permit.take() })
    }
}

/// A body whose large chunks are sent in slices.
pub(super) struct Sliced {
    body: Body,
    chunks: Chunks,
}

impl Sliced {
    pub(super) fn new(body: Body) -> Self {
        Self { body, chunks: Chunks::new(false) }
    }
}

impl http_body::Body for Sliced {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, chunks } = self.get_mut();
        ready!(chunks.poll_room(cx));
        chunks.poll_frame(body, cx)
    }

    fn is_end_stream(&self) -> bool {
        self.chunks.is_empty() && self.body.is_end_stream()
    }
}
