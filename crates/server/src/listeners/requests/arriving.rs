//! Limits the memory and the time that partially received messages take.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Frame, SizeHint};
use parking_lot::Mutex;
use prometheus::IntCounter;
use quorate_broker::ApiError;
use quorate_broker::grpc::{CallerLimit, Claim};
use quorate_broker::limits::{REQUEST_RATE_MIN, REQUEST_STALL, REQUEST_TIME_MAX};
use quorate_consensus::Overload;
use tokio::time::{Instant, Sleep, sleep_until};
use tonic::Status;

use super::rest::Received;

/// When the last part of a request's first message arrived.
#[derive(Clone)]
pub(super) struct LastArrival(Arc<Mutex<Instant>>);

impl LastArrival {
    pub(super) fn now() -> Self {
        Self(Arc::new(Mutex::new(Instant::now())))
    }

    pub(super) fn get(&self) -> Instant {
        *self.0.lock()
    }

    pub(super) fn set(&self, at: Instant) {
        *self.0.lock() = at;
    }
}

/// The setting that limits [`Receiving`].
pub(super) const RECEIVE_BYTES: &str = "limits.receive_bytes";

/// Bytes of incomplete messages, over all requests of the node.
pub(super) struct Receiving {
    pub(super) bytes: Arc<AtomicUsize>,
    pub(super) limit: usize,
    pub(super) refused: IntCounter,
}

/// A request body whose incomplete message is counted and timed.
pub(super) struct Arriving {
    body: Received,
    receiving: Arc<Receiving>,
    message: MessageBoundaries,
    /// The bytes that this body has added to `receiving`.
    counted: usize,
    /// Charges the bytes of `counted` to the caller's own limit too.
    claim: Claim,
    /// When the incomplete message began to arrive.
    begun: Option<Instant>,
    /// The deadline for the next part of the incomplete message.
    stalls: Option<Pin<Box<Sleep>>>,
    last: LastArrival,
    /// Whether the first message is complete.
    has_first: bool,
}

impl Arriving {
    pub(super) fn new(
        body: Received,
        receiving: Arc<Receiving>,
        caller_limit: &CallerLimit,
        is_grpc: bool,
        last: LastArrival,
    ) -> Self {
        let message = if is_grpc { MessageBoundaries::default() } else { MessageBoundaries::whole_body() };
        let claim = caller_limit.claim(RECEIVE_BYTES);
        Self { body, receiving, message, counted: 0, claim, begun: None, stalls: None, last, has_first: false }
    }

    fn arrived(&mut self, data: &[u8]) -> Result<(), ApiError> {
        let completes = self.message.advance(data);
        if completes {
            self.begun = None;
        }
        // Only the first message moves the deadline for the response. Later messages of a stream don't.
        if !self.has_first && !data.is_empty() {
            self.last.set(Instant::now());
            self.has_first = completes;
        }

        let before = self.counted;
        let now = self.message.bytes;
        self.counted = now;
        let total = if now >= before {
            self.receiving.bytes.fetch_add(now - before, Ordering::Relaxed) + (now - before)
        } else {
            self.receiving.bytes.fetch_sub(before - now, Ordering::Relaxed) - (before - now)
        };
        let is_within_caller_limit = self.claim.resize(now, self.receiving.limit.saturating_sub(total));

        if now == 0 {
            self.begun = None;
            self.stalls = None;
            return Ok(());
        }
        // A client that sends a byte now and then must not hold its memory for ever.
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let slowest = Duration::from_secs((now / REQUEST_RATE_MIN) as u64);
        let deadline = (begun + REQUEST_TIME_MAX + slowest).min(Instant::now() + REQUEST_STALL);
        match &mut self.stalls {
            Some(stalls) => stalls.as_mut().reset(deadline),
            None => self.stalls = Some(Box::pin(sleep_until(deadline))),
        }

        if now > before && total > self.receiving.limit {
            self.receiving.refused.inc();
            return Err(Overload::new(RECEIVE_BYTES, self.receiving.limit).into());
        }
        if !is_within_caller_limit {
            self.receiving.refused.inc();
            return Err(self.claim.refusal(self.receiving.limit));
        }
        Ok(())
    }
}

