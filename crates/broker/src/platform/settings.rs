//! The settings of a broker. The server reads and checks them.

mod blobs;
pub mod push_policy;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::PathBuf;

use quorate_consensus::DetectionSettings;
use quorate_model::NodeId;

pub(crate) use self::blobs::ENCRYPTED_COPIES_LEVEL;
pub use self::blobs::{BlobSettings, BlobStore, StoredObject, TierLimits, TierSettings};

/// The sections of a node's configuration that concern the broker.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Section `node`.
    pub node: NodeConfig,
    /// Section `cluster`.
    pub cluster: ClusterConfig,
    /// Section `listen`.
    pub listen: ListenConfig,
    /// Section `tls`.
    pub tls: TlsConfig,
    /// Section `jwt`; `None`: tokens aren't accepted.
    pub jwt: Option<JwtConfig>,
    /// Section `blobs`; `None`: the node has no store.
    pub blobs: Option<BlobSettings>,
    /// Section `tier`; `None`: the node has no store.
    pub tier: Option<TierSettings>,
    /// Section `push`.
    pub push: std::sync::Arc<push_policy::PushPolicy>,
    /// Section `retention`: the limits of a new topic that sets none.
    pub retention: quorate_model::Retention,
    /// Whether `retention.age_ms` was set. Only then is it a limit, instead of a kept time.
    pub is_retention_age_set: bool,
    /// `retention.expire_without_subscriber`.
    pub expire_without_subscriber: bool,
    /// The limits in section `kafka`.
    pub kafka: KafkaLimits,
    /// Section `detection`.
    pub detection: DetectionSettings,
    /// Section `limits`.
    pub limits: LimitsConfig,
    /// `storage.scrub_interval_ms`.
    pub scrub_interval_ms: u64,
    /// Whether `cluster.name` was set explicitly.
    pub names_cluster: bool,
    /// The settings that operators may see, by name, without secrets.
    pub shown: BTreeMap<String, String>,
}

/// The limits that this node applies as a coordinator of Kafka's groups and transactions.
#[derive(Clone, Copy, Debug)]
pub struct KafkaLimits {
    /// The longest timeout that a producer may give its transactions.
    pub transaction_timeout_ms: u32,
    /// The most transactional ids of all coordinators together.
    pub transactional_ids: u32,
    /// How long an offset is kept after its commit, and after its group lost the last member.
    pub offsets_retention_ms: u64,
}

impl Settings {
    /// Whether this node is an initial voter of the metadata group.
    pub(crate) fn is_voter(&self) -> bool {
        self.cluster.voters.iter().any(|voter| voter.node == self.node.id)
    }

    /// The first listener that other machines can reach; `None` if there is none, or `cluster.insecure` is set.
    #[must_use]
    pub fn exposed_listener(&self) -> Option<ExposedListener> {
        if self.cluster.insecure {
            return None;
        }

        let listeners = [
            ("listen.client", Some(&self.listen.client)),
            ("listen.peer", Some(&self.listen.peer)),
            ("listen.kafka", self.listen.kafka.as_ref()),
            ("listen.metrics", self.listen.metrics.as_ref()),
        ];
        listeners.into_iter().find_map(|(setting, address)| {
            let address = address.filter(|address| !is_loopback(address))?;
            Some(ExposedListener { setting, address: address.clone() })
        })
    }

    /// Whether a data directory with the id `node`, which isn't the configured one, may belong to a node that has
    /// replaced the configured node after it lost its disk.
    #[must_use]
    pub fn may_be_replaced_by(&self, node: NodeId) -> bool {
        self.cluster.replace_lost_disk
            && node > self.node.id
            && self.cluster.voters.iter().all(|voter| voter.node != node)
    }
}

/// Section `node`.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// 1 to 65,535, and never reused in a cluster. 0: the cluster assigns an id when the node joins.
    pub id: NodeId,
    /// Directory of the database.
    pub data_dir: PathBuf,
    /// The address advertised to clients; `None`: the listen address.
    pub client_address: Option<String>,
    /// The address advertised to other nodes; `None`: the listen address.
    pub peer_address: Option<String>,
    /// The address advertised to clients of `listen.kafka`; `None`: the listen address.
    pub kafka_address: Option<String>,
    /// Rack, room or availability zone; empty: unknown.
    pub zone: String,
}

