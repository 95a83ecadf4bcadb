//! Writes to a [`Guarded`] connection, and closes it without losing the last responses.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use super::Guarded;
use crate::platform::limits::{LINGER_SILENCE, LINGER_TIME};

impl Guarded {
    /// Fails if the connection must close. Reads usually notice that. But until the client's first byte has arrived, a
    /// write may wait for that byte while no read is pending.
    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if self.received_bytes > 0 {
            return Ok(());
        }
        match self.poll_end(cx) {
            Poll::Ready(end) => Err(end),
            Poll::Pending => Ok(()),
        }
    }
}

impl AsyncWrite for Guarded {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.io).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.check(cx)?;
        Pin::new(&mut self.io).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.io).poll_flush(cx)
    }

    /// Closes this side, and discards what an HTTP/2 client still sends. The kernel would answer that with a reset, and
    /// the client would lose the last responses.
    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.closed_at.is_none() {
            ready!(Pin::new(&mut self.io).poll_shutdown(cx))?;
            self.next_check.as_mut().reset(Instant::now() + LINGER_SILENCE);
        }
        let latest = *self.closed_at.get_or_insert_with(Instant::now) + LINGER_TIME;
        let mut discarded = [0; 4 << 10];
        while self.head.is_http2()
            && self.cut.as_mut().poll(cx).is_pending()
            && self.next_check.as_mut().poll(cx).is_pending()
        {
            let mut buffer = ReadBuf::new(&mut discarded);
            if ready!(Pin::new(&mut self.io).poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                break;
            }
            self.next_check.as_mut().reset(latest.min(Instant::now() + LINGER_SILENCE));
        }
        Poll::Ready(Ok(()))
    }
}