impl Drop for Arriving {
    fn drop(&mut self) {
        self.receiving.bytes.fetch_sub(self.counted, Ordering::Relaxed);
    }
}

impl http_body::Body for Arriving {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(cx) {
            Poll::Ready(Some(Ok(frame))) => {
                if let Some(data) = frame.data_ref()
                    && let Err(overload) = self.arrived(data)
                {
                    return Poll::Ready(Some(Err(overload.into_status())));
                }
                Poll::Ready(Some(Ok(frame)))
            }
            Poll::Pending => match &mut self.stalls {
                Some(stalls) => stalls.as_mut().poll(cx).map(|()| {
                    let text = format!(
                        "a message was received only in part: the client sent nothing more of it for {REQUEST_STALL:?}, or sent it more slowly than {REQUEST_RATE_MIN} bytes per second"
                    );
                    Some(Err(ApiError::expired_while(text).into_status()))
                }),
                None => Poll::Pending,
            },
            other => other,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Finds the boundaries of messages in a body. Each begins with five bytes: a flag and its length.
#[derive(Default)]
struct MessageBoundaries {
    /// Bytes of the incomplete message.
    bytes: usize,
    header: [u8; 5],
    /// Bytes that the message will have with its header, once that is known.
    total: Option<usize>,
}

impl MessageBoundaries {
    /// For an HTTP body, which is one message without a header. That message never completes here; its bytes are
    /// released when the body is dropped.
    fn whole_body() -> Self {
        Self { total: Some(usize::MAX), ..Self::default() }
    }

    /// Consumes data, and returns whether it completed a message.
    fn advance(&mut self, mut data: &[u8]) -> bool {
        let mut whole = false;
        while !data.is_empty() {
            let wanted = self.total.unwrap_or(self.header.len()) - self.bytes;
            let (taken, rest) = data.split_at(wanted.min(data.len()));
            if self.total.is_none() {
                self.header[self.bytes..self.bytes + taken.len()].copy_from_slice(taken);
            }
            self.bytes += taken.len();
            data = rest;
            if self.total.is_none() && self.bytes == self.header.len() {
                let [_, length @ ..] = self.header;
                let length = usize::try_from(u32::from_be_bytes(length)).unwrap_or(usize::MAX);
                self.total = Some(self.header.len().saturating_add(length));
            }
            if self.total == Some(self.bytes) {
                *self = Self::default();
                whole = true;
            }
        }
        whole
    }
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use http_body_util::{BodyExt, StreamBody};
    use quorate_model::Reason;
    use tokio_util::sync::CancellationToken;
    use tonic::Code;
    use tonic::body::Body;

    use super::*;

    fn message(length: u32, sent: usize) -> Vec<u8> {
        let mut bytes = vec![0];
        bytes.extend(length.to_be_bytes());
        bytes.extend(vec![7; sent]);
        bytes
    }

    #[test]
    fn grpc_message_boundaries_are_found_at_any_chunk_size() {
        let whole = [message(3, 3), message(0, 0), message(300, 300), message(10, 4)].concat();
        for size in [1, 2, 5, 7, 100, whole.len()] {
            let mut cut = MessageBoundaries::default();
            for piece in whole.chunks(size) {
                cut.advance(piece);
            }
            assert_eq!(cut.bytes, 9, "in pieces of {size}");
        }
    }

    fn receiving() -> Arc<Receiving> {
        receiving_within(100)
    }

    fn receiving_within(limit: usize) -> Arc<Receiving> {
        let refused = IntCounter::new("refused", "Refusals.").expect("a valid name");
        Arc::new(Receiving { bytes: Arc::default(), limit, refused })
    }

