//! [`BrokerNode`]: starts a broker with its background work and its listener for other nodes, and stops it.

mod gateway;
pub(crate) mod peer;
mod quorum;
mod setup;
mod tasks;

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use quorate_consensus::{Accepted, Env, Listener, OpenGroupError, RaftGroups};
use quorate_model::{NodeId, Reason};
use quorate_storage::{OpenError, Storage};
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::{info, warn};

use crate::access::caller::Caller;
use crate::access::tokens::Tokens;
use crate::control::membership::closing::AdminKeyError;
use crate::control::membership::identity::IdentityError;
use crate::control::membership::readiness::Readiness;
use crate::net::tls::Certificate;
use crate::platform::background::Background;
use crate::platform::deadline::Deadline;
use crate::platform::error::ApiError;
use crate::platform::failure::FailureSignal;
use crate::platform::limits::REQUEST_TIME_MAX;
use crate::platform::metrics::Metrics;
use crate::platform::settings::{Addresses, Settings};
use crate::session::Session;
use crate::session::broker::Broker;

pub use self::gateway::secure_gateway;
pub use crate::access::caller::{PLAINTEXT_CLIENT, REMOTE_CLIENT};
pub use crate::platform::failure::NodeFailure;

pub use crate::access::tokens::JwtKeysError;
pub use crate::control::membership::exposure::{ExposureError, check as check_exposure, check_first_start};
pub use crate::control::membership::join::JoinError;
pub use crate::control::membership::old_cluster::OldClusterError;
pub use crate::net::tls::{CertificateError, reload_certificates};

/// The runtimes on which a node's work runs. Clients and consensus are kept apart, so that a burst of requests can't
/// delay a heartbeat. In a simulation, all three are the same.
#[derive(Clone, Debug)]
pub struct Runtimes {
    /// The runtime for consensus, and for the requests of other nodes.
    pub consensus: Handle,
    /// The runtime for the requests of clients.
    pub requests: Handle,
    /// The runtime for rewrites of logs, which decode whole batches without yielding.
    pub cleanup: Handle,
}

impl Runtimes {
    /// Runs everything on the caller's runtime.
    #[must_use]
    pub fn current() -> Self {
        Self { consensus: Handle::current(), requests: Handle::current(), cleanup: Handle::current() }
    }
}

