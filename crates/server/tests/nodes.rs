//! In-process test nodes, with real loopback sockets and RocksDB in temporary directories.

#![allow(clippy::unwrap_used, clippy::cast_possible_truncation)]
#![allow(missing_docs, unreachable_pub)]

pub mod remote;
pub mod stream;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::iter::repeat_with;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use futures::future::{BoxFuture, FutureExt, TryFutureExt};
use parking_lot::Mutex;
use quorate_consensus::{BoxIo, DiskSpace, Env, Listener};
use quorate_proto::v1;
use quorate_proto::v1::cluster_service_client::ClusterServiceClient;
use quorate_proto::v1::publisher_service_client::PublisherServiceClient;
use quorate_proto::v1::reader_service_client::ReaderServiceClient;
use quorate_proto::v1::subscription_service_client::SubscriptionServiceClient;
use quorate_proto::v1::topic_service_client::TopicServiceClient;
use quorate_server::config::{LogConfig, LogFormat};
use quorate_server::{Config, Node, Runtimes, StartError, SystemEnv};
use quorate_storage::{OpenError, Storage};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;
use tonic::{Code, IntoRequest, Request, Status};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;
use tonic_types::StatusExt;

/// Timeout for any event that a test expects.
pub const TEST_TIMEOUT: Duration = Duration::from_secs(30);

/// The production environment with sockets bound in advance, so that no other process can take their ports.
#[derive(Clone, Default)]
pub struct TestEnv {
    bound: Arc<Mutex<BTreeMap<String, std::net::TcpListener>>>,
    /// Simulated free space in MiB, by data directory. `None` makes the check fail.
    full: Arc<Mutex<BTreeMap<PathBuf, Option<u64>>>>,
    /// How far the node's clock is ahead of the real time.
    ahead: Duration,
    /// How far the clocks of all nodes have stepped forward.
    stepped: Arc<Mutex<Duration>>,
    /// The feature level of an older release that the node reports.
    level: Option<u32>,
    key_file: Option<PathBuf>,
}

/// The ports that this program may use. They lie below the range that Linux uses for outgoing connections, which could
/// otherwise take the port of a node that is being restarted. `cargo xtask test` gives each running test its own range.
static PORTS: LazyLock<Range<u16>> = LazyLock::new(|| {
    let range = std::env::var("QUORATE_TEST_PORTS").unwrap_or_else(|_| "10000..20000".to_owned());
    let (first, end) = range.split_once("..").expect("FIRST..END");
    first.parse().expect("a port")..end.parse().expect("a port")
});

/// Ports that any test of this process has had. They aren't reused, because their node may be restarting.
static RESERVED: Mutex<BTreeSet<u16>> = Mutex::new(BTreeSet::new());

impl TestEnv {
    /// Binds a free port and returns its address.
    pub fn reserve(&self) -> String {
        let mut ports = repeat_with(|| fastrand::u16(PORTS.clone())).filter(|port| RESERVED.lock().insert(*port));
        let socket = ports.find_map(|port| std::net::TcpListener::bind(("127.0.0.1", port)).ok()).unwrap();
        let address = socket.local_addr().unwrap().to_string();
        self.bound.lock().insert(address.clone(), socket);
        address
    }
}

impl Env for TestEnv {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        let listening = match self.bound.lock().remove(address) {
            None => SystemEnv::default().listen(address),
            Some(socket) => async move {
                socket.set_nonblocking(true)?;
                quorate_server::env::accepting(tokio::net::TcpListener::from_std(socket)?)
            }
            .boxed(),
        };
        listening.map_ok(remote::disguised).boxed()
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        SystemEnv::default().connect(address)
    }

    fn has_tls(&self) -> bool {
        true
    }

    fn feature_level(&self) -> u32 {
        self.level.unwrap_or(quorate_model::FEATURE_LEVEL)
    }

    fn wall_clock_ms(&self) -> u64 {
        let ahead = self.ahead + *self.stepped.lock();
        SystemEnv::default().wall_clock_ms() + u64::try_from(ahead.as_millis()).unwrap()
    }

    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        SystemEnv { key_file: self.key_file.clone(), ..SystemEnv::default() }.open_storage(data_dir)
    }

    fn disk_space(&self, data_dir: &Path) -> Option<DiskSpace> {
        let system = SystemEnv { max_reserve: Some(DiskSpace::MIN_RESERVE), ..SystemEnv::default() };
        match self.full.lock().get(data_dir) {
            Some(free_mib) => free_mib.map(|mib| DiskSpace { total: 100 << 30, free: mib << 20, max_reserve: None }),
            None => system.disk_space(data_dir),
        }
    }
}

