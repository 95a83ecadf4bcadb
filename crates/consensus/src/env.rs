//! [`Env`] abstracts the network, disk and wall clock, so that the same node runs in production and in deterministic
//! simulation (docs/design/builds.md). Timers use `tokio::time`, which the simulation drives. Randomness uses
//! `fastrand`, which the simulation seeds.

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use futures::Stream;
use futures::future::BoxFuture;
use futures::stream::{BoxStream, StreamExt};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use quorate_model::{FEATURE_LEVEL, NodeId};
use quorate_storage::{OpenError, Storage};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};

/// A bidirectional byte stream.
pub trait Io: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> Io for T {}

/// A boxed connection.
pub type BoxIo = Box<dyn Io>;

/// A listening socket and its incoming connections.
pub struct Listener {
    /// The local address, with the actual port if port 0 was requested.
    pub local_address: String,
    /// Accepted connections.
    pub incoming: BoxStream<'static, io::Result<Accepted>>,
}

/// An accepted connection.
pub struct Accepted {
    /// The byte stream.
    pub io: BoxIo,
    /// The remote address, if known. Per-address limits don't apply without it.
    pub from: Option<IpAddr>,
    /// The certificate (DER) that the remote side presented. Set when the handshake completes.
    pub certificate: PeerCertificate,
}

/// A cell that receives the remote side's certificate, or `None`, after the handshake. It stays empty without TLS.
pub type PeerCertificate = Arc<OnceLock<Option<Vec<u8>>>>;

/// The node named in a connection's certificate. Stored in the extensions of every request on that connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertifiedNode(pub NodeId);

impl Accepted {
    /// A connection from which no certificate is expected.
    pub fn new(io: BoxIo, from: Option<IpAddr>) -> Self {
        Self { io, from, certificate: PeerCertificate::default() }
    }
}

/// A node's access to the network, the disk and the wall clock.
pub trait Env: Send + Sync + 'static {
    /// Binds `address` (`host:port`).
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>>;
    /// Connects to `address` (`host:port`).
    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>>;
    /// Connects to a node's peer listener. The node's id is known unless this node is about to join. The connection is
    /// encrypted once both nodes have certificates.
    fn connect_to_node(&self, address: &str, _node: Option<NodeId>) -> BoxFuture<'static, io::Result<BoxIo>> {
        self.connect(address)
    }
    /// Whether connections between nodes can be encrypted. Simulated ones are not.
    fn has_tls(&self) -> bool {
        false
    }
    /// Milliseconds since the Unix epoch. Stamped into commands, never used for safety.
    fn wall_clock_ms(&self) -> u64;
    /// Milliseconds since the Unix epoch by this machine's own clock, even if it differs from those of other nodes.
    fn own_clock_ms(&self) -> u64 {
        self.wall_clock_ms()
    }
    /// Whether the time is uncertain, because the nodes' clocks disagree or too few of them are known.
    fn is_time_uncertain(&self) -> bool {
        false
    }
    /// The time on which a majority of the clocks agreed, advanced to now. `None` if there was no agreement yet.
    fn agreed_time_ms(&self) -> Option<u64> {
        None
    }
    /// Records another node's own clock and its majority time, from a heartbeat. 0 means not reported.
    fn record_peer_clock(&self, _node: u64, _clock_ms: u64, _agreed_ms: u64) {}
    /// Sets the other nodes of the cluster.
    fn set_other_nodes(&self, _nodes: &BTreeSet<u64>) {}
    /// Opens the database of this node.
    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>>;
    /// The newest feature level that this node supports. The simulation lowers it to imitate an older version.
    fn feature_level(&self) -> u32 {
        FEATURE_LEVEL
    }
    /// Size and free space of the file system that holds `data_dir`, if known.
    fn disk_space(&self, _data_dir: &Path) -> Option<DiskSpace> {
        None
    }
}

