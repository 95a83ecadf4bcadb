//! [`Frames`]: reads a connection's requests, each a length of four bytes and that many bytes.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use quorate_broker::limits::{REQUEST_RATE_MIN, REQUEST_STALL, REQUEST_TIME_MAX};
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};

use super::closing::Closing;

/// The largest request.
pub(super) const FRAME_BYTES_MAX: usize = 20 << 20;

/// The size of a connection's read buffer.
pub(super) const BUFFER_BYTES: usize = 16 << 10;

/// The reading side of a connection.
pub(super) struct Frames<R> {
    io: R,
    /// Bytes that have been read from the connection, but aren't part of a returned frame yet.
    buffer: BytesMut,
    has_ended: bool,
}

impl<R: AsyncRead + Unpin> Frames<R> {
    /// Creates the reader. `peeked` is the first byte of the stream, if it was read already to detect the protocol.
    pub(super) fn new(io: R, peeked: Option<u8>) -> Self {
        let mut buffer = BytesMut::with_capacity(BUFFER_BYTES);
        buffer.extend(peeked);
        Self { io, buffer, has_ended: false }
    }

    /// Waits for the first byte of the next frame.
    pub(super) async fn begin(&mut self, deadline: Instant) -> Result<(), Closing> {
        timeout_at(deadline, self.fill(1)).await.unwrap_or(Err(Closing::Idle))
    }

    /// Reads the length of a frame that has begun.
    pub(super) async fn length(&mut self, limit: usize) -> Result<usize, Closing> {
        timeout_at(Instant::now() + REQUEST_STALL, self.fill(4)).await.unwrap_or(Err(Closing::SlowRequest))?;
        let bytes = self.buffer.get_u32() as usize;
        if bytes > limit { Err(Closing::TooLarge { bytes, limit }) } else { Ok(bytes) }
    }

    /// Reads a frame's content into an allocation of its own, so that its slices keep no other request in memory.
    pub(super) async fn content(&mut self, length: usize) -> Result<Bytes, Closing> {
        let mut frame = Vec::with_capacity(length);
        let buffered = length.min(self.buffer.len());
        frame.extend_from_slice(&self.buffer[..buffered]);
        self.buffer.advance(buffered);
        let begun = Instant::now();
        while frame.len() < length {
            // The deadline grows only with the bytes received, so that a client that sends a byte now and then can't
            // keep its memory reservation for ever.
            let earned = Duration::from_secs((frame.len() / REQUEST_RATE_MIN) as u64);
            let deadline = (begun + REQUEST_TIME_MAX + earned).min(Instant::now() + REQUEST_STALL);
            let missing = length - frame.len();
            match timeout_at(deadline, self.io.read_buf(&mut (&mut frame).limit(missing))).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Err(Closing::Client),
                Err(_) => return Err(Closing::SlowRequest),
            }
        }
        Ok(frame.into())
    }

    /// Resolves when the client has closed the connection. To notice that, it reads further requests into the buffer,
    /// where they stay; if they fill the buffer, it never resolves. The future may be dropped without losing bytes.
    pub(super) async fn ended(&mut self) {
        if self.fill(BUFFER_BYTES).await.is_ok() {
            std::future::pending::<()>().await;
        }
    }

    /// Reads until the client closes the connection.
    pub(super) async fn discard(&mut self) {
        while self.fill(self.buffer.len() + 1).await.is_ok() {
            self.buffer.clear();
        }
    }

    async fn fill(&mut self, bytes: usize) -> Result<(), Closing> {
        while self.buffer.len() < bytes {
            if self.has_ended {
                return Err(Closing::Client);
            }
            self.buffer.reserve(BUFFER_BYTES.max(bytes) - self.buffer.len());
            self.has_ended = !matches!(self.io.read_buf(&mut self.buffer).await, Ok(1..));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::io::AsyncWriteExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn frames_are_read_whole_from_pieces_of_any_size_and_after_the_client_has_closed() {
        let mut random = fastrand::Rng::with_seed(1);
        let lengths = [0, 1, BUFFER_BYTES - 4, BUFFER_BYTES, 3 * BUFFER_BYTES + 1, 10];
        let sent = lengths.map(|length| std::iter::repeat_with(|| random.u8(..)).take(length).collect::<Vec<_>>());
        let framed = |frame: &Vec<u8>| [&u32::try_from(frame.len()).unwrap().to_be_bytes()[..], frame].concat();
        let stream: Vec<u8> = sent.iter().flat_map(framed).collect();
        for piece in [3, 1_000, stream.len()] {
            let (mut client, io) = tokio::io::duplex(piece);
            let mut frames = Frames::new(io, Some(stream[0]));
            let writing = async {
                client.write_all(&stream[1..]).await.unwrap();
                drop(client);
            };
            let reading = async {
                for (index, frame) in sent.iter().enumerate() {
                    if index == sent.len() - 1 {
                        frames.ended().await;
                    }
                    let length = frames.length(FRAME_BYTES_MAX).await.unwrap();
                    assert!(frames.content(length).await.unwrap() == frame, "frame {index}, pieces of {piece}");
                }
                assert!(matches!(frames.begin(Instant::now() + REQUEST_STALL).await, Err(Closing::Client)));
            };
            tokio::join!(writing, reading);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_stalls_or_trickles_ends_its_connection() {
        for (pause, ends_after) in [(2 * REQUEST_STALL, REQUEST_STALL), (REQUEST_STALL * 7 / 10, REQUEST_TIME_MAX)] {
            let (mut client, io) = tokio::io::duplex(64);
            tokio::spawn(async move {
                while client.write_all(&[0]).await.is_ok() {
                    tokio::time::sleep(pause).await;
                }
            });
            let begun = Instant::now();
            assert!(matches!(Frames::new(io, None).content(1_000).await, Err(Closing::SlowRequest)));
            assert_eq!(begun.elapsed().as_secs(), ends_after.as_secs());
        }
    }
}
