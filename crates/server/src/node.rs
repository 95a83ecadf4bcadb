//! [`Node`]: a broker with its listeners for clients.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, FusedFuture, OptionFuture, pending};
use quorate_broker::Session;
use quorate_broker::node::{BrokerNode, Sockets};
use quorate_broker::settings::Settings;
use quorate_consensus::{Env, Listener, RaftGroups};
use quorate_model::NodeId;
use quorate_storage::Storage;

use crate::config::Config;
use crate::listeners;
use crate::listeners::metrics::ProbedNode;
use crate::listeners::web_guard::guard;

pub use quorate_broker::node::{CertificateError, JwtKeysError, NodeFailure, Runtimes, StartError};
pub use quorate_broker::settings::Addresses;

/// A running node.
pub struct Node(BrokerNode);

impl Node {
    /// Starts a node. It serves when this returns, but is ready only once it has found its cluster: a node that waits
    /// for a quorum must be up for the others to find it.
    ///
    /// # Errors
    /// [`StartError`]. Nothing is left running.
    #[inline(never)]
    pub fn start(
        env: Arc<dyn Env>,
        config: Config,
        runtimes: Runtimes,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async move {
            let storage = quorate_broker::node::open_storage(&env, &config.for_broker()).await?;
            let started = Self::start_on(env, &config, runtimes, storage.clone()).await;
            if started.is_err() {
                // Closing the storage unlocks the data directory for the next attempt to start.
                storage.close().await;
            }
            started
        })
    }

    async fn start_on(
        env: Arc<dyn Env>,
        config: &Config,
        runtimes: Runtimes,
        storage: Storage,
    ) -> Result<Self, StartError> {
        let blobs = crate::blob_store::open(&config.blobs).map_err(StartError::BlobStore)?;
        let tier = crate::blob_store::open_tier(&config.tier).map_err(StartError::BlobStore)?;
        crate::blob_store::make_existing_private([config.blobs.store.as_ref(), config.tier.store.as_ref()]);
        let settings = Settings { blobs, tier, ..config.for_broker() };

        let listeners = Listeners::bind(&env, config).await?;
        let addresses = listeners.addresses(config);
        let Listeners { client, kafka, peer, metrics } = listeners;
        let sockets = Sockets { client, kafka, peer, addresses };

        let probed = Arc::new(ProbedNode::new(metrics.is_some() && is_joining(config, &storage).await));
        // Probes are answered during the start, and the same server continues after it.
        let mut probes = metrics.map(|it| listeners::metrics::serve(it, Arc::clone(&probed)).map(drop).boxed().fuse());
        let answering = async {
            OptionFuture::from(probes.as_mut()).await;
            pending::<Infallible>().await
        };
        let (node, clients) = tokio::select! {
            biased;
            started = BrokerNode::start(env, settings, runtimes, storage, sockets) => started?,
            never = answering => match never {},
        };

        let context = node.listener_context();
        let broker = Arc::clone(node.broker());
        probed.set_started(node.probe(), context.clone());
        node.serve_clients(
            "listen.client",
            listeners::serve_clients(broker, clients, config.limits, config.kafka, guard(config), context),
        );

        if let Some(serving) = probes.filter(|serving| !serving.is_terminated()) {
            node.spawn_listener("metrics_listener", serving);
        }

        let tasks = node.background();
        tasks.spawn("blob_cleanup", node.system_session(), Session::clean_up_blobs);
        node.system_session().start_blob_store_check(&tasks);

        let client = match &config.push_transport {
            Some(transport) => Arc::clone(&transport.0),
            None => Arc::new(crate::push_client::PushClient::new(Arc::clone(&config.push))),
        };
        quorate_broker::push::start(&tasks, node.broker(), client);
        quorate_pubsub::start_expiry(&tasks, node.system_session());
        Ok(Self(node))
    }

    /// The node id. A joining node gets it from the cluster.
    #[must_use]
    pub fn id(&self) -> NodeId {
        self.0.id()
    }

    /// The addresses that the node listens on.
    #[must_use]
    pub fn addresses(&self) -> &Addresses {
        self.0.addresses()
    }

    /// The node's Raft groups, for in-process tests.
    #[must_use]
    pub fn groups(&self) -> &RaftGroups {
        self.0.groups()
    }

    /// Resolves with the cause when the node fails fatally. The process should then exit.
    pub async fn failed(&self) -> NodeFailure {
        self.0.failed().await
    }

    /// Why the node isn't ready for requests; `None` if it is.
    #[must_use]
    pub fn not_ready(&self) -> Option<&'static str> {
        self.0.not_ready()
    }

    /// Shuts down without losing anything: see [`BrokerNode::shutdown`].
    pub async fn shutdown(self) {
        self.0.shutdown().await;
    }
}

/// Whether the node must be admitted to a cluster before it can start.
async fn is_joining(config: &Config, storage: &Storage) -> bool {
    let joins = !config.cluster.join.is_empty() || config.cluster.replace_lost_disk;
    // If the stored identity can't be read, the answer is false, and the start reports the error later.
    joins && storage.load_identity().await.is_ok_and(|stored| stored.is_none_or(|it| it.node == NodeId::default()))
}

/// The bound sockets. They are bound before the node advertises their addresses to other nodes.
struct Listeners {
    client: Listener,
    kafka: Option<Listener>,
    peer: Listener,
    metrics: Option<Listener>,
}

impl Listeners {
    async fn bind(env: &Arc<dyn Env>, config: &Config) -> Result<Self, StartError> {
        let failed = |setting, address: &str| {
            let address = address.to_owned();
            move |source| StartError::Listen { setting, address, source }
        };
        let listen = &config.listen;
        let client = env.listen(&listen.client).await.map_err(failed("listen.client", &listen.client))?;
        let peer = env.listen(&listen.peer).await.map_err(failed("listen.peer", &listen.peer))?;
        let kafka = match &listen.kafka {
            Some(address) => Some(env.listen(address).await.map_err(failed("listen.kafka", address))?),
            None => None,
        };
        let metrics = match &listen.metrics {
            Some(address) => Some(env.listen(address).await.map_err(failed("listen.metrics", address))?),
            None => None,
        };
        Ok(Self { client, kafka, peer, metrics })
    }

    fn addresses(&self, config: &Config) -> Addresses {
        let resolved = |asked: &str, listener: &Listener| {
            if asked.ends_with(":0") { listener.local_address.clone() } else { asked.to_owned() }
        };
        Addresses {
            client: resolved(&config.listen.client, &self.client),
            peer: resolved(&config.listen.peer, &self.peer),
            kafka: config.listen.kafka.as_ref().zip(self.kafka.as_ref()).map(|(asked, bound)| resolved(asked, bound)),
            metrics: self.metrics.as_ref().map(|listener| listener.local_address.clone()),
        }
    }
}
