//! Limits the number, idle time and age of connections, and closes them. The underlying server does neither: it drops a
//! connection only when the other side closes it.

mod address_list;
mod http1;
mod protocol;
mod slots;
mod writing;

use std::collections::BTreeMap;
use std::future::Future;
use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use quorate_consensus::env::PeerCertificate;
use quorate_consensus::{Accepted, BoxIo, Listener};
use quorate_model::NodeId;
use quorate_model::access::{CallerName, QuotaScope};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard, WaitForCancellationFutureOwned};
use tonic::transport::server::Connected;
use tracing::debug;

use self::address_list::AddressLists;
use self::http1::HeadLimit;
use self::slots::Slot;
use super::tls::clients::CertificateHolder;
use crate::platform::limits::{PREFACE_TIME, STREAM_STALL};
use crate::platform::settings::push_policy::Network;

pub use self::protocol::{Acceptor, Unguarded};

/// Limits on one listener's connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The most concurrent connections.
    pub total: usize,
    /// The most concurrent connections from one address.
    pub per_address: usize,
    /// How long a connection may be without requests; `None`: no limit.
    pub idle: Option<Duration>,
    /// The maximum age of a connection; `None`: no limit. A connection with a subscriber is exempt, because its
    /// in-flight messages would be redelivered.
    pub age: Option<Duration>,
}

/// Applies `limits` to a listener. An excess connection is closed at once, and `refused` gets the name of the limit.
/// Cancelling `cut` closes all connections.
pub fn guarded(
    listener: Listener,
    limits: ConnectionLimits,
    cut: CancellationToken,
    refused: impl Fn(&'static str) + Send + Sync + 'static,
) -> impl Stream<Item = io::Result<Guarded>> + Send {
    let acceptor = Acceptor::new(limits, cut, refused);
    let admitted = move |accepted: io::Result<Accepted>| {
        std::future::ready(accepted.map(|accepted| acceptor.admit(accepted)).transpose())
    };
    listener.incoming.filter_map(admitted)
}

/// Whether a client's address is one of this machine's loopback addresses.
#[must_use]
pub fn is_loopback(address: Option<IpAddr>) -> bool {
    address.is_some_and(|address| address.to_canonical().is_loopback())
}

/// Whether a secured cluster accepts plaintext from this address: from loopback, and from proxies that terminate TLS.
#[must_use]
pub fn may_use_plaintext(address: Option<IpAddr>, trusted_proxies: &[Network]) -> bool {
    is_loopback(address) || address.is_some_and(|address| trusted_proxies.iter().any(|proxy| proxy.contains(address)))
}

/// State shared between a connection and its requests. Every request carries it in its extensions.
#[derive(Clone)]
pub struct Connection {
    number: u64,
    from: Option<IpAddr>,
    certificate: PeerCertificate,
    /// The cluster node that the certificate belongs to, once identified.
    node: Arc<OnceLock<NodeId>>,
    /// Set by the first call of [`Connection::is_first_check`].
    first_check: Arc<OnceLock<()>>,
    /// The caller that the certificate names. It is parsed on first use.
    client: Arc<OnceLock<Option<CertificateHolder>>>,
    /// Cancelling this token closes the connection. It is also cancelled when the connection ends for another reason.
    end: CancellationToken,
    activity: Arc<Mutex<OpenRequests>>,
    /// The connection quotas that this connection counts against.
    counted: Arc<Mutex<BTreeMap<QuotaScope, Box<dyn Send>>>>,
}

struct OpenRequests {
    open: u32,
    /// How many of the open requests are streams, including those of subscribers.
    streams: u32,
    /// How many of the open requests are subscriber streams.
    subscribers: u32,
    next_request: u64,
    /// The numbers of request bodies that have begun and that have ended. A body may outlast its response.
    bodies: (u64, u64),
    /// When the last request ended, which is the start of the idle time.
    last_end: Instant,
    /// Per request, since when its last response chunk has been waiting to be sent. The entry is removed when the
    /// connection polls for more.
    response_queued: BTreeMap<u64, Instant>,
}

/// How long a request lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RequestKind {
    /// A request with one response.
    Call,
    /// A stream, which may stay open for any time.
    Stream,
    /// A stream that has messages in flight. Its connection has no maximum age.
    Subscriber,
}

