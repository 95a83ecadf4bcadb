//! [`Pulse`]: ends a connection to a frozen node sooner than its keepalive would, and with it all of its streams.
//!
//! A cluster map that calls a node unreachable is no proof, because the node that sent it may be the one that is cut
//! off. So the client asks the node itself, and ends the connection only if nothing at all arrives.

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::task::AtomicWaker;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tonic::transport::Channel;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::BoxIo;

/// How long a node that its peers can't reach may stay silent.
const SILENCE_MAX: Duration = Duration::from_millis(250);

/// After that time, the connection's task gets this long to read, in case it was this process that didn't run.
const LAST_READ_TIME: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(super) struct Pulse {
    was_heard: AtomicBool,
    is_cut: AtomicBool,
    reader: AtomicWaker,
}

impl Pulse {
    pub(super) fn monitor(self: &Arc<Self>, stream: BoxIo) -> MonitoredIo {
        MonitoredIo { stream, pulse: Arc::clone(self) }
    }

    /// Probes the node. If it falls silent before it answers, cuts the connection and returns true.
    pub(super) async fn cut_if_silent(&self, channel: Channel) -> bool {
        let mut health = HealthClient::new(channel);
        let mut probe = pin!(health.check(HealthCheckRequest::default()));
        self.was_heard.store(true, Ordering::Relaxed);
        // Other bytes only extend the wait, because the node may have sent them before it froze.
        while self.was_heard.swap(false, Ordering::Relaxed) {
            if tokio::time::timeout(SILENCE_MAX, &mut probe).await.is_ok() {
                return false;
            }
            tokio::time::sleep(LAST_READ_TIME).await;
        }
        self.is_cut.store(true, Ordering::Release);
        self.reader.wake();
        true
    }
}

/// A byte stream that reports its reads to a [`Pulse`], and fails once that is cut.
pub(super) struct MonitoredIo {
    stream: BoxIo,
    pulse: Arc<Pulse>,
}

impl AsyncRead for MonitoredIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let read = Pin::new(&mut self.stream).poll_read(cx, buffer);
        if read.is_ready() {
            self.pulse.was_heard.store(true, Ordering::Relaxed);
            return read;
        }
        self.pulse.reader.register(cx.waker());
        if self.pulse.is_cut.load(Ordering::Acquire) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the node doesn't answer")));
        }
        Poll::Pending
    }
}

impl AsyncWrite for MonitoredIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
