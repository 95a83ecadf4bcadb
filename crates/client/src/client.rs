//! [`Client`]: the entry point. Everything else is made from it.

mod embedding;

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quorate_proto::v1 as pb;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use quorate_types::{Reason, TopicName};

use crate::access::Access;
use crate::call::call;
use crate::cluster::Cluster;
#[cfg(feature = "tls")]
use crate::connection::TlsSettings;
use crate::connection::{
    Authorization, ConnectionSettings, Connector, KeyFunction, KeySource, Links, observed_tcp_connector,
};
use crate::consumer_name;
use crate::error::ClientError;
use crate::messages::{Messages, Waits};
use crate::proxy::Proxy;
use crate::publisher::{PublishError, PublisherBuilder, PublisherRegistry};
use crate::reader::ReaderBuilder;
use crate::requests::{Replier, RequestBuilder};
use crate::retry::{Deadline, RetrySettings};
use crate::routes::Routes;
use crate::routing::{ClusterView, Router, TopicRef, TopicView};
use crate::span::Spans;
use crate::streams::{Projection, Streams};
use crate::subscriber::SubscriberBuilder;
use crate::subscriptions::Subscriptions;
use crate::topics::Topics;
use crate::transaction::{Batches, Transaction};
use crate::wire::since_epoch_ms;

/// How long to wait for a newly created topic to reach this client's cluster map before reporting it as missing.
const TOPIC_GRACE: Duration = Duration::from_secs(1);

const SERVER_VARIABLE: &str = "QUORATE_SERVER";

/// The default address of a local node.
const LOCAL_SERVER: &str = "127.0.0.1:50051";

/// The default of [`ClientBuilder::startup_patience`]: allows a few connection attempts, yet fails fast.
const STARTUP_TIMEOUT: Duration = Duration::from_millis(700);

/// A clock that returns the time in milliseconds since 1970.
#[derive(Clone)]
pub(crate) struct WallClock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl WallClock {
    pub(crate) fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for WallClock {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str("WallClock")
    }
}

/// A connection to a cluster. Cheap to clone; the clones share connections and the cluster map.
///
/// One reachable address is enough, whichever node it is and whatever addresses the others advertise:
/// the client talks to leaders directly where it can, and through the node it knows where it can't.
#[derive(Clone)]
pub struct Client {
    router: Arc<Router>,
    batches: Arc<Batches>,
    pub(crate) waits: Arc<Waits>,
    pub(crate) publishers: Arc<PublisherRegistry>,
    clock: WallClock,
    pub(crate) consumer_name: Arc<str>,
}

/// Builds a [`Client`]; from [`Client::builder`].
#[derive(Clone)]
#[must_use = "a builder does nothing before `build`"]
pub struct ClientBuilder {
    servers: Vec<String>,
    connection: ConnectionSettings,
    retry: RetrySettings,
    connector: Option<Connector>,
    key: Option<KeySource>,
    /// Takes precedence over `key`.
    key_function: Option<KeyFunction>,
    on_connect: fn(&tokio::net::TcpStream),
    #[cfg(feature = "tls")]
    tls: Option<TlsSettings>,
    clock: Option<WallClock>,
    consumer_name: Option<String>,
    startup_timeout: Duration,
    spans: Spans,
}

impl Client {
    /// Returns a builder with the default settings.
    pub fn builder() -> ClientBuilder {
        ClientBuilder {
            servers: Vec::new(),
            connection: ConnectionSettings::default(),
            retry: RetrySettings::default(),
            connector: None,
            key: None,
            key_function: None,
            on_connect: |_| (),
            #[cfg(feature = "tls")]
            tls: None,
            clock: None,
            consumer_name: None,
            startup_timeout: STARTUP_TIMEOUT,
            spans: Spans::default(),
        }
    }

    /// A client with default settings that knows one address, `host:port`.
    ///
    /// # Errors
    /// See [`ClientBuilder::build`].
    pub fn connect(server: impl Into<String>) -> Result<Self, ClientError> {
        Self::builder().servers([server.into()]).build()
    }

    /// A client with default settings for the addresses in the environment variable `QUORATE_SERVER`, separated by
    /// commas, which the command line reads too. Without it: `127.0.0.1:50051`, where a node on this machine listens by
    /// default.
    ///
    /// With `QUORATE_CA_FILE` it connects with TLS, and trusts the certificate authorities in that file.
    /// `QUORATE_SERVER_NAME` is the name that certificates must have, if that isn't the host of the address.
    /// `QUORATE_KEY_FILE` is the file with an API key.
    ///
    /// # Errors
    /// See [`ClientBuilder::build`].
    pub fn from_env() -> Result<Self, ClientError> {
        ClientBuilder::from_env()?.build()
    }

