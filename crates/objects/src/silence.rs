//! [`SilenceLimit`]: ends a request when the store is silent, however long the transfer takes.
//!
//! This module limits only the wait for an answer. While a request's body is being sent, the HTTP client's socket
//! options make the kernel end a connection that has accepted no data for 30 s.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpRequestBody, HttpResponse, HttpResponseBody,
    HttpService, ReqwestConnector,
};
use object_store::{ClientOptions, PutPayload};
use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

use crate::SMALL_BYTES;

/// The most bytes of a sent body that are assumed to be still in the buffers of sockets and proxies.
const BUFFERED_BYTES_MAX: usize = 8 << 20;

/// The slowest rate at which those buffers are expected to drain.
const DRAINED_BYTES_PER_SECOND: usize = 32 << 10;

/// Makes HTTP clients that wait this long for an answer, and for each further part of it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SilenceLimit(pub(crate) Duration);

impl HttpConnector for SilenceLimit {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(LimitedClient { client: ReqwestConnector::default().connect(options)?, limit: self.0 }))
    }
}

#[derive(Debug)]
struct LimitedClient {
    client: HttpClient,
    limit: Duration,
}

impl HttpService for LimitedClient {
    fn call<'own: 'call, 'call>(&'own self, request: HttpRequest) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
    where
        Self: 'call,
    {
        Box::pin(async move {
            let (parts, mut body) = request.into_parts();
            let (sending, sent) = oneshot::channel();
            let bytes = body.content_length();
            if bytes > SMALL_BYTES {
                body = holding(body, sending).await?;
            } else {
                drop(sending);
            }
            let limit =
                self.limit + Duration::from_secs((bytes.min(BUFFERED_BYTES_MAX) / DRAINED_BYTES_PER_SECOND) as u64);
            let silence = async {
                let _ = sent.await;
                sleep(limit).await;
            };
            let response = tokio::select! {
                response = self.client.execute(HttpRequest::from_parts(parts, body)) => response?,
                () = silence => return Err(timed_out(limit)),
            };
            Ok(response.map(|body| HttpResponseBody::new(LimitedBody { body, limit: self.limit, silence: None })))
        })
    }
}

/// A part of a request's body. When the connection has written and dropped the last part, the channel closes, and the
/// wait for the answer begins.
struct Part {
    data: Bytes,
    _sending: Arc<oneshot::Sender<()>>,
}

impl AsRef<[u8]> for Part {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Wraps a request body, so that `sending` is dropped when the connection has written all of it.
async fn holding(mut body: HttpRequestBody, sending: oneshot::Sender<()>) -> Result<HttpRequestBody, HttpError> {
    let sending = Arc::new(sending);
    let mut parts = Vec::new();
    while let Some(frame) = body.frame().await {
        let part = frame?.into_data().map(|data| Part { data, _sending: Arc::clone(&sending) });
        parts.extend(part.map(Bytes::from_owner));
    }
    Ok(PutPayload::from_iter(parts).into())
}

struct LimitedBody {
    body: HttpResponseBody,
    limit: Duration,
    /// The timeout for the next chunk. It runs only while the reader waits, so a slow reader isn't taken for a silent
    /// store.
    silence: Option<Pin<Box<Sleep>>>,
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let Self { body, limit, silence } = self.get_mut();
        if let Poll::Ready(frame) = Pin::new(body).poll_frame(cx) {
            *silence = None;
            return Poll::Ready(frame);
        }
        ready!(silence.get_or_insert_with(|| Box::pin(sleep(*limit))).as_mut().poll(cx));
        Poll::Ready(Some(Err(timed_out(*limit))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

fn timed_out(limit: Duration) -> HttpError {
    let why = format!("timed out: the store was silent for {} s", limit.as_secs());
    HttpError::new(HttpErrorKind::Timeout, io::Error::new(io::ErrorKind::TimedOut, why))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::{StreamExt, stream};
    use http_body_util::StreamBody;
    use tokio::time::Instant;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(30);

    /// A mock store that takes `upload_seconds` to read a request's body, and then answers with one byte after each of
    /// the pauses.
    #[derive(Debug)]
    struct SlowStore {
        upload_seconds: u64,
        /// The pauses in seconds. `None`: the store never answers.
        pauses: Option<Vec<u64>>,
    }

    impl HttpService for SlowStore {
        fn call<'own: 'call, 'call>(
            &'own self,
            request: HttpRequest,
        ) -> BoxFuture<'call, Result<HttpResponse, HttpError>>
        where
            Self: 'call,
        {
            Box::pin(async move {
                sleep(Duration::from_secs(self.upload_seconds)).await;
                drop(request);
                let Some(pauses) = self.pauses.clone() else { return std::future::pending().await };
                let bytes = stream::iter(pauses).then(|seconds| async move {
                    sleep(Duration::from_secs(seconds)).await;
                    Ok(Frame::data(Bytes::from("x")))
                });
                Ok(HttpResponse::new(HttpResponseBody::new(StreamBody::new(bytes))))
            })
        }
    }

    /// Whether a request succeeds, and after how many seconds it ends.
    async fn outcome(bytes: usize, upload_seconds: u64, pauses: Option<Vec<u64>>) -> (bool, u64) {
        let client = LimitedClient { client: HttpClient::new(SlowStore { upload_seconds, pauses }), limit: LIMIT };
        let began = Instant::now();
        let received = async { client.call(HttpRequest::new(vec![0; bytes].into())).await?.into_body().bytes().await };
        (received.await.is_ok(), began.elapsed().as_secs())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_request_succeeds_but_one_to_a_silent_store_times_out() {
        assert_eq!(outcome(16 << 20, 1_000, Some(vec![29; 10])).await, (true, 1_290));
        assert_eq!(outcome(0, 0, Some(vec![1, 31])).await, (false, 31));
        assert_eq!(outcome(0, 0, None).await, (false, 30));
        assert_eq!(outcome(1 << 20, 100, None).await, (false, 162));
    }
}
