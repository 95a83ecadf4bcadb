//! [`Links`]: one link for each node address. A link is a connection, with a task that connects again when it is lost.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use hyper_util::rt::TokioIo;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::{Channel, Endpoint};
use tracing::{debug, warn};

use super::pulse::Pulse;
use super::{Authorization, ConnectionSettings, Connector, KeyedChannel, KnownClusterId};
use crate::error::ClientError;

/// How long, and for how many streams, HTTP/2 remembers a reset. A late response to such a stream is ignored instead of
/// being a connection error. The time is also long because HTTP/2 measures it with the system clock, which must not
/// affect a simulated run.
const RESET_MEMORY: Duration = Duration::from_secs(60);
const RESET_MEMORY_STREAMS: usize = 1024;

/// Largest HTTP/2 frame from a node. Larger frames save system calls, but delay keepalive answers on a slow link.
const FRAME_BYTES: u32 = 64 << 10;

/// Flow-control windows large enough for several full batches in flight.
const STREAM_WINDOW_BYTES: u32 = 4 << 20;
const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// The limit on the size of a response's headers or trailers. It is large because a proxy passes on trailers that list
/// thousands of Pub/Sub ack ids.
const HEADER_LIST_BYTES: u32 = 2 << 20;

/// How long requests avoid an address after a node of another cluster has answered there. The time is limited because
/// the node of this client's cluster may return to the address.
const FOREIGN_MEMORY: Duration = Duration::from_secs(10);

/// A connection that was up when it was looked up.
#[derive(Clone)]
pub(crate) struct Connection {
    pub(crate) address: Arc<str>,
    pub(crate) channel: KeyedChannel,
    /// Numbers the connections to this address, so that a late failure report doesn't close a newer one.
    generation: u64,
}

impl Connection {
    fn with_present_key(&self) -> Self {
        let address = Arc::clone(&self.address);
        let channel = self.channel.with_present_key();
        Self { address, channel, generation: self.generation }
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}#{}", self.address, self.generation)
    }
}

/// All links of a client. Dropping it ends their tasks.
pub(crate) struct Links {
    settings: ConnectionSettings,
    connector: Connector,
    authorization: Option<Authorization>,
    pub(crate) cluster_id: KnownClusterId,
    table: Mutex<BTreeMap<Arc<str>, Link>>,
    /// Rises whenever a link comes up or goes down.
    changes: watch::Sender<u64>,
    /// Whether any link has ever come up.
    reached: Arc<AtomicBool>,
    pub(crate) closed: CancellationToken,
}

struct Link {
    state: Arc<Mutex<LinkState>>,
    suspected: Arc<Notify>,
    doubted: Arc<Notify>,
    /// When a node of another cluster last answered, and the error to report.
    foreign: Option<(Instant, ClientError)>,
    _ends_task: DropGuard,
}

impl Link {
    fn mismatch(&self) -> Option<&ClientError> {
        self.foreign.as_ref().filter(|(at, _)| at.elapsed() < FOREIGN_MEMORY).map(|(_, error)| error)
    }
}

enum LinkState {
    Dialling,
    Up(Connection),
    Down(ConnectFailure),
}

/// The reason why a connection attempt failed.
struct ConnectFailure {
    why: String,
    /// True if there is certainly no usable node at the address, as after a refused connection. A timeout doesn't prove
    /// that.
    absent: bool,
}

impl Links {
    pub(crate) fn new(
        settings: ConnectionSettings,
        connector: Connector,
        authorization: Option<Authorization>,
    ) -> Self {
        let table = Mutex::default();
        let changes = watch::Sender::new(0);
        Self {
            settings,
            connector,
            authorization,
            cluster_id: KnownClusterId::default(),
            table,
            changes,
            reached: Arc::default(),
            closed: CancellationToken::new(),
        }
    }

    /// The connection to this address, if it is up. Starts dialling an address on its first use.
    pub(crate) fn connection(&self, address: &str) -> Option<Connection> {
        // Don't expose the API key on this connection. A securely reachable node forwards the request instead.
        self.is_private(address).then(|| self.look_up(address, |link| link.mismatch().is_none()))?
    }