    /// Publishes to a topic.
    pub fn publisher(&self, topic: impl Into<String>) -> PublisherBuilder {
        PublisherBuilder::new(self.clone(), topic.into())
    }

    /// Reads a topic's log, without any state on the server.
    pub fn reader(&self, topic: impl Into<String>) -> ReaderBuilder {
        ReaderBuilder::new(self.clone(), topic.into())
    }

    /// Receives the messages of a subscription, and acks or nacks them.
    pub fn subscriber(&self, subscription: impl Into<String>) -> SubscriberBuilder {
        SubscriberBuilder::new(self.clone(), subscription.into())
    }

    /// Creates, looks up, changes and deletes topics.
    #[must_use]
    pub fn topics(&self) -> Topics {
        Topics::new(self.clone())
    }

    /// Creates, looks up, changes and deletes subscriptions.
    #[must_use]
    pub fn subscriptions(&self) -> Subscriptions {
        Subscriptions::new(self.clone())
    }

    /// Looks up, lists and deletes single messages.
    #[must_use]
    pub fn messages(&self) -> Messages {
        Messages::new(self.clone())
    }

    /// Manages routes, by which the broker publishes the messages of one topic to other topics.
    #[must_use]
    pub fn routes(&self) -> Routes {
        Routes::new(self.clone())
    }

    /// Begins a transaction, which atomically publishes to several topics and acknowledges deliveries.
    pub fn transaction(&self) -> Transaction {
        Transaction::new(self.clone())
    }

    /// The event streams of a keyed topic.
    #[must_use]
    pub fn streams(&self, topic: impl Into<String>) -> Streams {
        Streams::new(self.clone(), topic.into())
    }

    /// A key-value store; [`Topics::create_store`] creates one.
    #[must_use]
    pub fn store(&self, name: impl Into<String>) -> crate::Store {
        crate::Store::new(self.clone(), name.into())
    }

    /// A named, durable position in all streams of a topic, for a read model.
    pub fn projection(&self, name: impl Into<String>, topic: impl Into<String>) -> Projection {
        Projection::new(self.clone(), name.into(), topic.into())
    }

    /// The time by this client's [clock](ClientBuilder::wall_clock), in ms since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        self.clock.now_ms()
    }

    /// Prepares a request to any one program that answers this name; see [`RequestBuilder`].
    pub fn request(&self, name: impl Into<String>, data: impl Into<Bytes>) -> RequestBuilder {
        RequestBuilder::new(Arc::clone(&self.router), name.into(), data.into())
    }

    /// Answers requests of this name; see [`Replier`].
    pub fn replier(&self, name: impl Into<String>) -> Replier {
        Replier::new(Arc::clone(&self.router), name.into(), Arc::clone(&self.consumer_name))
    }

    /// Access control: the access mode, API keys, grants and quotas.
    #[must_use]
    pub fn access(&self) -> Access {
        Access::new(self.clone())
    }

    /// The cluster map, the health of nodes, leadership.
    #[must_use]
    pub fn cluster(&self) -> Cluster {
        Cluster::new(self.clone())
    }

    /// Sends what the client's publishers have buffered, and then [disconnects](Self::disconnect). Call it before the
    /// process ends, unless you have awaited every receipt. Close subscribers first.
    ///
    /// # Errors
    /// The first failure of a publisher that has lost a message whose receipt wasn't awaited.
    pub async fn close(&self) -> Result<(), PublishError> {
        let outcome = self.publishers.close().await;
        self.disconnect();
        outcome
    }

    pub(crate) fn batches(&self) -> &Arc<Batches> {
        &self.batches
    }

    pub(crate) fn router(&self) -> &Arc<Router> {
        &self.router
    }

    pub(crate) fn wall_clock(&self) -> &WallClock {
        &self.clock
    }

    /// Finds a topic in the cluster map. If a node reports that it exists, waits for a map that has it.
    pub(crate) async fn resolve(&self, name: &str) -> Result<(TopicRef, TopicView), ClientError> {
        let invalid = |error: quorate_types::NameError| ClientError::known(error.reason(), error.to_string());
        TopicName::parse_existing(name).map_err(invalid)?;
        let deadline = Deadline::after(self.router.retry().total);
        self.router.watch_topic(Some(name));
        self.first_view(deadline).await?;
        tokio::select! {
            biased;
            covered = self.router.unless_absent(deadline, self.router.covered(Some(name))) => covered?,
            // A node has refused the API key. Go on to `GetTopic`, which reports the revoked key, or waits for the key
            // file to get a new key.
            _ = self.router.refused() => {}
        }
        if let Some(found) = find(&self.router.view(), name) {
            return Ok(found);
        }
        let request = pb::GetTopicRequest { name: name.to_owned() };
        let answered = call(&self.router, "GetTopic", |channel| {
            let request = request.clone();
            Box::pin(async move { TopicServiceClient::new(channel).get_topic(request).await })
        });
        match answered.await.into_result() {
            Ok(_) => self.find_by(name, deadline).await,
            // The topic may have been created a moment ago, through another node.
            Err(error) if error.is(Reason::TopicNotFound) => {
                self.find_by(name, Deadline::after(TOPIC_GRACE)).await.map_err(|_| error)
            }
            Err(error) => Err(error),
        }
    }

    /// Waits for the topic to appear in the map.
    pub(crate) async fn find_by(&self, name: &str, deadline: Deadline) -> Result<(TopicRef, TopicView), ClientError> {
        self.router.watch_topic(Some(name));
        let mut views = self.router.watch_view();
        let found = views.wait_for(|view| view.topics.contains_key(name));
        let found = match tokio::time::timeout_at(deadline.instant(), found).await {
            Ok(Ok(view)) => find(&view, name),
            _ => None,
        };
        let missing = || {
            ClientError::known(Reason::TopicNotFound, format!("topic {name:?} doesn't exist")).with_fact("topic", name)
        };
        found.ok_or_else(missing)
    }

    /// Waits for the first answer with a cluster map.
    pub(crate) async fn first_view(&self, deadline: Deadline) -> Result<Arc<ClusterView>, ClientError> {
        let mut views = self.router.watch_view();
        let first = views.wait_for(|view| !view.cluster.is_empty() || view.version > 0);
        // `wait_for` fails only if the sender is gone, and the router holds the sender.
        let first = async { first.await.map_or_else(|_| Arc::default(), |view| Arc::clone(&view)) };
        tokio::select! {
            biased;
            view = self.router.unless_absent(deadline, first) => view,
            refused = self.router.refused() => Err(refused),
        }
    }
}