/// Section `cluster`.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// The cluster's name. Nodes configured with another name are refused.
    pub name: String,
    /// The initial voters of the metadata group, by ascending node id.
    pub voters: Vec<Voter>,
    /// Peer addresses of an existing cluster to join, as an alternative to initial voters.
    pub join: Vec<String>,
    /// Whether the node may listen beyond loopback in a cluster that isn't secured.
    pub insecure: bool,
    /// File with the first administrator's API key. With it, a new cluster enforces access control from the start.
    pub admin_key_file: Option<PathBuf>,
    /// File with the invitation needed to join a closed cluster.
    pub invitation_file: Option<PathBuf>,
    /// Time after which the replicas of a node that is down are created again elsewhere.
    pub heal_after_ms: u64,
    /// Whether a node that has lost its data directory rejoins as its own replacement.
    pub replace_lost_disk: bool,
    /// Whether a corrupt database is moved aside and treated as lost.
    pub replace_damaged_disk: bool,
    /// Whether the node runs on a data directory that was restored from an older copy.
    pub accept_older_data: bool,
    /// Whether the node keeps the cluster at its feature level until an operator finishes the upgrade.
    pub hold_upgrade: bool,
    /// With `accept_older_data`: the nodes whose return the first elections after the restore don't wait for.
    pub waived_nodes: Vec<NodeId>,
    /// File with a closed cluster's CA certificate, for a node that rejoins after losing its data.
    pub ca_file: Option<PathBuf>,
}

/// A node of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The node's id.
    pub node: NodeId,
    /// The address at which the node listens for other nodes, as `host:port`.
    pub peer_address: String,
}

/// Section `listen`; addresses are `host:port`, port 0 lets the system choose.
#[derive(Clone, Debug)]
pub struct ListenConfig {
    /// gRPC for clients.
    pub client: String,
    /// gRPC for other nodes.
    pub peer: String,
    /// A listener for Kafka's protocol only. With `None`, that protocol is served only on the gRPC address `client`.
    pub kafka: Option<String>,
    /// HTTP for metrics and probes; `None`: not served.
    pub metrics: Option<String>,
}

/// A listener that other machines can reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExposedListener {
    setting: &'static str,
    address: String,
}

impl fmt::Display for ExposedListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "other machines can reach {} ({})", self.setting, self.address)
    }
}

/// Whether only this machine can reach `address`, which is `host:port`. No name but `localhost` counts, because any
/// other may resolve differently at the next start.
#[must_use]
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
    host == "localhost" || host.parse().is_ok_and(|host: IpAddr| host.to_canonical().is_loopback())
}

/// Section `tls`.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// The server certificate for client connections; `None`: no TLS.
    pub files: Option<TlsFiles>,
    /// Certificate authorities of clients; `None`: clients aren't asked for a certificate.
    pub client_ca_file: Option<PathBuf>,
    /// Further DNS names and IP addresses for this node's certificate from the cluster's CA.
    pub names: Vec<String>,
    /// The networks of proxies that terminate TLS. A secured cluster accepts their plaintext.
    pub trusted_proxies: Vec<push_policy::Network>,
}

/// A certificate and its private key, in PEM format.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate, followed by its intermediate certificates.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Section `jwt`.
#[derive(Clone, Debug)]
pub struct JwtConfig {
    /// The public keys of the identity provider.
    pub keys: JwtKeys,
    /// The required issuer (`iss`) of tokens.
    pub issuer: String,
    /// The required audience (`aud`) of tokens.
    pub audience: String,
    /// The claim with the caller's groups.
    pub groups_claim: String,
}

/// The source of an identity provider's public keys. Displayed with the name of its setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtKeys {
    /// In a file.
    File(PathBuf),
    /// At an https URL.
    Url(String),
}

