//! The configuration of a node. Environment variables override the TOML file, and flags override both.

mod blobs;
mod file;
mod keys;
mod layers;
pub(crate) mod machine;
mod problem;
mod reading;
mod together;
mod units;

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use layers::{Layers, expected};
use quorate_broker::settings::Settings;
use quorate_consensus::DetectionSettings;
use reading::Reading;

pub use blobs::{BlobsConfig, TierConfig};
pub use keys::{KEYS, Key, Kind};
pub use machine::DataDirError;
pub use problem::{ConfigError, Origin, Problem};
pub use quorate_broker::settings::{
    ClusterConfig, JwtConfig, JwtKeys, LimitsConfig, ListenConfig, NodeConfig, TlsConfig, TlsFiles, Voter,
};

/// Everything that can be set. `quorate server check` prints it; [`Config::template`] documents it.
#[derive(Clone, Debug)]
pub struct Config {
    /// The node's identity and data directory.
    pub node: NodeConfig,
    /// The cluster that the node belongs to.
    pub cluster: ClusterConfig,
    /// Listener addresses.
    pub listen: ListenConfig,
    /// Certificates for clients.
    pub tls: TlsConfig,
    /// JWT authentication; `None` disables it.
    pub jwt: Option<JwtConfig>,
    /// Allowed origins and host names for HTTP requests.
    pub http: HttpConfig,
    /// Kafka's protocol.
    pub kafka: KafkaConfig,
    /// The store for large payloads.
    pub blobs: BlobsConfig,
    /// The store for older messages.
    pub tier: TierConfig,
    /// The URLs and addresses to which push subscriptions may post.
    pub push: std::sync::Arc<quorate_broker::push_policy::PushPolicy>,
    /// Replaces the HTTP client of push subscriptions. No setting has this effect: only a simulation sets the field.
    pub push_transport: Option<PushTransport>,
    /// The retention of a new topic that sets none.
    pub retention: quorate_model::Retention,
    /// Whether `retention.age_ms` was set. Only then is it a limit, instead of a kept time.
    pub is_retention_age_set: bool,
    /// `retention.expire_without_subscriber`.
    pub expire_without_subscriber: bool,
    /// The database.
    pub storage: StorageConfig,
    /// Section `detection`: when another node counts as down.
    pub detection: DetectionSettings,
    /// Limits on client requests and resources.
    pub limits: LimitsConfig,
    /// Logging.
    pub log: LogConfig,
    /// The log file; `None` logs to standard error.
    pub log_file: Option<LogFile>,
    /// `tracing.endpoint`: the URL that spans are sent to; `None`: none are recorded.
    pub tracing_endpoint: Option<String>,
    /// Each setting's value as written and its origin, for the report.
    settings: Vec<(&'static str, String, Origin)>,
    /// Warnings about environment variables that are ignored.
    misspelt: Vec<String>,
}

/// The value of [`Config::push_transport`].
#[derive(Clone)]
pub struct PushTransport(pub std::sync::Arc<dyn quorate_broker::push::Transport>);

impl std::fmt::Debug for PushTransport {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("PushTransport").finish_non_exhaustive()
    }
}

/// Section `http`.
#[derive(Clone, Debug)]
pub struct HttpConfig {
    /// Origins of web pages that may send requests.
    pub origins: Vec<String>,
    /// Names under which clients on the same machine reach the node.
    pub hosts: Vec<String>,
}

/// Section `kafka`.
#[derive(Clone, Copy, Debug)]
pub struct KafkaConfig {
    /// Whether the node serves Kafka clients.
    pub enabled: bool,
    /// Whether a client's request for metadata may create a topic.
    pub auto_create_topics: bool,
    /// The partitions of a topic whose creator gives no number.
    pub default_partitions: u32,
    /// How long the first rebalance of a classic group waits for more members.
    pub initial_rebalance_delay_ms: u32,
    /// The session timeout of consumers with `group.protocol=consumer`.
    pub consumer_session_timeout_ms: u32,
    /// The limits of transactions and offsets.
    pub limits: quorate_broker::settings::KafkaLimits,
}

/// Section `storage`.
#[derive(Clone, Debug)]
pub struct StorageConfig {
    /// The file with the master key; `None`: the data directory isn't encrypted.
    pub key_file: Option<PathBuf>,
    /// Write buffers and cached blocks together.
    pub memory_bytes: usize,
    /// Whether commits go to the journal instead of RocksDB's write-ahead log.
    pub journal: bool,
    /// The most disk space that the node keeps free.
    pub max_reserve_bytes: u64,
    /// Time between two scrubs of a replica.
    pub scrub_interval_ms: u64,
}

/// Section `log`.
#[derive(Clone, Debug)]
pub struct LogConfig {
    /// A level or a list of directives.
    pub level: String,
    /// The format of log lines.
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

/// The format of log lines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    Human,
    /// One JSON object per line.
    Json,
}

impl Config {
    /// Reads `file` (if any), overrides it with `environment` and then `flags` (each `section.key=value`), and
    /// validates the result.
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

    /// The sections that concern the broker.
    pub(crate) fn for_broker(&self) -> Settings {
        Settings {
            node: self.node.clone(),
            cluster: self.cluster.clone(),
            listen: self.listen.clone(),
            tls: self.tls.clone(),
            jwt: self.jwt.clone(),
            // The stores for blobs and for the tier are opened when the node starts.
            blobs: None,
            tier: None,
            push: self.push.clone(),
            retention: self.retention,
            is_retention_age_set: self.is_retention_age_set,
            expire_without_subscriber: self.expire_without_subscriber,
            kafka: self.kafka.limits,
            detection: self.detection,
            limits: self.limits,
            scrub_interval_ms: self.storage.scrub_interval_ms,
            names_cluster: self.names_cluster(),
            shown: self.without_secrets(),
        }
    }

    /// Whether the cluster name was set explicitly.
    pub(crate) fn names_cluster(&self) -> bool {
        let name = self.settings.iter().find(|(name, ..)| *name == "cluster.name");
        name.is_some_and(|(_, _, origin)| !matches!(origin, Origin::Default))
    }

    /// Whether this node is an initial voter of the metadata group.
    #[must_use]
    pub fn is_voter(&self) -> bool {
        self.cluster.voters.iter().any(|voter| voter.node == self.node.id)
    }

    /// Returns warnings about settings that are valid but probably a mistake.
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

/// Appends a line-wrapped TOML comment.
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