fn find(view: &ClusterView, name: &str) -> Option<(TopicRef, TopicView)> {
    let topic = view.topic(name)?;
    Some((TopicRef { name: name.into(), id: topic.id }, topic.clone()))
}

fn system_clock() -> u64 {
    since_epoch_ms(SystemTime::now())
}

impl ClientBuilder {
    /// Returns a builder with the settings of [`Client::from_env`], so that further settings can be changed.
    ///
    /// # Errors
    /// `INVALID_SETTING` if the variables for TLS don't fit together.
    pub fn from_env() -> Result<Self, ClientError> {
        let given = std::env::var(SERVER_VARIABLE).unwrap_or_default();
        let servers: Vec<&str> = given.split(',').map(str::trim).filter(|server| !server.is_empty()).collect();
        let builder = Client::builder().servers(if servers.is_empty() { vec![LOCAL_SERVER] } else { servers });
        #[cfg(not(feature = "tls"))]
        if std::env::var_os("QUORATE_CA_FILE").is_some_and(|file| !file.is_empty()) {
            return Err(ClientError::invalid_setting(
                "QUORATE_CA_FILE asks for TLS, and quorate-client was built without it",
            ));
        }
        #[cfg(feature = "tls")]
        let builder = match TlsSettings::from_env()? {
            Some(tls) => builder.tls(tls),
            None => builder,
        };
        Ok(Self { key: KeySource::from_env(), ..builder })
    }

    /// Sets the addresses of the nodes to connect to first, each `host:port`. One is enough. With several, the client
    /// can also start while some of these nodes are down.
    pub fn servers(mut self, servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.servers = servers.into_iter().map(Into::into).collect();
        self
    }

    /// Timeouts and keepalive of connections.
    pub fn connection(mut self, settings: ConnectionSettings) -> Self {
        self.connection = settings;
        self
    }

    /// Sets the backoff between attempts, and the deadline of administrative requests.
    pub fn retry(mut self, settings: RetrySettings) -> Self {
        self.retry = settings;
        self
    }

    /// How long to wait for a cluster that this client has never reached, while every address refuses connections or
    /// doesn't exist. Raise it for a program that starts together with its cluster. Default 700 ms.
    ///
    /// Once any node was reached, or if connections time out, requests are retried until their deadline instead.
    pub fn startup_patience(mut self, timeout: Duration) -> Self {
        self.startup_timeout = timeout;
        self
    }

