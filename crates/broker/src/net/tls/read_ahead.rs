//! [`ReadAhead`]: saves system calls below TLS, which reads only 4 KiB at a time.

use std::io;
use std::ops::Range;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, ReadBuf};

/// The most bytes read from a connection at once.
pub(crate) const READ_AHEAD_BYTES: usize = 64 << 10;

/// A read buffer that exists only while data arrives in bulk, so that idle connections take no memory for it.
#[derive(Default)]
pub(super) struct ReadAhead {
    buffer: Vec<u8>,
    unread: Range<usize>,
    /// Whether the last read from the connection filled its buffer, so that more is probably waiting.
    expects_more: bool,
}

impl ReadAhead {
    pub(super) fn poll_read(
        &mut self,
        io: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        out: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.unread.is_empty() && !std::mem::take(&mut self.expects_more) {
            self.buffer = Vec::new();
            ready!(Pin::new(io).poll_read(cx, out))?;
            self.expects_more = out.remaining() == 0;
            return Poll::Ready(Ok(()));
        }
        if self.unread.is_empty() {
            let mut buffer = std::mem::take(&mut self.buffer);
            buffer.resize(READ_AHEAD_BYTES, 0);
            let mut read = ReadBuf::new(&mut buffer);
            ready!(Pin::new(io).poll_read(cx, &mut read))?;
            self.unread = 0..read.filled().len();
            self.expects_more = read.remaining() == 0;
            self.buffer = buffer;
        }
        let end = self.unread.end.min(self.unread.start + out.remaining());
        out.put_slice(&self.buffer[self.unread.start..end]);
        self.unread.start = end;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use futures::task::noop_waker_ref;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test]
    async fn bytes_arrive_in_order_and_an_idle_connection_keeps_no_buffer() {
        let (mut sender, mut io) = tokio::io::duplex(1 << 20);
        let mut ahead = ReadAhead::default();
        let mut random = fastrand::Rng::with_seed(1);
        for length in [1, 4096, 4097, 4096 + READ_AHEAD_BYTES, 200_000] {
            let mut sent = vec![0; length];
            let mut received = Vec::new();
            random.fill(&mut sent);
            sender.write_all(&sent).await.unwrap();
            loop {
                let mut chunk = [0; 4096];
                let mut out = ReadBuf::new(&mut chunk);
                if ahead.poll_read(&mut io, &mut Context::from_waker(noop_waker_ref()), &mut out).is_pending() {
                    break;
                }
                received.extend_from_slice(out.filled());
            }
            assert!(received == sent, "{length} bytes");
            assert_eq!(ahead.buffer.capacity(), 0, "after {length} bytes");
        }
    }
}
