//! The configuration of a node: a TOML file, environment variables over it, flags over both.

mod file;
mod keys;
mod layers;
pub(crate) mod machine;
mod problem;
mod reading;
mod together;
mod units;

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};
use std::path::{Path, PathBuf};

use quorate_consensus::DetectionSettings;
use quorate_model::NodeId;

pub use keys::{KEYS, Key, Kind};
pub use machine::FolderError;
pub use problem::{ConfigError, Origin, Problem};

use layers::{Layers, expected};
use reading::Reading;

/// Everything that can be set. `quorate server check` prints it; [`Config::template`] documents it.
#[derive(Clone, Debug)]
pub struct Config {
    /// Who this node is.
    pub node: NodeConfig,
    /// Which cluster it belongs to.
    pub cluster: ClusterConfig,
    /// Where it listens.
    pub listen: ListenConfig,
    /// Certificates for clients.
    pub tls: TlsConfig,
    /// Tokens of an identity provider; `None`: they aren't accepted.
    pub jwt: Option<JwtConfig>,
    /// Web pages and names that HTTP requests may come from.
    pub http: HttpConfig,
    /// The database.
    pub storage: StorageConfig,
    /// Section `detection`: when another node counts as down.
    pub detection: DetectionSettings,
    /// Bounds on what clients may ask.
    pub limits: LimitsConfig,
    /// Logging.
    pub log: LogConfig,
    /// Where the log goes; `None`: to standard error.
    pub log_file: Option<LogFile>,
    /// `tracing.endpoint`: the URL that spans are sent to; `None`: none are recorded.
    pub tracing_endpoint: Option<String>,
    /// Each setting's value as written and its origin, for the report.
    settings: Vec<(&'static str, String, Origin)>,
    /// Warnings about environment variables that are ignored.
    misspelt: Vec<String>,
}

/// Section `node`.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// 1 to 65,535; unique in the cluster for all time. 0: the cluster that the node joins gives it one.
    pub id: NodeId,
    /// Folder of the database.
    pub data_dir: PathBuf,
    /// Where clients reach the node; `None`: where it listens.
    pub client_address: Option<String>,
    /// Where other nodes reach the node; `None`: where it listens.
    pub peer_address: Option<String>,
    /// Rack, room or availability zone; empty: unknown.
    pub zone: String,
}

/// Section `cluster`.
#[derive(Clone, Debug)]
pub struct ClusterConfig {
    /// Name; nodes of other names are refused.
    pub name: String,
    /// First holders of the metadata group, by ascending node id.
    pub voters: Vec<Voter>,
    /// Peer listeners of a cluster to join, instead.
    pub join: Vec<String>,
    /// Whether this node founds the cluster alone.
    pub found: bool,
    /// File with the key of the first administrator. A new cluster is closed with it from the start.
    pub admin_key_file: Option<PathBuf>,
    /// File with the invitation to that cluster, if it is closed.
    pub invitation_file: Option<PathBuf>,
    /// Time after which the replicas of a node that is down are created again elsewhere.
    pub heal_after_ms: u64,
    /// Whether a node whose data folder was lost replaces its former self.
    pub replace_lost_disk: bool,
    /// Whether a database that damage has stopped is set aside, and counts as lost.
    pub replace_damaged_disk: bool,
    /// File with the authority of a closed cluster, for such a node.
    pub ca_file: Option<PathBuf>,
}

/// A node of the metadata group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Voter {
    /// Its id.
    pub node: NodeId,
    /// Its peer listener, `host:port`.
    pub peer_address: String,
}

/// Section `listen`; addresses are `host:port`, port 0 lets the system choose.
#[derive(Clone, Debug)]
pub struct ListenConfig {
    /// gRPC for clients.
    pub client: String,
    /// gRPC for other nodes.
    pub peer: String,
    /// HTTP for metrics and probes; `None`: not served.
    pub metrics: Option<String>,
}

/// Section `tls`.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    /// What clients are shown; `None`: no TLS.
    pub files: Option<TlsFiles>,
    /// Certificate authorities of clients; `None`: clients aren't asked for a certificate.
    pub client_ca_file: Option<PathBuf>,
}

/// A certificate and its private key, in PEM format.
#[derive(Clone, Debug)]
pub struct TlsFiles {
    /// The certificate, and those that lead to the authority behind it.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// Section `jwt`.
#[derive(Clone, Debug)]
pub struct JwtConfig {
    /// The public keys of the identity provider.
    pub keys: JwtKeys,
    /// Who must have issued a token.
    pub issuer: String,
    /// Whom a token must be for.
    pub audience: String,
    /// The claim with the caller's groups.
    pub groups_claim: String,
}

/// Where the public keys of an identity provider are. Shown with its setting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum JwtKeys {
    /// In a file.
    File(PathBuf),
    /// At an https URL.
    Url(String),
}

/// Section `http`.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Origins of web pages that may send requests.
    pub origins: Vec<String>,
    /// Names under which clients on the same machine reach the node.
    pub hosts: Vec<String>,
}

