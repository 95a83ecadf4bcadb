//! Writes a connection's responses in the order of their requests.

use std::time::Duration;

use bytes::{Buf, Bytes};
use futures::future::BoxFuture;
use futures::stream::FuturesOrdered;
use futures::{FutureExt, StreamExt};
use quorate_broker::limits::{REQUEST_RATE_MIN, STREAM_STALL};
use quorate_kafka_wire::Frame;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, timeout_at};

use super::closing::Closing;
use crate::call::Guards;

/// A future that resolves to the reply to a request that is being executed.
pub(super) type PendingReply = BoxFuture<'static, Reply>;

/// The outcome of a request.
pub(super) struct Reply {
    pub(super) content: Content,
    /// The request's memory reservations and permits, which are released once the content is written.
    pub(super) guards: Guards,
}

/// The content of the reply to a request.
pub(super) enum Content {
    Response(Frame),
    /// The server's message in a SASL exchange outside of Kafka's requests.
    Token(Bytes),
    /// No response is sent, because the request is a Produce with `acks=0`.
    Nothing,
    Close(Closing),
}

/// Writes replies until the queue is closed and empty. Responses that are ready at the same time are sent in one write.
pub(super) async fn write<W: AsyncWrite + Unpin>(
    io: &mut W,
    mut queue: UnboundedReceiver<PendingReply>,
) -> Result<(), Closing> {
    let mut pending: FuturesOrdered<PendingReply> = FuturesOrdered::new();
    loop {
        let mut next = tokio::select! {
            biased;
            Some(reply) = queue.recv() => {
                pending.push_back(reply);
                continue;
            }
            Some(reply) = pending.next() => Some(reply),
            else => return Ok(()),
        };

        // Join all responses that are ready, up to a reply that is a SASL token or closes the connection.
        let mut frames = None::<Frame>;
        let mut held = Vec::new();
        let mut last = Content::Nothing;
        while let Some(Reply { content, guards }) = next {
            held.push(guards);
            match (content, &mut frames) {
                (Content::Response(frame), Some(frames)) => frames.append(frame),
                (Content::Response(frame), None) => frames = Some(frame),
                (Content::Nothing, _) => {}
                (other, _) => {
                    last = other;
                    break;
                }
            }
            next = pending.next().now_or_never().flatten();
        }

        if let Some(frames) = frames {
            send(io, frames).await?;
        }
        match last {
            Content::Token(token) => {
                let length = u32::try_from(token.len()).unwrap_or(u32::MAX).to_be_bytes();
                send(io, length.chain(token)).await?;
            }
            Content::Close(closing) => return Err(closing),
            Content::Response(_) | Content::Nothing => {}
        }
    }
}

async fn send<W: AsyncWrite + Unpin>(io: &mut W, mut bytes: impl Buf) -> Result<(), Closing> {
    // The whole response has a deadline, so that a client that reads a byte now and then can't hold its memory for
    // ever.
    let done_by = Instant::now() + STREAM_STALL + Duration::from_secs((bytes.remaining() / REQUEST_RATE_MIN) as u64);
    let deadline = || done_by.min(Instant::now() + STREAM_STALL);
    while bytes.has_remaining() {
        let written = timeout_at(deadline(), io.write_buf(&mut bytes)).await.map_err(|_| Closing::SlowReader)?;
        if !matches!(written, Ok(1..)) {
            return Err(Closing::Client);
        }
    }
    timeout_at(deadline(), io.flush()).await.map_err(|_| Closing::SlowReader)?.map_err(|_| Closing::Client)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::sync::mpsc::unbounded_channel;

    use super::*;
    use quorate_kafka_wire::client::Client;
    use quorate_kafka_wire::encode_response;
    use quorate_kafka_wire::messages::{ProduceRequest, ProduceResponse};

    fn after(seconds: u64, content: Content) -> PendingReply {
        let reply = Reply { content, guards: Vec::new() };
        tokio::time::sleep(Duration::from_secs(seconds)).map(|()| reply).boxed()
    }

    fn response(number: i32) -> Content {
        Content::Response(encode_response::<ProduceRequest>(9, number, &ProduceResponse::default()))
    }

    #[tokio::test(start_paused = true)]
    async fn responses_are_written_in_request_order_until_a_reply_closes_the_connection() {
        let (near, mut far) = tokio::io::duplex(1 << 10);
        let (replies, queue) = unbounded_channel();
        let failed = Content::Close(Closing::ProduceFailed);
        for (seconds, content) in [(3, response(1)), (1, Content::Nothing), (2, response(3)), (0, failed)] {
            replies.send(after(seconds, content)).ok().unwrap();
        }
        replies.send(after(0, response(5))).ok().unwrap();
        assert!(matches!(write(&mut far, queue).await, Err(Closing::ProduceFailed)));
        drop(far);
        let mut client = Client::new(near);
        let mut numbers = Vec::new();
        while let Ok((number, _)) = client.receive_numbered::<ProduceRequest>(9).await {
            numbers.push(number);
        }
        assert_eq!(numbers, [1, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_that_does_not_read_loses_its_connection() {
        let (_near, mut far) = tokio::io::duplex(4);
        let (replies, queue) = unbounded_channel();
        replies.send(after(0, response(1))).ok().unwrap();
        assert!(matches!(write(&mut far, queue).await, Err(Closing::SlowReader)));
    }
}