/// An open request. Ends when it is dropped.
pub struct OpenRequest {
    connection: Connection,
    number: u64,
    kind: RequestKind,
}

impl Connection {
    fn new(from: Option<IpAddr>, certificate: PeerCertificate, end: CancellationToken) -> Self {
        static LAST_NUMBER: AtomicU64 = AtomicU64::new(0);
        let last_end = Instant::now();
        let response_queued = BTreeMap::new();
        let activity = OpenRequests {
            open: 0,
            streams: 0,
            subscribers: 0,
            next_request: 0,
            bodies: (0, 0),
            last_end,
            response_queued,
        };
        let node = Arc::default();
        let first_check = Arc::default();
        let client = Arc::default();
        Self {
            number: LAST_NUMBER.fetch_add(1, Ordering::Relaxed) + 1,
            from,
            certificate,
            node,
            first_check,
            client,
            end,
            activity: Arc::new(Mutex::new(activity)),
            counted: Arc::default(),
        }
    }

    /// Distinguishes the connection from all others of this process.
    pub(crate) fn number(&self) -> u64 {
        self.number
    }

    /// Counts the connection against a quota, once per scope. Holds the guard that `count` returns until the connection
    /// ends.
    pub(crate) fn count<C: Send + 'static, E>(
        &self,
        scope: &QuotaScope,
        count: impl FnOnce() -> Result<C, E>,
    ) -> Result<(), E> {
        let mut counted = self.counted.lock();
        if !counted.contains_key(scope) {
            counted.insert(scope.clone(), Box::new(count()?));
        }
        Ok(())
    }

    /// The address of the client.
    pub fn from(&self) -> Option<IpAddr> {
        self.from
    }

    /// The certificate (DER) that the other side presented, if any.
    pub(crate) fn certificate(&self) -> Option<&[u8]> {
        self.certificate.get()?.as_deref()
    }

    /// Whether the connection uses TLS. That is known once its first request has arrived.
    #[must_use]
    pub fn is_encrypted(&self) -> bool {
        self.certificate.get().is_some()
    }

    /// The caller that the client's certificate names, if it has a usable name.
    pub(crate) fn client(&self) -> Option<&CallerName> {
        self.holder().map(|holder| &holder.name)
    }

    fn holder(&self) -> Option<&CertificateHolder> {
        let certificate = self.certificate()?;
        self.client.get_or_init(|| CertificateHolder::of(certificate)).as_ref()
    }

    /// The cluster node at the other end, once identified.
    pub(crate) fn node(&self) -> Option<NodeId> {
        self.node.get().copied()
    }

    /// Returns true only on the first call for this connection, so that the caller can start one task per connection.
    pub(crate) fn is_first_check(&self) -> bool {
        self.first_check.set(()).is_ok()
    }

    pub(crate) fn set_node(&self, node: NodeId) {
        let _ = self.node.set(node);
    }

    /// Closes the connection when `event` resolves. Returns early if the connection closes first.
    pub(crate) async fn end_after(&self, event: impl Future<Output = ()>) {
        self.end.run_until_cancelled(event).await;
        self.end.cancel();
    }

    /// Begins a request, or returns `None` if `most` of its kind are open already. Calls and streams are counted
    /// separately, so that a client with many streams can still acknowledge and publish.
    pub fn begin(&self, most: u32, kind: RequestKind) -> Option<OpenRequest> {
        let mut activity = self.activity.lock();
        let is_stream = kind != RequestKind::Call;
        let open = if is_stream { activity.streams } else { activity.open - activity.streams };
        if open >= most {
            return None;
        }
        activity.open += 1;
        activity.streams += u32::from(is_stream);
        activity.subscribers += u32::from(kind == RequestKind::Subscriber);
        activity.next_request += 1;
        Some(OpenRequest { number: activity.next_request, connection: self.clone(), kind })
    }

    /// Checks the connection's timeouts. Returns the time of the next check, or the reason to close it.
    fn verdict(
        &self,
        limits: &ConnectionLimits,
        opened_at: Instant,
        has_preface: bool,
    ) -> Result<Instant, &'static str> {
        let activity = self.activity.lock();
        let mut deadlines = Vec::with_capacity(4);
        if !has_preface {
            deadlines.push((opened_at + PREFACE_TIME, "the client sent no HTTP/2 preface"));
        }
        if let Some(age) = limits.age {
            let since = if activity.subscribers == 0 { opened_at } else { Instant::now() };
            deadlines.push((since + age, "it reached the maximum age"));
        }
        if let Some(idle) = limits.idle {
            // While requests are open, the idle time can't start before now.
            let since = if activity.open == 0 { activity.last_end } else { Instant::now() };
            deadlines.push((since + idle, "it was idle"));
        }
        if let Some(expires) = self.holder().and_then(|holder| holder.expires) {
            deadlines.push((expires, "the client's certificate has expired"));
        }
        let oldest = activity.response_queued.values().min().copied();
        deadlines.push((oldest.unwrap_or_else(Instant::now) + STREAM_STALL, "the client doesn't read its responses"));
        let now = Instant::now();
        match deadlines.iter().find(|(end, _)| *end <= now) {
            Some((_, why)) => Err(why),
            None => Ok(deadlines.into_iter().map(|(end, _)| end).min().unwrap_or(now + STREAM_STALL)),
        }
    }
}