/// Size and free space of a file system.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    /// Total size in bytes.
    pub total: u64,
    /// Bytes available to this process.
    pub free: u64,
    /// The setting `storage.max_reserve_bytes`. `None` stands for its default.
    pub max_reserve: Option<u64>,
}

impl DiskSpace {
    /// The reserve of a disk of up to 5 GiB, and the least that can be configured.
    pub const MIN_RESERVE: u64 = 256 << 20;
    /// The reserve of a disk of 40 GiB or more.
    pub const MAX_RESERVE: u64 = 2 << 30;

    /// The bytes that a node keeps free for its memtables, writes in flight and a restart: a twentieth of the disk,
    /// from 256 MiB to `max_reserve`, and at most a third of a small disk.
    #[must_use]
    pub fn reserve(&self) -> u64 {
        (self.total / 20).min(self.max_reserve.unwrap_or(Self::MAX_RESERVE)).max(Self::MIN_RESERVE).min(self.total / 3)
    }
}

/// Timeouts by which a channel detects a dead peer, and its flow control.
#[derive(Clone, Copy, Debug)]
pub struct ChannelSettings {
    /// Longest time to establish a connection.
    pub connect_timeout: Duration,
    /// Interval of HTTP/2 pings, also while idle. Without them a broken link is never detected.
    pub keepalive_interval: Duration,
    /// How long a ping may stay unanswered.
    pub keepalive_timeout: Duration,
    /// Bytes of one response that may arrive before they are read.
    pub stream_window_bytes: u32,
    /// Unread bytes of all responses on the connection. At this limit, they all wait.
    pub connection_window_bytes: u32,
}

impl Default for ChannelSettings {
    fn default() -> Self {
        Self {
            connect_timeout: Duration::from_secs(1),
            keepalive_interval: Duration::from_secs(1),
            keepalive_timeout: Duration::from_millis(1500),
            stream_window_bytes: STREAM_WINDOW_BYTES,
            connection_window_bytes: CONNECTION_WINDOW_BYTES,
        }
    }
}

/// How long HTTP/2 remembers a cancelled call. A late response to it is then ignored instead of failing the connection.
/// HTTP/2 measures this with the system clock, so it must also be longer than the real duration of a simulated run.
const RESET_MEMORY: Duration = Duration::from_secs(60);
const RESET_MEMORY_STREAMS: usize = 1024;

/// Minimum time between a failed dial and the next. Requests that search for a leader would otherwise dial a dead node
/// thousands of times a second.
pub const REDIAL_PAUSE: Duration = Duration::from_millis(100);

const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// A lazily connecting channel through `env` to the peer listener of a node at `address` (`host:port`).
///
/// # Errors
/// If `address` isn't a valid authority.
pub fn channel(
    env: &Arc<dyn Env>,
    address: &str,
    node: Option<NodeId>,
    settings: ChannelSettings,
) -> Result<Channel, tonic::transport::Error> {
    let dialer =
        Arc::new(Dialer { env: Arc::clone(env), address: address.to_owned(), node, failed_at: Mutex::default() });
    Ok(Endpoint::from_shared(format!("http://{address}"))?
        .connect_timeout(settings.connect_timeout)
        .http2_keep_alive_interval(settings.keepalive_interval)
        .keep_alive_timeout(settings.keepalive_timeout)
        .keep_alive_while_idle(true)
        .http2_reset_stream_duration(RESET_MEMORY)
        .http2_max_concurrent_reset_streams(RESET_MEMORY_STREAMS)
        .initial_stream_window_size(settings.stream_window_bytes)
        .initial_connection_window_size(settings.connection_window_bytes)
        .connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
            let dialer = Arc::clone(&dialer);
            async move { dialer.dial().await.map(TokioIo::new) }
        })))
}

/// Connects to one address, and fails fast for `REDIAL_PAUSE` after a failure.
struct Dialer {
    env: Arc<dyn Env>,
    address: String,
    node: Option<NodeId>,
    failed_at: Mutex<Option<Instant>>,
}