/// A test node's id and addresses.
#[derive(Clone)]
pub struct Place {
    pub id: u64,
    pub client: String,
    pub peer: String,
}

impl Place {
    fn as_voter(&self) -> String {
        format!("{}={}", self.id, self.peer)
    }
}

/// A cluster of nodes in this process.
pub struct Cluster {
    env: Arc<TestEnv>,
    directory: TempDir,
    /// The initial voters, as configured. Joining nodes get a seed address instead.
    voters: String,
    /// Nodes up to this id are configured statically; later ones join.
    static_nodes: u64,
    pub places: Vec<Place>,
    pub nodes: BTreeMap<u64, Node>,
}

impl Cluster {
    /// Starts `count` nodes, all of them voters, and waits until each is ready and knows the others.
    pub async fn start(count: u64) -> Self {
        Self::start_with_voters(count, count).await
    }

    /// Like [`Cluster::start`], but only the first `voters` nodes are voters of the metadata group.
    pub async fn start_with_voters(count: u64, voters: u64) -> Self {
        let mut cluster = Self::prepare(count);
        let voters: Vec<String> =
            cluster.places.iter().filter(|place| place.id <= voters).map(Place::as_voter).collect();
        cluster.voters = voters.join(",");
        for id in 1..=count {
            cluster.start_node(id).await;
        }
        for place in cluster.places.clone() {
            ready(&place.client).await;
            let nodes = usize::try_from(count).unwrap();
            watch_until(&place.client, |map| map.nodes.len() == nodes).await;
        }
        cluster
    }

    /// Starts one node with extra settings, and waits until it is ready.
    pub async fn start_one_with(settings: &[&str]) -> Self {
        let mut cluster = Self::prepare(1);
        let node = cluster.try_start(1, settings).await.unwrap();
        cluster.nodes.insert(1, node);
        ready(&cluster.place(1).client).await;
        cluster
    }

    /// Allocates addresses and directories for `count` nodes.
    pub fn prepare(count: u64) -> Self {
        // `QUORATE_TEST_LOG=debug` shows what the nodes log.
        if let Ok(level) = std::env::var("QUORATE_TEST_LOG") {
            let log = LogConfig { level, format: LogFormat::Human };
            quorate_server::telemetry::install(&log).unwrap();
        }
        let env = Arc::new(TestEnv::default());
        let places: Vec<Place> =
            (1..=count).map(|id| Place { id, client: env.reserve(), peer: env.reserve() }).collect();
        let voters: Vec<String> = places.iter().map(Place::as_voter).collect();
        let directory = tempfile::tempdir().unwrap();
        Self { env, directory, voters: voters.join(","), static_nodes: count, places, nodes: BTreeMap::new() }
    }

    /// Reserves the addresses of a node that will join.
    pub fn add_place(&mut self) -> Place {
        let id = self.places.iter().map(|place| place.id).max().unwrap() + 1;
        let place = Place { id, client: self.env.reserve(), peer: self.env.reserve() };
        self.places.push(place.clone());
        place
    }

    /// Joins a node with an empty directory. The cluster assigns it the next id.
    pub async fn join(&mut self) -> Place {
        let place = self.add_place();
        self.start_node(place.id).await;
        ready(&place.client).await;
        place
    }

    pub fn place(&self, id: u64) -> Place {
        self.places.iter().find(|place| place.id == id).cloned().unwrap()
    }