    fn arriving(pieces: Vec<Vec<u8>>, receiving: &Arc<Receiving>) -> Arriving {
        let frames = stream::iter(pieces).map(|piece| Ok::<_, Status>(Frame::data(Bytes::from(piece))));
        let body = Body::new(StreamBody::new(frames.chain(stream::pending())));
        Arriving::new(
            Received::new(body, CancellationToken::new()),
            Arc::clone(receiving),
            &CallerLimit::default(),
            true,
            LastArrival::now(),
        )
    }

    #[tokio::test]
    async fn partially_received_messages_of_all_requests_share_one_byte_limit() {
        let receiving = receiving();
        // A message that arrives whole isn't counted here, whatever its size. Later limits decide whether it is
        // admitted.
        let mut whole = arriving(vec![message(1_000, 1_000)], &receiving);
        assert!(whole.frame().await.is_some_and(|frame| frame.is_ok()));
        let mut first = arriving(vec![message(1_000, 45), vec![7; 1]], &receiving);
        let mut second = arriving(vec![message(1_000, 45)], &receiving);
        assert!(first.frame().await.is_some_and(|frame| frame.is_ok()));
        assert!(second.frame().await.is_some_and(|frame| frame.is_ok()), "at the bound");
        let refused = first.frame().await.and_then(Result::err).expect("one past it");
        assert_eq!(quorate_broker::error::reason_of(&refused), Some(Reason::Overloaded));
        assert_eq!(receiving.refused.get(), 1);
        drop((first, second));
        assert_eq!(receiving.bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_partial_message_times_out_but_an_idle_stream_does_not() {
        let receiving = receiving();
        let mut stuck = arriving(vec![message(10, 3)], &receiving);
        assert!(stuck.frame().await.is_some_and(|frame| frame.is_ok()));
        let begun = Instant::now();
        let ended = stuck.frame().await.and_then(Result::err).expect("it ends");
        assert_eq!((begun.elapsed(), ended.code()), (REQUEST_STALL, Code::DeadlineExceeded));

        let trickle = stream::iter(0..).then(|_| async {
            tokio::time::sleep(REQUEST_STALL / 2).await;
            Ok::<_, Status>(Frame::data(Bytes::from_static(&[7])))
        });
        let head = stream::iter([Ok(Frame::data(Bytes::from(message(1_000, 3))))]);
        let trickle = Received::new(Body::new(StreamBody::new(head.chain(trickle))), CancellationToken::new());
        let mut slow =
            Arriving::new(trickle, Arc::clone(&receiving), &CallerLimit::default(), true, LastArrival::now());
        let begun = Instant::now();
        let ended = loop {
            if let Err(ended) = slow.frame().await.expect("it ends") {
                break ended;
            }
        };
        assert_eq!((begun.elapsed(), ended.code()), (REQUEST_TIME_MAX, Code::DeadlineExceeded));

        // A slow but steady message isn't ended: 8 MB arrive at 250 kB/s, one piece each second.
        let pieces = stream::iter(0..32).then(|_| async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            Ok::<_, Status>(Frame::data(Bytes::from(vec![7; 250_000])))
        });
        let head = stream::iter([Ok(Frame::data(Bytes::from(message(8_000_000, 0))))]);
        let pieces = Received::new(Body::new(StreamBody::new(head.chain(pieces))), CancellationToken::new());
        let whole =
            Arriving::new(pieces, receiving_within(usize::MAX), &CallerLimit::default(), true, LastArrival::now())
                .collect()
                .await
                .expect("it arrives");
        assert_eq!(whole.to_bytes().len(), 5 + 8_000_000);

        let mut silent = arriving(vec![message(10, 10)], &receiving);
        assert!(silent.frame().await.is_some_and(|frame| frame.is_ok()));
        assert!(tokio::time::timeout(Duration::from_secs(86_400), silent.frame()).await.is_err());
    }
}