/// Section `limits`.
#[derive(Clone, Copy, Debug)]
pub struct LimitsConfig {
    /// Published bytes that may wait for a quorum, over all clients.
    pub in_flight_bytes: usize,
    /// Published batches that may wait for a quorum, over all clients.
    pub in_flight_requests: usize,
    /// Bytes that may wait for this node's disk.
    pub queued_bytes: u64,
    /// Bytes of the newest log entries kept in memory, over all replicas.
    pub tail_cache_bytes: u64,
    /// Client connections.
    pub connections: usize,
    /// Client connections from one address.
    pub connections_per_address: usize,
    /// Requests and streams open per client connection.
    pub streams_per_connection: u32,
    /// Requests and streams open over all clients.
    pub requests: usize,
    /// Bytes of partially received requests, over all clients.
    pub receive_bytes: usize,
    /// Partitions that are read at the same time.
    pub readers: usize,
    /// Bytes that were read from disk and not sent to readers yet.
    pub read_ahead_bytes: usize,
    /// Replicas per node, on average over the cluster.
    pub partitions_per_node: usize,
    /// The limits that a single caller may use up completely.
    pub unshared: UnsharedLimits,
    /// Rate at which partitions led here are copied to new replicas, all copies together.
    pub catch_up_bytes_per_second: u64,
    /// Rate at which this node copies records for compaction and erasure; 0 pauses.
    pub rewrite_bytes_per_second: u64,
    /// Time that open requests have to finish when the node is stopped.
    pub drain_ms: u64,
    /// Worker threads for clients, and as many for consensus; 0: by the number of processors.
    pub threads: usize,
}

/// The limits that one caller of a closed cluster may use up, because the operator has set them explicitly. Of every
/// other limit, a part is kept free for other callers (docs/design/limits.md).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UnsharedLimits {
    /// `limits.requests`.
    pub requests: bool,
    /// `limits.readers`.
    pub readers: bool,
    /// `limits.receive_bytes`.
    pub receive_bytes: bool,
    /// `limits.partitions_per_node`.
    pub partitions_per_node: bool,
}

impl UnsharedLimits {
    /// Whether the limit with this name is unshared. Only the end of the name is compared, because a part of a setting
    /// has a name such as "the streams of limits.requests".
    pub(crate) fn contains(self, limit: &str) -> bool {
        (self.requests && limit.ends_with("limits.requests"))
            || (self.readers && limit.ends_with("limits.readers"))
            || (self.receive_bytes && limit.ends_with("limits.receive_bytes"))
            || (self.partitions_per_node && limit.ends_with("limits.partitions_per_node"))
    }
}

impl JwtKeys {
    /// The name of the setting that selects this source.
    #[must_use]
    pub const fn setting(&self) -> &'static str {
        match self {
            Self::File(_) => "jwt.keys_file",
            Self::Url(_) => "jwt.keys_url",
        }
    }
}

impl fmt::Display for JwtKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}: {}", self.setting(), path.display()),
            Self::Url(url) => write!(f, "{}: {url}", self.setting()),
        }
    }
}

/// A node's listen addresses, with the actual ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// gRPC for clients.
    pub client: String,
    /// gRPC for other nodes.
    pub peer: String,
    /// The listener for Kafka's protocol only, if there is one.
    pub kafka: Option<String>,
    /// HTTP for metrics and probes, if served.
    pub metrics: Option<String>,
}

impl Addresses {
    /// The addresses advertised to clients and to other nodes. A configured port 0 is replaced by the actual port.
    pub(crate) fn advertised(&self, node: &NodeConfig) -> (String, String) {
        (advertised(node.client_address.as_ref(), &self.client), advertised(node.peer_address.as_ref(), &self.peer))
    }

    /// The address advertised to the clients of `listen.kafka`, if the node has that listener.
    pub(crate) fn advertised_kafka(&self, node: &NodeConfig) -> Option<String> {
        self.kafka.as_ref().map(|bound| advertised(node.kafka_address.as_ref(), bound))
    }
}

fn advertised(configured: Option<&String>, bound: &str) -> String {
    let Some(address) = configured else { return bound.to_owned() };
    match (address.strip_suffix(":0"), bound.rsplit_once(':')) {
        (Some(host), Some((_, port))) => format!("{host}:{port}"),
        _ => address.clone(),
    }
}