    /// Returns a node's configuration, with `section.key=value` overrides.
    pub fn config(&self, id: u64, settings: &[&str]) -> Config {
        let place = self.place(id);
        let mut flags = if id <= self.static_nodes {
            vec![format!("node.id={id}"), "cluster.name=test".to_owned(), format!("cluster.voters={}", self.voters)]
        } else {
            let others: Vec<String> = self.places.iter().take(2).map(|place| place.peer.clone()).collect();
            vec![format!("cluster.join={}", others.join(","))]
        };
        flags.extend([
            format!("node.data_dir={}", self.data_dir(id).display()),
            format!("listen.client={}", place.client),
            format!("listen.peer={}", place.peer),
            // Turn the metrics listener off, because several nodes can't share its default address.
            "listen.metrics=".to_owned(),
            "kafka.initial_rebalance_delay_ms=0".to_owned(),
        ]);
        flags.extend(settings.iter().map(|setting| (*setting).to_owned()));
        Config::load(None, [], &flags).unwrap()
    }

    /// Starts a node whose clock is ahead.
    pub async fn start_node_ahead(&mut self, id: u64, ahead: Duration) {
        self.start_node_in(id, TestEnv { ahead, ..TestEnv::clone(&self.env) }, &[]).await;
    }

    /// Steps the wall clocks of all nodes forward, and returns their new time.
    pub fn step_clocks(&self, step: Duration) -> u64 {
        *self.env.stepped.lock() += step;
        self.env.wall_clock_ms()
    }

    /// Starts a node that reports the feature level of an older release.
    pub async fn start_node_of_level(&mut self, id: u64, level: u32) {
        self.start_node_of_level_with(id, level, &[]).await;
    }

    /// Like [`Cluster::start_node_of_level`], with `section.key=value` overrides.
    pub async fn start_node_of_level_with(&mut self, id: u64, level: u32, settings: &[&str]) {
        self.start_node_in(id, TestEnv { level: Some(level), ..TestEnv::clone(&self.env) }, settings).await;
    }

    async fn start_node_in(&mut self, id: u64, env: TestEnv, settings: &[&str]) {
        let config = self.config(id, settings);
        let env = TestEnv { key_file: config.storage.key_file.clone(), ..env };
        let node = Node::start(Arc::new(env), config, Runtimes::current()).await.unwrap();
        self.nodes.insert(id, node);
    }

    pub async fn start_node(&mut self, id: u64) {
        let node = self.try_start(id, &[]).await.unwrap();
        self.nodes.insert(id, node);
    }

    pub async fn try_start(&self, id: u64, settings: &[&str]) -> Result<Node, StartError> {
        let runtimes = Runtimes::current();
        let env: Arc<dyn Env> = Arc::clone(&self.env) as Arc<dyn Env>;
        Node::start(env, self.config(id, settings), runtimes).await
    }

    pub async fn stop_node(&mut self, id: u64) {
        let node = self.nodes.remove(&id).unwrap();
        tokio::time::timeout(TEST_TIMEOUT, node.shutdown()).await.unwrap();
    }

    /// Opens the storage of a stopped node.
    pub async fn storage(&self, id: u64) -> Storage {
        self.env.open_storage(&self.data_dir(id)).await.unwrap()
    }

    fn data_dir(&self, id: u64) -> PathBuf {
        self.directory.path().join(format!("node-{id}"))
    }

    /// Gives a stopped node another peer address for its next start.
    pub fn change_peer_address(&mut self, id: u64) {
        self.places.iter_mut().find(|place| place.id == id).unwrap().peer = self.env.reserve();
    }

    /// Empties the data directory of a stopped node.
    pub fn lose_disk(&self, id: u64) {
        std::fs::remove_dir_all(self.data_dir(id)).unwrap();
    }

