//! Decompresses the messages of a gRPC request, within the node's memory and without blocking its thread.

use std::io::Read;

use bytes::{Buf, Bytes, BytesMut};
use flate2::bufread::GzDecoder;
use futures::stream;
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use quorate_broker::ApiError;
use quorate_broker::grpc::UnknownCaller;
use quorate_broker::limits::{PUBLISH_MESSAGE_BYTES, UNKNOWN_CALLER_BYTES};
use quorate_model::Reason;
use tonic::Status;
use tonic::body::Body;

use super::{Charge, too_large};

/// A gRPC message begins with a flag that says whether it is compressed, and its length.
const HEADER_BYTES: usize = 5;

/// Bytes that are decompressed before other tasks may run.
const STEP_BYTES: u64 = 256 << 10;

/// Turns a body whose messages may be compressed into one whose messages aren't.
pub(super) fn decompressed(body: Body, charge: Charge, unknown: Option<UnknownCaller>) -> Body {
    let messages = Messages { body, received: BytesMut::new(), charge, unknown };
    Body::new(StreamBody::new(stream::try_unfold(messages, |mut messages| async move {
        Ok::<_, Status>(messages.next().await?.map(|message| (Frame::data(message), messages)))
    })))
}

struct Messages {
    body: Body,
    received: BytesMut,
    charge: Charge,
    unknown: Option<UnknownCaller>,
}

impl Messages {
    /// The next message with its header.
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if !self.receive(HEADER_BYTES).await? {
            return Ok(None);
        }
        let length = (&self.received[1..]).get_u32() as usize;
        if length > PUBLISH_MESSAGE_BYTES {
            return Err(too_large("encoded", PUBLISH_MESSAGE_BYTES));
        }
        if let Some(caller) = self.unknown.take_if(|_| self.received[0] == 1 || length > UNKNOWN_CALLER_BYTES) {
            caller.authenticate().await?;
        }
        self.receive(HEADER_BYTES + length).await?;
        let message = self.received.split_to(HEADER_BYTES + length).freeze();
        if length as u64 > STEP_BYTES {
            // Copy the remaining bytes, because they would otherwise keep the large message's buffer in memory.
            self.received = BytesMut::from(&self.received[..]);
        }
        if message[0] != 1 {
            return Ok(Some(message));
        }

        let decompressed = self.decompress(&message[HEADER_BYTES..]).await;
        // Release the memory of the decompression. From here on, the scanner's own charge counts the message.
        self.charge.set(0)?;
        decompressed.map(Some)
    }

    /// Waits until this many bytes are buffered. Returns false if the body has ended with an empty buffer.
    async fn receive(&mut self, bytes: usize) -> Result<bool, Status> {
        while self.received.len() < bytes {
            match self.body.frame().await.transpose()? {
                Some(frame) => self.received.extend_from_slice(frame.data_ref().map_or(&[], |data| data)),
                None if self.received.is_empty() => return Ok(false),
                None => return Err(unreadable(&"it ends within a message")),
            }
        }
        Ok(true)
    }

    async fn decompress(&mut self, compressed: &[u8]) -> Result<Bytes, Status> {
        let mut decoder = GzDecoder::new(compressed);
        let mut message = vec![0; HEADER_BYTES];
        loop {
            let read =
                decoder.by_ref().take(STEP_BYTES).read_to_end(&mut message).map_err(|error| unreadable(&error))?;
            let length = message.len() - HEADER_BYTES;
            if length > PUBLISH_MESSAGE_BYTES {
                return Err(too_large("decompressed", PUBLISH_MESSAGE_BYTES));
            }
            if (read as u64) < STEP_BYTES {
                message[1..HEADER_BYTES].copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
                return Ok(message.into());
            }
            self.charge.set(compressed.len() + length)?;
            tokio::task::yield_now().await;
        }
    }
}

fn unreadable(why: &dyn std::fmt::Display) -> Status {
    ApiError::new(Reason::InvalidArgument, format!("the compressed request can't be read: {why}")).into_status()
}