impl Dialer {
    async fn dial(&self) -> io::Result<BoxIo> {
        if self.failed_at.lock().is_some_and(|at| at.elapsed() < REDIAL_PAUSE) {
            let detail = format!("{} could not be reached a moment ago", self.address);
            return Err(io::Error::new(io::ErrorKind::ConnectionRefused, detail));
        }
        let mut dial = Dial { dialer: self, has_connected: false };
        let connection = self.env.connect_to_node(&self.address, self.node).await;
        dial.has_connected = connection.is_ok();
        connection
    }
}

/// Records the outcome of a dial when it is dropped. The pause thus also follows a dial that a timeout has cancelled,
/// and the calls that waited behind it don't each wait for a timeout of their own.
struct Dial<'a> {
    dialer: &'a Dialer,
    has_connected: bool,
}

impl Drop for Dial<'_> {
    fn drop(&mut self) {
        *self.dialer.failed_at.lock() = (!self.has_connected).then(Instant::now);
    }
}

/// Adapts a listener for tonic's server.
pub fn serve_incoming(listener: Listener) -> impl Stream<Item = io::Result<ServerIo>> + Send + 'static {
    listener.incoming.map(|accepted| accepted.map(|accepted| ServerIo(accepted.io)))
}

/// An accepted connection that implements tonic's `Connected`.
pub struct ServerIo(BoxIo);

impl Connected for ServerIo {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for ServerIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }
}

impl AsyncWrite for ServerIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use futures::FutureExt;
    use tonic::codegen::Service as _;

    use super::*;

    /// Refuses every connection, or never answers. It counts the attempts.
    #[derive(Default)]
    struct RefusingEnv {
        dialed: AtomicUsize,
        is_silent: bool,
    }

    impl Env for RefusingEnv {
        fn listen(&self, _: &str) -> BoxFuture<'static, io::Result<Listener>> {
            unreachable!("nobody listens")
        }

        fn connect(&self, _: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
            self.dialed.fetch_add(1, Ordering::Relaxed);
            if self.is_silent {
                return std::future::pending().boxed();
            }
            std::future::ready(Err(io::ErrorKind::ConnectionRefused.into())).boxed()
        }

        fn wall_clock_ms(&self) -> u64 {
            0
        }

        fn open_storage(&self, _: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
            unreachable!("there is no storage")
        }
    }

    #[tokio::test(start_paused = true)]
    async fn redials_to_a_dead_node_are_rate_limited() {
        let refusing = Arc::new(RefusingEnv::default());
        let env: Arc<dyn Env> = Arc::clone(&refusing) as _;
        let mut channel = channel(&env, "nowhere:1", None, ChannelSettings::default()).unwrap();
        for _ in 0..1000 {
            futures::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            channel.call(http::Request::new(tonic::body::Body::empty())).await.unwrap_err();
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        let dialed = refusing.dialed.load(Ordering::Relaxed);
        assert!((5..=10).contains(&dialed), "{dialed} times within a second");
    }

    #[tokio::test(start_paused = true)]
    async fn calls_that_wait_for_a_silent_node_share_one_timeout() {
        let silent = Arc::new(RefusingEnv { is_silent: true, ..RefusingEnv::default() });
        let env: Arc<dyn Env> = Arc::clone(&silent) as _;
        let channel = channel(&env, "nowhere:1", None, ChannelSettings::default()).unwrap();
        let call = async |mut channel: Channel| {
            futures::future::poll_fn(|cx| channel.poll_ready(cx)).await.unwrap();
            channel.call(http::Request::new(tonic::body::Body::empty())).await.unwrap_err();
        };
        let began = Instant::now();
        futures::future::join_all((0..40).map(|_| call(channel.clone()))).await;
        assert_eq!(silent.dialed.load(Ordering::Relaxed), 1);
        assert!(began.elapsed() < 2 * ChannelSettings::default().connect_timeout);
    }
}