    /// Like [`Links::connection`], but also returns a connection to a node of another cluster. Watchers of the cluster
    /// map use this, and so notice when the address belongs to this client's cluster again.
    pub(crate) fn connection_to_watch(&self, address: &str) -> Option<Connection> {
        self.is_private(address).then(|| self.any_connection(address))?
    }

    fn is_private(&self, address: &str) -> bool {
        self.authorization.as_ref().is_none_or(|authorization| authorization.is_private(address))
    }

    /// The connection to this address, even if the client's key must not be sent over it: for requests that need no
    /// key.
    pub(crate) fn any_connection(&self, address: &str) -> Option<Connection> {
        self.look_up(address, |_| true)
    }

    fn look_up(&self, address: &str, is_usable: impl Fn(&Link) -> bool) -> Option<Connection> {
        let mut table = locked(&self.table);
        if let Some(link) = table.get(address) {
            return match &*locked(&link.state) {
                LinkState::Up(connection) => is_usable(link).then(|| connection.with_present_key()),
                LinkState::Dialling | LinkState::Down(_) => None,
            };
        }
        if !self.closed.is_cancelled() {
            let address: Arc<str> = address.into();
            table.insert(Arc::clone(&address), self.dial(address));
        }
        None
    }

    /// Drops all links for good.
    pub(crate) fn close(&self) {
        self.closed.cancel();
        locked(&self.table).clear();
    }

    /// A further channel to this address, without the client's key. It connects on its first request, and again after a
    /// failure. `windows` are the HTTP/2 windows of a stream and of the connection, in bytes.
    pub(crate) fn extra_channel(&self, address: &Arc<str>, windows: (u32, u32)) -> Result<KeyedChannel, ClientError> {
        let endpoint = endpoint(address, self.settings)?;
        let endpoint = endpoint.initial_stream_window_size(windows.0).initial_connection_window_size(windows.1);
        let connector = Arc::clone(&self.connector);
        let address = Arc::clone(address);
        let service = tower::service_fn(move |_: http::Uri| {
            let stream = connector(address.to_string());
            async move { stream.await.map(TokioIo::new) }
        });
        Ok(KeyedChannel::new(endpoint.connect_with_connector_lazy(service), None, KnownClusterId::default()))
    }

    pub(crate) fn is_up(&self, address: &str) -> bool {
        self.connection(address).is_some()
    }