    /// Connects with TLS. Default: without.
    #[cfg(feature = "tls")]
    pub fn tls(mut self, settings: TlsSettings) -> Self {
        self.tls = Some(settings);
        self
    }

    /// Sets how byte streams to nodes are opened, for example through a proxy, a Unix socket or a simulated network.
    /// Default plain TCP. With a connector, the API key is sent over every connection, even without TLS.
    pub fn connector(mut self, connector: Connector) -> Self {
        self.connector = Some(connector);
        self
    }

    /// Sets the API key, which a closed cluster requires. Without TLS, it is sent only to loopback addresses. Default:
    /// none.
    pub fn api_key(mut self, key: impl Into<String>) -> Self {
        self.key = Some(KeySource::Text(key.into()));
        self
    }

    /// Takes the API key, or a token of an identity provider, from a file. It is read again every few seconds, and when
    /// the cluster refuses the key: a client whose key is replaced there goes on with the new one.
    pub fn api_key_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.key = Some(KeySource::File(path.into()));
        self
    }

    /// Where the publish time of messages comes from, in ms since 1970. Default the system's clock.
    pub fn wall_clock(mut self, clock: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        self.clock = Some(WallClock(Arc::new(clock)));
        self
    }

    /// Records `send` and `receive` spans with the global tracer. Messages and requests then carry their `send` span,
    /// sampled or not, and the baggage. With the feature `otel`.
    #[cfg(feature = "otel")]
    pub fn record_spans(mut self) -> Self {
        self.spans.are_recorded = true;
        self
    }

    /// Names this client's consumers in the status of subscriptions: at most 128 bytes, without control characters.
    /// Default `hostname:pid`. A client with its own [connector](Self::connector) and [clock](Self::wall_clock) has no
    /// default name, so that a simulation sends the same bytes in every process.
    pub fn consumer_name(mut self, name: impl Into<String>) -> Self {
        self.consumer_name = Some(name.into());
        self
    }

    /// Starts to connect in the background, on the current tokio runtime, and returns at once.
    ///
    /// # Errors
    /// `INVALID_SETTING` if there is no address, one is not of the form `host:port`, the certificate authorities or the
    /// API key can't be read, the API key would be sent unencrypted to another machine, or the consumer name is
    /// invalid.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn build(mut self) -> Result<Client, ClientError> {
        let is_simulated = self.connector.is_some() && self.clock.is_some();
        let default_name = || (!is_simulated).then(consumer_name::of_this_process);
        let name = self.consumer_name.take().or_else(default_name).unwrap_or_default();
        let clock = self.clock.take().unwrap_or_else(|| WallClock(Arc::new(system_clock)));
        let links = self.links()?;
        let mut bootstrap: Vec<Arc<str>> = self.servers.iter().map(|server| server.as_str().into()).collect();
        // Clients that were given the same list should not all choose the same node.
        fastrand::shuffle(&mut bootstrap);
        let router = Router::start(bootstrap, links, self.retry, self.startup_timeout, self.spans);
        let waits = Arc::new(Waits::new());
        let batches = Arc::new(Batches::new());
        Ok(Client { router, batches, waits, publishers: Arc::default(), clock, consumer_name: name.into() })
    }

    /// Makes a proxy to these servers instead of a client. It never sends this builder's API key.
    ///
    /// # Errors
    /// As [`ClientBuilder::build`].
    pub fn build_proxy(mut self) -> Result<Proxy, ClientError> {
        self.key = None;
        self.key_function = None;
        Ok(Proxy::new(self.links()?, self.servers))
    }

    fn links(&mut self) -> Result<Links, ClientError> {
        self.check()?;
        let is_secured = self.is_secured();
        let connector = self.connector.take().unwrap_or_else(|| observed_tcp_connector(self.on_connect));
        #[cfg(feature = "tls")]
        let connector = match &self.tls {
            Some(tls) => tls.over(connector)?,
            None => connector,
        };
        let authorization = match self.key_function.take() {
            Some(function) => Some(Authorization::from_function(function, is_secured)),
            None => self.key.take().map(|key| Authorization::new(key, is_secured)).transpose()?,
        };
        Ok(Links::new(self.connection, connector, authorization))
    }
}

impl fmt::Debug for Client {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("Client").field("router", &self.router).finish_non_exhaustive()
    }
}

impl fmt::Debug for ClientBuilder {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("ClientBuilder").field("servers", &self.servers).finish_non_exhaustive()
    }
}
