//! Reads and discards the rest of a request that already has its response, such as a refusal.
//!
//! Otherwise HTTP/2 would reset the stream. Data in transit would then arrive on an unknown stream, which counts as a
//! client error. After a few hundred of those, the connection ends with all its other streams.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body as _, Frame, SizeHint};
use quorate_broker::connections::OpenBody;
use quorate_broker::limits::{PUBLISH_MESSAGE_BYTES, REQUEST_TIME_MAX};
use tokio::runtime::Handle;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::body::Body;

/// Idle time after which discarding ends.
const SILENCE: Duration = Duration::from_secs(1);

/// A request's body. When it is dropped before its end, the rest is read and thrown away.
pub(super) struct Received {
    body: Body,
    ended: bool,
    /// Ends the discarding when the node drains, so that a shutdown doesn't wait for it.
    draining: CancellationToken,
    /// Tells an HTTP/1 connection that the bytes which arrive aren't the head of the next request.
    open: Option<OpenBody>,
}

impl Received {
    pub(super) fn new(body: Body, draining: CancellationToken) -> Self {
        Self { body, ended: false, draining, open: None }
    }

    pub(super) fn holding(mut self, open: Option<OpenBody>) -> Self {
        self.open = open;
        self
    }
}

impl Drop for Received {
    fn drop(&mut self) {
        if self.ended || self.body.is_end_stream() {
            return;
        }
        if let Ok(runtime) = Handle::try_current() {
            let body = std::mem::take(&mut self.body);
            let discarding = self.draining.clone().run_until_cancelled_owned(discard(body, self.open.take()));
            runtime.spawn(discarding);
        }
    }
}

/// Reads to the end, within the time and size limits of one request.
async fn discard(mut body: Body, _open: Option<OpenBody>) {
    let begun = Instant::now();
    let mut bytes = 0;
    while let Ok(Some(Ok(frame))) = timeout(SILENCE, poll_fn(|cx| Pin::new(&mut body).poll_frame(cx))).await {
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if bytes > PUBLISH_MESSAGE_BYTES || begun.elapsed() > REQUEST_TIME_MAX {
            return;
        }
    }
}

impl http_body::Body for Received {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.ended |= matches!(polled, Poll::Ready(None | Some(Err(_))));
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