    /// Makes exactly these nodes report `free_mib` free on a 100 GiB disk. `None` makes the check fail.
    pub fn fill_disks(&self, nodes: &[u64], free_mib: Option<u64>) {
        *self.env.full.lock() = nodes.iter().map(|id| (self.data_dir(*id), free_mib)).collect();
    }

    pub async fn stop(mut self) {
        for id in self.places.iter().map(|place| place.id).collect::<Vec<_>>() {
            if self.nodes.contains_key(&id) {
                self.stop_node(id).await;
            }
        }
    }
}

/// Polls until `look` returns a value.
pub async fn eventually<T>(what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let began = tokio::time::Instant::now();
    // Many polls open a connection, so a long wait polls less often.
    let pause = || (began.elapsed() / 20).clamp(Duration::from_millis(10), Duration::from_millis(100));
    let polling = async {
        loop {
            match look().await {
                Some(found) => return found,
                None => tokio::time::sleep(pause()).await,
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, polling).await.expect(what)
}

pub async fn channel(address: &str) -> Channel {
    Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap()
}

pub async fn publisher(address: &str) -> PublisherServiceClient<Channel> {
    PublisherServiceClient::new(channel(address).await).max_encoding_message_size(64 << 20)
}

pub async fn reader(address: &str) -> ReaderServiceClient<Channel> {
    ReaderServiceClient::new(channel(address).await).max_decoding_message_size(64 << 20)
}

pub async fn topics(address: &str) -> TopicServiceClient<Channel> {
    TopicServiceClient::new(channel(address).await)
}

pub async fn subscriptions(address: &str) -> SubscriptionServiceClient<Channel> {
    SubscriptionServiceClient::new(channel(address).await)
}

pub async fn clusters(address: &str) -> ClusterServiceClient<Channel> {
    ClusterServiceClient::new(channel(address).await)
}

/// Waits until the node is ready.
pub async fn ready(address: &str) {
    let request = HealthCheckRequest { service: "quorate.ready".to_owned() };
    let wait = async {
        let mut states = HealthClient::new(channel(address).await).watch(request).await.unwrap().into_inner();
        while let Some(state) = states.message().await.unwrap() {
            if state.status() == ServingStatus::Serving {
                return;
            }
        }
        panic!("the health watch ended");
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the node becomes ready");
}

/// Watches the cluster from a node until the map is as wanted, and returns it.
pub async fn watch_until(address: &str, wanted: impl Fn(&v1::ClusterMap) -> bool) -> v1::ClusterMap {
    let wait = async {
        let mut maps =
            clusters(address).await.watch_cluster(v1::WatchClusterRequest::default()).await.unwrap().into_inner();
        while let Some(response) = maps.message().await.unwrap() {
            let map = response.cluster.unwrap();
            if wanted(&map) {
                return map;
            }
        }
        panic!("the cluster watch ended");
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("the map becomes as wanted")
}

/// Creates a topic with the given partitions and the defaults of everything else.
pub async fn create(address: &str, name: &str, partitions: u32) -> v1::Topic {
    let topic = v1::Topic { name: name.to_owned(), partitions: Some(partitions), ..v1::Topic::default() };
    let request = v1::CreateTopicRequest { topic: Some(topic), request_id: String::new() };
    topics(address).await.create_topic(request).await.unwrap().into_inner().topic.unwrap()
}

/// Gives a topic more partitions, even if its keys are in use.
pub async fn grow(address: &str, name: &str, partitions: u32) {
    let topic = v1::Topic { name: name.to_owned(), partitions: Some(partitions), ..v1::Topic::default() };
    let update_mask = Some(prost_types::FieldMask { paths: vec!["partitions".to_owned()] });
    let request = v1::UpdateTopicRequest { topic: Some(topic), update_mask, force: true, ..Default::default() };
    topics(address).await.update_topic(request).await.unwrap();
}

pub fn message(data: &str) -> v1::Message {
    v1::Message { data: data.to_owned().into(), ..v1::Message::default() }
}

/// Publishes and expects every message to be accepted.
pub async fn publish(address: &str, topic: &str, partition: Option<u32>, data: &[&str]) -> Vec<v1::Published> {
    let messages = data.iter().map(|data| message(data)).collect();
    let request = v1::PublishRequest { topic: topic.to_owned(), partition, messages };
    let response = publisher(address).await.publish(request).await.unwrap().into_inner();
    response.results.into_iter().map(|result| published(result).unwrap()).collect()
}

/// Publishes one message to a partition, retrying only if it certainly wasn't appended.
pub async fn publish_with_retries(address: &str, topic: &str, partition: u32, data: &str) {
    publish_despite(&["NO_LEADER"], address, topic, partition, data).await;
}

/// Publishes one message to a partition until it is acknowledged. It may be appended several times.
pub async fn publish_at_least_once(address: &str, topic: &str, partition: u32, data: &str) {
    publish_despite(&["NO_LEADER", "COMMIT_UNKNOWN"], address, topic, partition, data).await;
}

async fn publish_despite(reasons: &[&str], address: &str, topic: &str, partition: u32, data: &str) {
    let request =
        v1::PublishRequest { topic: topic.to_owned(), partition: Some(partition), messages: vec![message(data)] };
    let mut publisher = publisher(address).await;
    let wait = async {
        loop {
            let response = publisher.publish(request.clone()).await.unwrap().into_inner();
            match published(response.results.into_iter().next().unwrap()) {
                Ok(_) => return,
                // The retry needs no pause, because the node has waited for a leader before it answered.
                Err(error) => assert!(reasons.contains(&error.reason.as_str()), "{error:?}"),
            }
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, wait).await.expect("a leader is elected");
}

pub fn published(result: v1::PublishResult) -> Result<v1::Published, v1::PublishError> {
    match result.outcome.unwrap() {
        v1::publish_result::Outcome::Published(published) => Ok(published),
        v1::publish_result::Outcome::Error(error) => Err(error),
    }
}

pub fn position(position: v1::position::Position) -> Option<v1::Position> {
    Some(v1::Position { position: Some(position) })
}

/// Reads from `start` to the end of the topic.
pub async fn read_from(
    address: &str,
    topic: &str,
    start: Option<v1::Position>,
) -> Result<Vec<v1::ReceivedMessage>, Status> {
    read(address, v1::ReadRequest { topic: topic.to_owned(), start, stop_at_end: true, ..Default::default() }).await
}

/// Reads until the response stream ends.
pub async fn read(
    address: &str,
    request: impl IntoRequest<v1::ReadRequest>,
) -> Result<Vec<v1::ReceivedMessage>, Status> {
    let mut responses = reader(address).await.read(request).await?.into_inner();
    let mut received = Vec::new();
    while let Some(response) = responses.message().await? {
        if let Some(v1::read_response::Content::Messages(messages)) = response.content {
            received.extend(messages.messages);
        }
    }
    Ok(received)
}

pub fn texts(received: &[v1::ReceivedMessage]) -> Vec<String> {
    let text = |message: &v1::ReceivedMessage| String::from_utf8(message.message.clone().unwrap().data.to_vec());
    received.iter().map(|message| text(message).unwrap()).collect()
}

/// Builds a request that asks for a redirect to the leader instead of forwarding.
pub fn direct<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("quorate-routing", "direct".parse().unwrap());
    request
}

/// Returns the code, reason and metadata of an error.
pub fn refusal(status: &Status) -> (Code, String, BTreeMap<String, String>) {
    let details = status.get_error_details();
    let info = details.error_info().unwrap_or_else(|| panic!("no ErrorInfo in {status:?}"));
    assert_eq!(info.domain, "quorate");
    (status.code(), info.reason.clone(), info.metadata.clone().into_iter().collect())
}

/// Sends an HTTP GET and returns the response.
pub async fn get(address: &str, path: &str) -> String {
    let mut connection = tokio::net::TcpStream::connect(address).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nhost: {address}\r\nconnection: close\r\n\r\n");
    connection.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    connection.read_to_string(&mut response).await.unwrap();
    response
}