/// A request body that is being received, until it is dropped.
pub struct OpenBody(Connection);

impl Drop for OpenBody {
    fn drop(&mut self) {
        self.0.activity.lock().bodies.1 += 1;
    }
}

impl Connection {
    /// Notes that a request's headers have arrived, and that its body follows.
    #[must_use]
    pub fn begin_body(&self) -> OpenBody {
        self.activity.lock().bodies.0 += 1;
        OpenBody(self.clone())
    }

    /// The number of requests so far; `None` while one is being received or served.
    fn finished_requests(&self) -> Option<u64> {
        let OpenRequests { open, bodies: (begun, ended), .. } = *self.activity.lock();
        (open == 0 && begun == ended).then_some(begun)
    }
}

impl OpenRequest {
    /// Records that the connection took a response chunk, which occupies memory until it polls for the next.
    pub fn response_queued(&self) {
        self.connection.activity.lock().response_queued.insert(self.number, Instant::now());
    }

    /// Records that the connection polled for the next response chunk.
    pub fn asked(&self) {
        self.connection.activity.lock().response_queued.remove(&self.number);
    }
}

impl Drop for OpenRequest {
    fn drop(&mut self) {
        let mut activity = self.connection.activity.lock();
        activity.open -= 1;
        activity.streams -= u32::from(self.kind != RequestKind::Call);
        activity.subscribers -= u32::from(self.kind == RequestKind::Subscriber);
        activity.last_end = Instant::now();
        activity.response_queued.remove(&self.number);
    }
}

/// Length of the HTTP/2 connection preface.
const PREFACE_BYTES: usize = 24;

/// A connection that closes on cancellation or a timeout, and releases its slot on drop.
pub struct Guarded {
    io: BoxIo,
    /// The first byte, if [`Guarded::peek`] has read it.
    peeked: Option<u8>,
    connection: Connection,
    limits: ConnectionLimits,
    opened_at: Instant,
    /// Bytes received so far, to detect a complete preface.
    received_bytes: usize,
    head: HeadLimit,
    address_lists: AddressLists,
    next_check: Pin<Box<Sleep>>,
    /// When this side of the connection was closed. From then on, `next_check` ends the wait for the client to close
    /// its side.
    closed_at: Option<Instant>,
    /// Completes when the connection must be closed at once.
    cut: Pin<Box<WaitForCancellationFutureOwned>>,
    _ended: DropGuard,
    slot: Slot,
}