/// Section `storage`.
#[derive(Clone, Copy, Debug)]
pub struct StorageConfig {
    /// Write buffers and cached blocks together.
    pub memory_bytes: usize,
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
    /// Rate at which partitions led here are copied to new replicas, all copies together.
    pub catch_up_bytes_per_second: u64,
    /// Time that open requests have to finish when the node is stopped.
    pub drain_ms: u64,
    /// Worker threads for clients, and as many for consensus; 0: by the number of processors.
    pub threads: usize,
}

/// Section `log`.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// A level or a list of directives.
    pub level: String,
    /// How lines look.
    pub format: LogFormat,
}

/// The settings `log.file…`.
#[derive(Clone, Debug)]
pub struct LogFile {
    /// The current file.
    pub file: PathBuf,
    /// Size at which the file is rotated.
    pub file_bytes: u64,
    /// Number of files that are kept, the current one included.
    pub files: u64,
}

/// How log lines look.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// To read.
    Human,
    /// One JSON object per line.
    Json,
}

impl JwtKeys {
    /// The setting that says it.
    pub(crate) const fn setting(&self) -> &'static str {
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

impl Config {
    /// Reads `file` (if any), lays `environment` and then `flags` (each `section.key=value`) over it, and checks
    /// the result.
    ///
    /// # Errors
    /// [`ConfigError`]: an unreadable file, or all problems of its content at once.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: &[String],
    ) -> Result<Self, ConfigError> {
        let mut layers = Layers::of_defaults();
        if let Some(path) = file {
            layers.add_file(path, &file::read(path)?)?;
        }
        layers.add_environment(environment);
        layers.add_flags(flags);
        Reading::new(layers).finish()
    }

    /// Whether somebody named the cluster, or it is the default.
    pub(crate) fn names_cluster(&self) -> bool {
        let name = self.settings.iter().find(|(name, ..)| *name == "cluster.name");
        name.is_some_and(|(_, _, origin)| !matches!(origin, Origin::Default))
    }

    /// Whether this node is one of those that found the metadata group.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.cluster.voters.iter().any(|voter| voter.node == self.node.id)
    }

    /// Whether a data folder of this node may be that of the configured node's replacement.
    pub(crate) fn may_be_replaced_by(&self, node: NodeId) -> bool {
        self.cluster.replace_lost_disk
            && node > self.node.id
            && self.cluster.voters.iter().all(|voter| voter.node != node)
    }

    /// Settings that are accepted, and probably a mistake.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        self.misspelt.iter().cloned().chain(together::warnings(self)).collect()
    }

    /// Every setting with its value, except URLs, which may contain credentials. Other secrets are in files.
    pub(crate) fn without_secrets(&self) -> BTreeMap<String, String> {
        let shown = self.settings.iter().filter(|(_, value, _)| !value.contains("://"));
        shown.map(|(name, value, _)| ((*name).to_owned(), value.clone())).collect()
    }

    /// Every setting with its value and origin, one per line, warnings last: what `quorate server check` prints.
    #[must_use]
    pub fn report(&self) -> String {
        let mut report = String::new();
        for (name, value, origin) in &self.settings {
            let _ = writeln!(report, "{name} = {value:?}   # {origin}");
        }
        for warning in self.warnings() {
            let _ = writeln!(report, "warning: {warning}");
        }
        report
    }

    /// A file with every key, its meaning, its default and its environment variable.
    #[must_use]
    pub fn template() -> String {
        let mut text = String::from(
            "# Configuration of a Quorate node.\n\
             # Each setting can also be given as an environment variable, or as `--set section.key=value`: the flag has\n\
             # precedence over the environment, and the environment over this file.\n\
             # Sizes and times take units, such as \"64MiB\" and \"15min\"; without one, a number is in bytes or milliseconds.\n",
        );
        let mut section = "";
        for key in KEYS {
            if key.section() == section {
                text.push('\n');
            } else {
                section = key.section();
                let _ = write!(text, "\n[{section}]\n");
            }
            comment(&mut text, key.about);
            comment(&mut text, &format!("Value: {}", expected(key)));
            comment(&mut text, &format!("Environment: {}", key.variable()));
            let example = match (key.default, &key.kind) {
                (Some(default), _) => default.to_owned(),
                (None, Kind::Integer { min, .. }) => min.to_string(),
                (None, Kind::Voters) => "1=127.0.0.1:50052".to_owned(),
                (None, _) => "quorate-data".to_owned(),
            };
            let value = match &key.kind {
                Kind::Voters => format!("[{example:?}]"),
                Kind::Integer { .. } if example.parse::<u64>().is_ok() => example,
                Kind::Choice(["false", "true"]) => example,
                _ => format!("{example:?}"),
            };
            let mark = if key.default.is_some() { "# " } else { "" };
            let _ = writeln!(text, "{mark}{} = {value}", key.field());
        }
        text
    }
}

/// Appends a comment in lines of a readable length.
fn comment(text: &mut String, sentence: &str) {
    let mut line = String::from("#");
    for word in sentence.split(' ') {
        if line.len() + word.len() >= TEMPLATE_COLUMNS {
            let _ = writeln!(text, "{line}");
            line = String::from("#");
        }
        line.push(' ');
        line.push_str(word);
    }
    let _ = writeln!(text, "{line}");
}

const TEMPLATE_COLUMNS: usize = 110;
