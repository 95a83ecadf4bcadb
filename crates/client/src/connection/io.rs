//! The byte streams that carry HTTP/2: TCP by default, replaceable by TLS, a Unix socket or a simulated network.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, lookup_host};

/// A byte stream to a node.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A byte stream of any kind.
pub type BoxIo = Box<dyn Io>;

/// Opens a byte stream to `host:port`. The client applies its own connect timeout around it.
pub type Connector = Arc<dyn Fn(String) -> BoxFuture<'static, io::Result<BoxIo>> + Send + Sync>;

/// The most unsent bytes that the kernel buffers for a connection. The limit is small because a keepalive ping waits
/// behind these bytes and one HTTP/2 frame of up to 64 KiB, and must not time out on a slow link.
#[cfg(target_os = "linux")]
const UNSENT_BYTES: u32 = 16 << 10;

#[cfg(target_os = "linux")]
fn keep_queue_short(stream: &TcpStream) -> io::Result<()> {
    socket2::SockRef::from(stream).set_tcp_notsent_lowat(UNSENT_BYTES)
}

#[cfg(not(target_os = "linux"))]
fn keep_queue_short(_: &TcpStream) -> io::Result<()> {
    Ok(())
}

/// Returns the default connector: plain TCP without Nagle's delay, because the client batches messages itself.
#[must_use]
pub fn tcp_connector() -> Connector {
    observed_tcp_connector(|_| ())
}

pub(crate) fn observed_tcp_connector(observer: fn(&TcpStream)) -> Connector {
    Arc::new(move |address| {
        Box::pin(async move {
            // A failed lookup of a host name has no `ErrorKind` of its own. As `NotFound`, it tells the client that
            // there is no node at this address.
            let unknown = |error: io::Error| io::Error::new(io::ErrorKind::NotFound, error.to_string());
            let found: Vec<SocketAddr> = lookup_host(address).await.map_err(unknown)?.collect();
            let stream = TcpStream::connect(&found[..]).await?;
            observer(&stream);
            stream.set_nodelay(true)?;
            keep_queue_short(&stream)?;
            Ok(Box::new(stream) as BoxIo)
        })
    })
}