impl Guarded {
    /// Adds 1 to a gauge until the connection ends.
    #[must_use]
    pub fn counted_in(mut self, gauge: &prometheus::IntGauge) -> Self {
        self.slot.count_in(gauge);
        self
    }

    fn new(accepted: Accepted, slot: Slot, limits: ConnectionLimits, cut: CancellationToken) -> Self {
        let Accepted { io, from, certificate } = accepted;
        let opened_at = Instant::now();
        Self {
            io,
            peeked: None,
            connection: Connection::new(from, certificate, cut.clone()),
            limits,
            opened_at,
            received_bytes: 0,
            head: HeadLimit::default(),
            address_lists: AddressLists::new(),
            next_check: Box::pin(sleep_until(opened_at + PREFACE_TIME)),
            closed_at: None,
            _ended: cut.clone().drop_guard(),
            cut: Box::pin(cut.cancelled_owned()),
            slot,
        }
    }

    /// Completes with the reason once the connection must be closed, because it was cancelled or a timeout has passed.
    fn poll_end(&mut self, cx: &mut Context<'_>) -> Poll<io::Error> {
        if self.cut.as_mut().poll(cx).is_ready() {
            return Poll::Ready(io::ErrorKind::ConnectionAborted.into());
        }
        loop {
            ready!(self.next_check.as_mut().poll(cx));
            let verdict = match self.head.deadline() {
                Some(deadline) if deadline <= Instant::now() => Err("the headers of a request didn't arrive in time"),
                _ => self.connection.verdict(&self.limits, self.opened_at, self.received_bytes >= PREFACE_BYTES),
            };
            match verdict {
                Ok(next) => self.next_check.as_mut().reset(self.head.deadline().map_or(next, |head| head.min(next))),
                Err(why) => {
                    debug!(why, "connection closed");
                    return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, why));
                }
            }
        }
    }
}

impl Guarded {
    /// Reads from a connection that may speak HTTP/1. While a request's line and headers arrive, it reads no more than
    /// their size limit.
    fn poll_read_http1(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        match self.head.left() {
            Some(0) => {
                // The connection ends, whether or not the client gets the response.
                let _ = Pin::new(&mut self.io).poll_write(cx, http1::too_large().as_bytes());
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::InvalidData, "the headers are too large")));
            }
            _ if self.peeked.is_some() && buf.remaining() > 0 => buf.put_slice(self.peeked.take().as_slice()),
            Some(left) if left < buf.remaining() => {
                let mut limited = ReadBuf::new(buf.initialize_unfilled_to(left));
                ready!(Pin::new(&mut self.io).poll_read(cx, &mut limited))?;
                let read = limited.filled().len();
                buf.advance(read);
            }
            _ => ready!(Pin::new(&mut self.io).poll_read(cx, buf))?,
        }
        self.head.received(&buf.filled()[before..]);
        if let Some(deadline) = self.head.deadline().filter(|deadline| *deadline < self.next_check.deadline()) {
            self.next_check.as_mut().reset(deadline);
        }
        Poll::Ready(Ok(()))
    }
}

impl Connected for Guarded {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsyncRead for Guarded {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if !self.head.is_http2() {
            let requests = self.connection.finished_requests();
            self.head.follow(requests);
        }
        // HTTP/2 always has a read pending, so this is where an idle connection is closed.
        if let Poll::Ready(end) = self.poll_end(cx) {
            return Poll::Ready(Err(end));
        }
        let before = buf.filled().len();
        let read = ready!(if self.head.is_http2() {
            Pin::new(&mut self.io).poll_read(cx, buf)
        } else {
            self.poll_read_http1(cx, buf)
        });
        if !self.head.is_http1() {
            self.address_lists.rewrite(&mut buf.filled_mut()[before..]);
        }
        self.received_bytes = self.received_bytes.saturating_add(buf.filled().len() - before);
        Poll::Ready(read)
    }
}

#[cfg(test)]
mod tests;