/// Why a node didn't start. Nothing is left running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The data directory can't be opened: another process has locked it, or it is damaged.
    #[error("{}{_0}", reason_of(_0).map(|reason| format!("{reason}: ")).unwrap_or_default())]
    Storage(#[from] OpenError),
    /// The data directory belongs to another node or cluster.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The data directory is that of an older version, and can't be upgraded now.
    #[error(transparent)]
    OldCluster(#[from] OldClusterError),
    /// The cluster to join doesn't answer, or refuses the node.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The certificate for clients can't be used.
    #[error(transparent)]
    Certificate(#[from] CertificateError),
    /// The key of the first administrator can't be used or created.
    #[error(transparent)]
    AdminKey(#[from] AdminKeyError),
    /// Other machines can reach the node, and its cluster isn't secured.
    #[error(transparent)]
    Exposure(#[from] ExposureError),
    /// An address can't be bound.
    #[error("{setting}: cannot listen on {address}: {source}")]
    Listen {
        /// The setting that names the address.
        setting: &'static str,
        /// The address.
        address: String,
        /// The error of the operating system.
        source: std::io::Error,
    },
    /// The store of blobs or of the tier, or its key file, can't be used. The text names the setting.
    #[error("{0}")]
    BlobStore(String),
    /// A Raft group can't be opened.
    #[error(transparent)]
    Group(#[from] OpenGroupError),
    /// Two metrics have the same name.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
}

impl StartError {
    /// The reason from the error table, if there is one. `quorate explain` describes it.
    #[must_use]
    pub fn reason(&self) -> Option<Reason> {
        match self {
            Self::Storage(error) => reason_of(error),
            Self::Identity(IdentityError::OtherCluster { .. }) => Some(Reason::ClusterMismatch),
            Self::Identity(IdentityError::OtherNode { .. }) => Some(Reason::NodeMismatch),
            Self::Identity(IdentityError::OlderCopy(_)) => Some(Reason::StoreMismatch),
            Self::Join(JoinError::Refused { reason, .. }) => Some(*reason),
            _ => None,
        }
    }
}

fn reason_of(error: &OpenError) -> Option<Reason> {
    match error {
        OpenError::InUse { .. } => Some(Reason::StoreInUse),
        OpenError::Key { .. } => Some(Reason::StoreKeyMismatch),
        OpenError::Corrupt { .. } | OpenError::LostWrites { .. } => Some(Reason::CorruptLog),
        OpenError::Layout { .. } | OpenError::HasJournal { .. } | OpenError::Io { .. } => None,
    }
}

/// The bound sockets of a node.
pub struct Sockets {
    /// The listener for clients.
    pub client: Listener,
    /// The listener for Kafka clients alone, if there is one.
    pub kafka: Option<Listener>,
    /// The listener for other nodes.
    pub peer: Listener,
    /// The addresses of these listeners, and of the metrics listener.
    pub addresses: Addresses,
}

/// A node's listeners for clients. They accept TLS if the node has a certificate.
pub struct ClientListeners {
    /// `listen.client`.
    pub client: Listener,
    /// `listen.kafka`, with the address that the node advertises for it.
    pub kafka: Option<(Listener, String)>,
}

/// A running broker. It serves other nodes; the server adds the listeners for clients.
pub struct BrokerNode {
    broker: Arc<Broker>,
    addresses: Addresses,
    runtimes: Runtimes,
    readiness: Readiness,
    /// `None`: no tokens of an identity provider are accepted.
    tokens: Option<Arc<Tokens>>,
    /// Cancelled once clients may be served: at once, or after a new cluster has enabled access control.
    closed: CancellationToken,
    /// Cancelled at the last step of a shutdown: other nodes aren't served any more, and background work ends.
    stopping: CancellationToken,
    /// Tracks the listeners for clients, so that a shutdown can wait for them.
    client_tasks: TaskTracker,
    alarm: FailureSignal,
    drain_time: Duration,
}

/// Opens the data directory. Quarantines a damaged database, if the settings allow that.
///
/// # Errors
/// If another process has locked the directory, or it is damaged.
pub async fn open_storage(env: &Arc<dyn Env>, settings: &Settings) -> Result<Storage, OpenError> {
    crate::control::membership::join::damaged_disk::open(env, settings).await
}

/// Checks that the configured JWT keys can be used to verify tokens.
pub async fn check_jwt_keys(config: &Settings) -> Result<(), JwtKeysError> {
    match &config.jwt {
        Some(jwt) => Tokens::check(jwt).await,
        None => Ok(()),
    }
}

/// Returns why clients would refuse the configured certificate, if they would. Fails if the node can't use it at all.
pub fn check_certificate(config: &Settings) -> Result<Option<CertificateError>, CertificateError> {
    Ok(Certificate::load(config)?.and_then(|certificate| certificate.complaint()))
}

/// How long a shutdown waits for cancelled background tasks.
const STOP_TIME: Duration = Duration::from_secs(2);

/// The parts of the broker that a listener needs besides sessions.
#[derive(Clone)]
pub struct ListenerContext {
    /// The node's metrics, in which the listener counts the connections and requests that it refuses.
    pub metrics: Arc<Metrics>,
    /// `None`: no tokens of an identity provider are accepted.
    pub tokens: Option<Arc<Tokens>>,
    /// Whether the node is ready for requests.
    pub readiness: Readiness,
    /// Cancelled when the listener must stop accepting connections and requests.
    pub draining: CancellationToken,
    /// Cancelled when the listener must close its remaining connections.
    pub stopping: CancellationToken,
}

impl BrokerNode {
    /// Starts a broker. It is ready only once it has found its cluster: a node that waits for a quorum must be up for
    /// the others to find it.
    ///
    /// # Errors
    /// [`StartError`]. The caller then closes `storage`.
    #[inline(never)]
    pub fn start(
        env: Arc<dyn Env>,
        settings: Settings,
        runtimes: Runtimes,
        storage: Storage,
        sockets: Sockets,
    ) -> BoxFuture<'static, Result<(Self, ClientListeners), StartError>> {
        Box::pin(setup::start(env, settings, runtimes, storage, sockets))
    }

    /// The broker, for front ends.
    #[must_use]
    pub fn broker(&self) -> &Arc<Broker> {
        &self.broker
    }

    /// A session of the broker itself, for a front end's background work. The session's own deadline has already
    /// passed, so each call must be given another.
    #[must_use]
    pub fn system_session(&self) -> Session {
        Session::system(&self.broker, Deadline::after(Duration::ZERO))
    }

    /// Returns the parts of the broker that a listener needs besides sessions.
    #[must_use]
    pub fn listener_context(&self) -> ListenerContext {
        ListenerContext {
            metrics: Arc::clone(&self.broker.cluster.metrics),
            tokens: self.tokens.clone(),
            readiness: self.readiness.clone(),
            draining: self.broker.cluster.draining.clone(),
            stopping: self.stopping.clone(),
        }
    }

    /// Returns the source of metrics and health for the metrics listener.
    #[must_use]
    pub fn probe(&self) -> Probe {
        Probe { broker: Arc::clone(&self.broker), readiness: self.readiness.clone() }
    }

    /// Runs a listener for clients once callers can be checked. A shutdown waits for it, and its error stops the node.
    /// `setting` names its address.
    pub fn serve_clients<E: std::fmt::Display + 'static>(
        &self,
        setting: &'static str,
        serving: impl Future<Output = Result<(), E>> + Send + 'static,
    ) {
        let closed = self.closed.clone();
        let tokens = self.tokens.clone();
        let draining = self.broker.cluster.draining.clone();
        let serving = async move {
            let may_serve = async {
                closed.cancelled().await;
                if let Some(tokens) = &tokens {
                    tokens.have_keys().await;
                }
            };
            draining.run_until_cancelled(may_serve).await;
            serving.await
        };
        let served = self.client_tasks.track_future(setup::served(serving, self.alarm.clone(), setting));
        self.spawn_listener("client_listener", served);
    }

    /// Runs a listener on the client runtime, at once. The listener closes its connections itself when the node stops.
    pub fn spawn_listener(&self, name: &'static str, serving: impl Future<Output = ()> + Send + 'static) {
        let tasks = self.broker.cluster.background.on(&self.runtimes.requests);
        tasks.until(CancellationToken::new()).spawn_once(name, serving);
    }

    /// Runs a front end's background tasks on the client runtime, once the cluster can serve clients.
    #[must_use]
    pub fn background(&self) -> Background {
        self.broker.cluster.background.on(&self.runtimes.requests).behind(&self.broker.cluster.gate)
    }

    /// The node's id, configured or assigned when it joined.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.broker.cluster.node
    }

    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        &self.addresses
    }

    /// The node's Raft groups, for inspection from within the process.
    #[must_use]
    pub fn groups(&self) -> &RaftGroups {
        self.broker.cluster.router.groups()
    }

    /// Resolves with the reason once the node has failed fatally. The process should then exit, because the state of a
    /// failed disk is unknown.
    pub async fn failed(&self) -> NodeFailure {
        let mut failure = self.alarm.watch();
        let seen = failure.wait_for(Option::is_some).await.ok().and_then(|seen| seen.clone());
        match seen {
            Some(failure) => failure,
            None => std::future::pending().await,
        }
    }

    /// Why the node isn't ready for requests; `None` if it is.
    #[must_use]
    pub fn not_ready(&self) -> Option<&'static str> {
        self.readiness.missing()
    }

    /// Shuts down gracefully: finishes its pushes, refuses new requests, finishes those in flight, transfers
    /// leaderships to other nodes, stops the Raft groups, and closes the storage.
    pub async fn shutdown(self) {
        info!("draining");
        self.broker.push.shutdown.finish(self.drain_time / 2).await;
        self.broker.cluster.draining.cancel();
        self.client_tasks.close();
        if tokio::time::timeout(self.drain_time, self.client_tasks.wait()).await.is_err() {
            warn!("requests still under way after limits.drain_ms are abandoned");
        }
        // Other nodes are still served: they take over the leaderships.
        self.groups().shutdown().await;
        self.stopping.cancel();
        if tokio::time::timeout(STOP_TIME, self.broker.cluster.background.ended()).await.is_err() {
            warn!("background work did not end in time");
        }
        self.broker.storage.clone().close().await;
        info!("stopped");
    }
}