    /// Reports that a request over this connection failed in the transport. The link's task then replaces the
    /// connection.
    pub(crate) fn suspect(&self, connection: &Connection) {
        let table = locked(&self.table);
        let Some(link) = table.get(&connection.address) else { return };
        let mut state = locked(&link.state);
        if matches!(&*state, LinkState::Up(current) if current.generation == connection.generation) {
            *state = LinkState::Down(ConnectFailure { why: "the connection was lost".to_owned(), absent: false });
            link.suspected.notify_one();
            drop(state);
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Has the connection to this address probed, and replaced if its node is silent; see [`Pulse`].
    pub(crate) fn doubt(&self, address: &str) {
        if let Some(link) = locked(&self.table).get(address) {
            link.doubted.notify_waiters();
        }
    }

    /// Makes requests avoid an address at which a node of another cluster has answered.
    pub(crate) fn mark_foreign(&self, address: &str, error: &ClientError) {
        let foreign = (Instant::now(), error.clone().with_fact("address", address));
        if locked(&self.table).get_mut(address).is_some_and(|link| link.foreign.replace(foreign).is_none()) {
            warn!(address, %error, "node of another cluster");
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Undoes [`Links::mark_foreign`].
    pub(crate) fn mark_own(&self, address: &str) {
        if locked(&self.table).get_mut(address).is_some_and(|link| link.foreign.take().is_some()) {
            self.changes.send_modify(|changes| *changes += 1);
        }
    }

    /// Returns `CLUSTER_MISMATCH` if only nodes of another cluster answer.
    pub(crate) fn mismatch(&self) -> Option<ClientError> {
        let is_usable = |link: &Link| link.foreign.is_none() && matches!(&*locked(&link.state), LinkState::Up(_));
        let table = locked(&self.table);
        table.values().find_map(Link::mismatch).filter(|_| !table.values().any(is_usable)).cloned()
    }

    /// Drops the links to addresses that neither the caller nor the cluster map names any more.
    pub(crate) fn retain(&self, wanted: impl Fn(&str) -> bool) {
        locked(&self.table).retain(|address, _| wanted(address));
    }

    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.changes.subscribe()
    }

    /// Returns true if no node was ever reached, and certainly no node listens at any address.
    pub(crate) fn are_all_absent(&self) -> bool {
        let is_absent = |link: &Link| matches!(&*locked(&link.state), LinkState::Down(failed) if failed.absent);
        let table = locked(&self.table);
        !self.reached.load(Ordering::Relaxed) && !table.is_empty() && table.values().all(is_absent)
    }

    /// The reason why the link to this address is down; `None` if it is up or still on its first attempt.
    pub(crate) fn failure(&self, address: &str) -> Option<String> {
        let table = locked(&self.table);
        let state = locked(&table.get(address)?.state);
        match &*state {
            LinkState::Down(failed) => Some(failed.why.clone()),
            LinkState::Dialling | LinkState::Up(_) => None,
        }
    }

    /// Describes the connection error of each address.
    pub(crate) fn describe_down(&self) -> String {
        let described = locked(&self.table)
            .iter()
            .filter_map(|(address, link)| match &*locked(&link.state) {
                LinkState::Down(failed) => Some(format!("{address} ({})", failed.why)),
                LinkState::Dialling => Some(format!("{address} (connecting)")),
                LinkState::Up(_) => None,
            })
            .collect::<Vec<_>>();
        described.join(", ")
    }

    fn dial(&self, address: Arc<str>) -> Link {
        let state = Arc::new(Mutex::new(LinkState::Dialling));
        let suspected = Arc::new(Notify::new());
        let doubted = Arc::new(Notify::new());
        let stop = CancellationToken::new();
        let authorization = self.authorization.clone().filter(|_| self.is_private(&address));
        let task = LinkTask {
            address,
            settings: self.settings,
            connector: Arc::clone(&self.connector),
            authorization,
            cluster_id: self.cluster_id.clone(),
            state: Arc::clone(&state),
            suspected: Arc::clone(&suspected),
            doubted: Arc::clone(&doubted),
            changes: self.changes.clone(),
            reached: Arc::clone(&self.reached),
        };
        tokio::spawn(stop.clone().run_until_cancelled_owned(task.run()));
        Link { state, suspected, doubted, foreign: None, _ends_task: stop.drop_guard() }
    }
}

struct LinkTask {
    address: Arc<str>,
    settings: ConnectionSettings,
    connector: Connector,
    authorization: Option<Authorization>,
    cluster_id: KnownClusterId,
    state: Arc<Mutex<LinkState>>,
    suspected: Arc<Notify>,
    doubted: Arc<Notify>,
    changes: watch::Sender<u64>,
    reached: Arc<AtomicBool>,
}

impl LinkTask {
    async fn run(self) {
        let mut delays = self.delays();
        for generation in 1..=u64::MAX {
            let pulse = Arc::default();
            match self.connect(&pulse).await {
                Ok(channel) => {
                    debug!(address = %self.address, generation, "connected");
                    self.reached.store(true, Ordering::Relaxed);
                    self.become_state(LinkState::Up(Connection {
                        address: Arc::clone(&self.address),
                        channel: KeyedChannel::new(
                            channel.clone(),
                            self.authorization.as_ref(),
                            self.cluster_id.clone(),
                        ),
                        generation,
                    }));
                    let connected_at = Instant::now();
                    tokio::select! {
                        biased;
                        () = self.suspected.notified() => {}
                        () = self.cut_when_silent(&pulse, channel) => {}
                    }
                    debug!(address = %self.address, generation, "connection lost");
                    // Reset the backoff only after a connection that lasted.
                    if connected_at.elapsed() > self.settings.redial_max {
                        delays = self.delays();
                    }
                }
                Err(failed) => {
                    debug!(address = %self.address, why = failed.why, "connect failed");
                    self.become_state(LinkState::Down(failed));
                }
            }
            tokio::time::sleep(delays.next().unwrap_or(self.settings.redial_max)).await;
        }
    }

    async fn cut_when_silent(&self, pulse: &Pulse, channel: Channel) {
        loop {
            self.doubted.notified().await;
            if pulse.cut_if_silent(channel.clone()).await {
                break;
            }
        }
        self.become_state(LinkState::Down(ConnectFailure { why: "the node doesn't answer".to_owned(), absent: false }));
    }

    async fn connect(&self, pulse: &Arc<Pulse>) -> Result<Channel, ConnectFailure> {
        let silent = |why: &str| ConnectFailure { why: why.to_owned(), absent: false };
        if let Some(authorization) = &self.authorization {
            authorization.ready(self.settings.connect_timeout).await.map_err(|why| silent(&why))?;
        }
        let endpoint = endpoint(&self.address, self.settings).map_err(|error| silent(error.message()))?;
        let connector = Arc::clone(&self.connector);
        let address = Arc::clone(&self.address);
        let pulse = Arc::clone(pulse);
        let service = tower::service_fn(move |_: http::Uri| {
            let stream = connector(address.to_string());
            let pulse = Arc::clone(&pulse);
            async move { stream.await.map(|stream| TokioIo::new(pulse.monitor(stream))) }
        });
        // The endpoint's own connect timeout covers only opening the byte stream. This timeout also covers the HTTP/2
        // handshake.
        match tokio::time::timeout(self.settings.connect_timeout * 2, endpoint.connect_with_connector(service)).await {
            Ok(Ok(channel)) => Ok(channel),
            Ok(Err(error)) => Err(ConnectFailure::of(&error)),
            Err(_) => Err(silent("no answer to the HTTP/2 handshake")),
        }
    }

    fn become_state(&self, state: LinkState) {
        *locked(&self.state) = state;
        self.changes.send_modify(|changes| *changes += 1);
    }

    fn delays(&self) -> impl Iterator<Item = Duration> + use<> {
        ExponentialBuilder::default()
            .with_min_delay(self.settings.redial_min)
            .with_max_delay(self.settings.redial_max)
            .with_jitter()
            .without_max_times()
            .build()
    }
}

/// Fails unless the address has the form `host:port`.
pub(crate) fn check_address(address: &str) -> Result<(), ClientError> {
    endpoint(address, ConnectionSettings::default()).map(|_| ())
}

fn endpoint(address: &str, settings: ConnectionSettings) -> Result<Endpoint, ClientError> {
    let invalid = || ClientError::invalid_setting(format!("{address:?} is not an address of the form host:port"));
    let uri = address.parse::<http::uri::Authority>().map_err(|_| invalid())?;
    if uri.port_u16().is_none() || uri.host().is_empty() || address.contains('@') {
        return Err(invalid());
    }
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(|_| invalid())?;
    Ok(endpoint
        .connect_timeout(settings.connect_timeout)
        .http2_keep_alive_interval(settings.keepalive_interval)
        .keep_alive_timeout(settings.keepalive_timeout)
        .keep_alive_while_idle(true)
        .http2_reset_stream_duration(RESET_MEMORY)
        .http2_max_concurrent_reset_streams(RESET_MEMORY_STREAMS)
        .http2_max_header_list_size(HEADER_LIST_BYTES)
        .max_frame_size(FRAME_BYTES)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES))
}

impl ConnectFailure {
    /// Describes a connection error by its innermost cause, which is the most specific.
    fn of(error: &tonic::transport::Error) -> Self {
        let mut failed = Self { why: error.to_string(), absent: false };
        let mut source = error.source();
        while let Some(error) = source {
            failed.why = error.to_string();
            failed.absent |= error.downcast_ref::<io::Error>().is_some_and(|error| is_absence(error.kind()));
            source = error.source();
        }
        failed
    }
}

/// Whether a connection failed because nobody listens at the address, there is no such address, or the two sides don't
/// agree on TLS.
fn is_absence(kind: io::ErrorKind) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, InvalidData, NetworkUnreachable, NotFound};
    matches!(kind, ConnectionRefused | HostUnreachable | InvalidData | NetworkUnreachable | NotFound)
}

/// Locks a mutex, ignoring poisoning: no critical section here can panic halfway.
fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
