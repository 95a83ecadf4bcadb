//! Serves one connection. One half reads and executes requests in order, and the other writes their responses.
//!
//! Up to [`PIPELINE`] Produce requests wait for their quorums at once. Any other request runs alone.

mod budget;
mod closing;
mod frames;
mod refusals;
mod replies;
mod requests;
mod sasl;

use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::Duration;

use quorate_broker::connections::{Connection, Unguarded};
use quorate_broker::node::ListenerContext;
use quorate_broker::{Broker, Principal};
use quorate_model::ClusterMap;
use quorate_model::level::OLDEST_LEVEL;
use tokio::io::{AsyncRead, AsyncWriteExt};
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tracing::debug;

use self::budget::Budget;
use self::closing::Closing;
use self::frames::Frames;
use self::replies::PendingReply;
use self::requests::Requests;
use crate::call::Listener;

/// The most Produce requests of one connection that wait for a response.
const PIPELINE: u32 = 16;

/// How long a client has to authenticate, from its first byte on, if the cluster enforces access control.
const LOGIN_TIME: Duration = Duration::from_secs(30);

/// How long a new connection waits for the cluster to be ready for Kafka clients.
const READY_WAIT: Duration = Duration::from_secs(2);

/// How long a closing connection discards what the client still sends. Closing a socket with unread data resets it,
/// and the client may then lose the last responses.
const LINGER: Duration = Duration::from_millis(200);

/// Whether a connection's first byte begins a Kafka frame: the high byte of a length below 32 MiB. HTTP begins with a
/// letter, and TLS with `0x16`.
#[must_use]
pub fn begins_frame(first: u8) -> bool {
    first <= 1
}

/// The node's settings that concern Kafka clients.
pub struct Options {
    /// The setting `kafka.auto_create_topics`.
    pub auto_create_topics: bool,
    /// The setting `kafka.default_partitions`.
    pub default_partitions: u32,
    /// The setting `kafka.initial_rebalance_delay_ms`.
    pub initial_rebalance_delay_ms: u32,
    /// The setting `kafka.consumer_session_timeout_ms`.
    pub consumer_session_timeout_ms: u32,
    /// The address that this node advertises for `listen.kafka`, if it has that listener.
    pub advertised_address: Option<String>,
    /// The setting `limits.receive_bytes`.
    pub receive_bytes: usize,
    /// The node's counter of the bytes that count against `limits.receive_bytes`. Kafka's requests share it with gRPC
    /// and HTTP.
    pub receiving: Arc<AtomicUsize>,
}

/// The Kafka front end of one node. Clones share it.
#[derive(Clone)]
pub struct FrontEnd(Arc<Shared>);

/// The state that all connections of a node share.
struct Shared {
    broker: Arc<Broker>,
    context: ListenerContext,
    budget: Budget,
    options: Options,
}

impl FrontEnd {
    /// The front end of a broker.
    #[must_use]
    pub fn new(broker: &Arc<Broker>, context: &ListenerContext, options: Options) -> Self {
        let budget = Budget::new(options.receive_bytes, Arc::clone(&options.receiving));
        Self(Arc::new(Shared { broker: Arc::clone(broker), context: context.clone(), budget, options }))
    }

    /// Serves a connection until it ends. When the node drains, it answers the requests that have begun, and closes.
    pub async fn serve(&self, connection: Unguarded, listener: Listener) {
        let ListenerContext { metrics, stopping, .. } = &self.0.context;
        let from = connection.connection.from();
        metrics.kafka.open_connections.inc();
        let closing = stopping.run_until_cancelled(Box::pin(self.0.serve(connection, listener))).await;
        let closing = closing.unwrap_or(Closing::Shutdown);
        metrics.kafka.open_connections.dec();
        metrics.kafka.closed(closing.cause());
        debug!(?from, why = %closing, "Kafka connection closed");
    }
}

impl Shared {
    async fn serve(&self, mut client: Unguarded, listener: Listener) -> Closing {
        let (reader, mut writer) = tokio::io::split(&mut client.io);
        let mut frames = Frames::new(reader, client.peeked);
        // The channel needs no limit of its own, because `PIPELINE` limits the requests that await a response.
        let (replies, queue) = mpsc::unbounded_channel();
        let mut ended = Closing::Client;
        let reading = async {
            ended = self.read(&mut frames, client.connection.clone(), listener, replies).await;
            std::future::pending().await
        };
        // The writer ends once the reader has ended and all responses are written.
        let written = tokio::select! {
            biased;
            written = replies::write(&mut writer, queue) => written,
            never = reading => never,
        };
        let _ = timeout(LINGER, async { (writer.shutdown().await, frames.discard().await) }).await;
        written.err().unwrap_or(ended)
    }

    async fn read<R: AsyncRead + Unpin>(
        &self,
        frames: &mut Frames<R>,
        connection: Connection,
        listener: Listener,
        replies: mpsc::UnboundedSender<PendingReply>,
    ) -> Closing {
        let login_by = Instant::now() + LOGIN_TIME;
        let opening = async {
            // The client's certificate is known only after the handshake, which the first read completes.
            frames.begin(login_by).await?;
            let principal = Principal::new(&self.broker, connection, self.context.tokens.clone());
            self.await_ready(&principal, listener).await?;
            Ok(principal)
        };
        match self.context.draining.run_until_cancelled(opening).await.unwrap_or(Err(Closing::Shutdown)) {
            Ok(principal) => Requests::new(self, frames, principal, listener, login_by, replies).run().await,
            Err(closing) => closing,
        }
    }

    /// Waits until the node can answer a Metadata request correctly: the cluster serves clients, it has the id from
    /// which topics' UUIDs are derived, and the cluster map has this node's address.
    async fn await_ready(&self, principal: &Principal, listener: Listener) -> Result<(), Closing> {
        let session = principal.session(false);
        let node = session.node_id();
        let mut maps = session.watch_metadata();
        let address = self.options.advertised_address.as_deref();
        let is_ready = |map: &Arc<ClusterMap>| {
            let has_address = listener == Listener::Client || map.kafka_address(node) == address;
            map.writable_level() >= OLDEST_LEVEL && map.id.is_some() && map.nodes.contains_key(&node) && has_address
        };
        let waiting = async {
            while !is_ready(&session.metadata()) {
                maps.next().await;
            }
        };
        timeout(READY_WAIT, waiting).await.map_err(|_| Closing::NotReady)
    }
}