/// The source of metrics and health for the metrics listener.
pub struct Probe {
    broker: Arc<Broker>,
    readiness: Readiness,
}

impl Probe {
    /// Lets a connection use TLS, with the certificate that the node shows to all clients.
    ///
    /// # Errors
    /// If TLS can't be set up.
    pub fn secure(&self, accepted: Accepted) -> std::io::Result<Accepted> {
        let cluster = &self.broker.cluster;
        cluster.node_tls.accept_client(accepted, cluster.certificate.clone())
    }

    /// All metrics, in the text format of Prometheus.
    ///
    /// # Errors
    /// If the request comes from another machine to a secured cluster, and lacks TLS, a credential or the permission.
    pub async fn render(&self, request: &http::request::Parts) -> Result<String, ApiError> {
        self.broker.access.check_scraper(&Caller::of_parts(&request.headers, &request.extensions)).await?;
        Ok(self.broker.render_metrics().await)
    }

    /// Why the node isn't ready for requests; `None` if it is.
    #[must_use]
    pub fn not_ready(&self) -> Option<&'static str> {
        self.readiness.missing()
    }

    /// Whether the node is shutting down.
    #[must_use]
    pub fn is_draining(&self) -> bool {
        self.broker.cluster.draining.is_cancelled()
    }

    /// Why the cluster can't spare this node now; `None` if it can.
    pub async fn not_spare(&self) -> Option<String> {
        if let Some(why) = self.not_ready() {
            return Some(why.to_owned());
        }

        let deadline = Deadline::after(REQUEST_TIME_MAX);
        match Session::system(&self.broker, deadline).cluster_status(deadline).await.conditions.len() {
            0 => None,
            count => Some(format!("partitions that lack a leader or a replica, or are being moved: {count}")),
        }
    }

    /// Reserves the turn to stop for `time`. Only one node has that turn at once, so that restarts don't take down a
    /// majority of any Raft group.
    ///
    /// # Errors
    /// The reason, if another node has the turn, or the cluster can't spare this node.
    pub async fn reserve_stop(&self, time: Duration) -> Result<(), String> {
        if let Some(why) = self.not_ready() {
            return Err(why.to_owned());
        }

        let claiming = self.broker.stop_turn.claim(&self.broker.cluster, Deadline::after(REQUEST_TIME_MAX));
        let claim = claiming.await.map_err(|refused| refused.to_string())?;

        // The replicas are checked after the claim, or the previous holder could stop between the two steps.
        if let Some(why) = self.not_spare().await {
            return Err(why);
        }
        claim.hold(time);
        Ok(())
    }
}
