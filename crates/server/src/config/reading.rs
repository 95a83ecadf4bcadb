//! Parses settings into typed values, and collects all problems to report them together.

mod delivery;
mod kafka;
mod stores;

use std::path::PathBuf;

use quorate_broker::settings::UnsharedLimits;
use quorate_consensus::DetectionSettings;
use quorate_model::NodeId;
use quorate_model::limits::ZONE_BYTES_MAX;

use super::keys::{self, AUTO, KEYS, Kind};
use super::layers::{Layers, expected};
use super::problem::{ConfigError, Origin, Problem};
use super::units::Unit;
use super::{
    ClusterConfig, Config, HttpConfig, JwtConfig, JwtKeys, LimitsConfig, ListenConfig, LogConfig, LogFile, LogFormat,
    NodeConfig, StorageConfig, TlsConfig, TlsFiles, Voter, together,
};

const CLUSTER_NAME_BYTES_MAX: usize = 64;
const VOTERS_MAX: usize = 7;

/// The raw settings, and the problems found so far.
pub(super) struct Reading {
    layers: Layers,
}

impl Reading {
    pub(super) fn new(layers: Layers) -> Self {
        Self { layers }
    }

    pub(super) fn finish(mut self) -> Result<Config, ConfigError> {
        self.follow_host();
        let found = self.found();
        let join = self.join();
        // A joining node gets its id and its peers from the cluster.
        let is_given = |reading: &Self, name| {
            join.is_empty() || reading.layers.get(name).is_some_and(|written| !written.text.is_empty())
        };
        let node = NodeConfig {
            id: NodeId::new(if is_given(&self, "node.id") { self.integer("node.id") } else { 0 }),
            data_dir: PathBuf::from(self.required_text("node.data_dir")),
            client_address: self.address("node.client_address"),
            peer_address: self.address("node.peer_address"),
            kafka_address: self.address("node.kafka_address"),
            zone: self.short_text("node.zone", ZONE_BYTES_MAX),
        };
        let voters = if is_given(&self, "cluster.voters") { self.voters() } else { Vec::new() };
        if !join.is_empty() && !voters.is_empty() {
            self.contradiction(
                "cluster.join",
                "can't be combined with cluster.voters: remove cluster.voters to join an existing cluster, or \
                 cluster.join to found a new one",
            );
        }
        let heal_after_ms = self.integer("cluster.heal_after_ms");
        let mut path = |name| self.text(name).filter(|text| !text.is_empty()).map(PathBuf::from);
        let admin_key_file = path("cluster.admin_key_file");
        let invitation_file = path("cluster.invitation_file");
        let ca_file = path("cluster.ca_file");
        let file = path("log.file");
        let replace_lost_disk = self.choice("cluster.replace_lost_disk") == "true";
        let replace_damaged_disk = self.choice("cluster.replace_damaged_disk") == "true";
        let name = self.cluster_name();
        let cluster = ClusterConfig {
            name,
            voters,
            join,
            found,
            admin_key_file,
            invitation_file,
            heal_after_ms,
            replace_lost_disk,
            replace_damaged_disk,
            accept_older_data: self.choice("cluster.accept_older_data") == "true",
            hold_upgrade: self.choice("cluster.hold_upgrade") == "true",
            waived_nodes: self.waived_nodes(),
            ca_file,
        };
        let listen = ListenConfig {
            client: self.address("listen.client").unwrap_or_else(|| self.missing("listen.client")),
            peer: self.address("listen.peer").unwrap_or_else(|| self.missing("listen.peer")),
            kafka: self.address("listen.kafka"),
            metrics: self.address("listen.metrics"),
        };
        let tls = self.tls();
        let jwt = self.jwt();
        let http = self.http();
        let kafka = self.kafka(&node, &listen);
        let push = self.push().into();
        let retention = self.retention();
        let expire_without_subscriber = self.choice("retention.expire_without_subscriber") == "true";
        let blobs = self.blobs();
        let tier = self.tier();
        let unshared = self.unshared_limits();
        self.share_memory();
        let storage = StorageConfig {
            key_file: self.text("storage.key_file").filter(|text| !text.is_empty()).map(PathBuf::from),
            memory_bytes: self.size("storage.memory_bytes"),
            journal: self.choice("storage.journal") == "true",
            scrub_interval_ms: self.integer("storage.scrub_interval_ms"),
        };
        let detection = DetectionSettings {
            heartbeat_ms: self.integer("detection.heartbeat_ms"),
            suspect_after_ms: self.integer("detection.suspect_after_ms"),
        };
        let limits = LimitsConfig {
            in_flight_bytes: self.size("limits.in_flight_bytes"),
            in_flight_requests: self.size("limits.in_flight_requests"),
            queued_bytes: self.integer("limits.queued_bytes"),
            tail_cache_bytes: self.integer("limits.tail_cache_bytes"),
            connections: self.size("limits.connections"),
            connections_per_address: self.size("limits.connections_per_address"),
            requests: self.size("limits.requests"),
            receive_bytes: self.size("limits.receive_bytes"),
            readers: self.size("limits.readers"),
            read_ahead_bytes: self.size("limits.read_ahead_bytes"),
            partitions_per_node: self.size("limits.partitions_per_node"),
            unshared,
            streams_per_connection: u32::try_from(self.integer("limits.streams_per_connection")).unwrap_or(u32::MAX),
            catch_up_bytes_per_second: self.integer("limits.catch_up_bytes_per_second"),
            rewrite_bytes_per_second: self.integer("limits.rewrite_bytes_per_second"),
            drain_ms: self.integer("limits.drain_ms"),
            threads: self.size("limits.threads"),
        };
        let format = if self.choice("log.format") == "json" { LogFormat::Json } else { LogFormat::Human };
        let file_bytes = self.integer("log.file_bytes");
        let files = self.integer("log.files");
        let log = LogConfig { level: self.required_text("log.level"), format };
        let log_file = file.map(|file| LogFile { file, file_bytes, files });
        let tracing_endpoint = self.tracing_endpoint();
        if self.layers.problems.is_empty() {
            // Check combinations only after single values are valid: a missing value would cause misleading errors.
            for (field, detail) in together::problems(&node, &cluster, &listen, detection) {
                self.contradiction(field, &detail);
            }
        }

        if !self.layers.problems.is_empty() {
            return Err(ConfigError::Problems(self.layers.problems));
        }
        let settings = KEYS
            .iter()
            .filter_map(|key| self.layers.get(key.name).map(|w| (key.name, w.text.clone(), w.origin.clone())))
            .collect();
        Ok(Config {
            node,
            cluster,
            listen,
            tls,
            jwt,
            http,
            kafka,
            push,
            push_transport: None,
            retention,
            expire_without_subscriber,
            blobs,
            tier,
            storage,
            detection,
            limits,
            log,
            log_file,
            tracing_endpoint,
            settings,
            misspelt: self.layers.misspelt,
        })
    }

    /// Derives addresses that other machines can reach from `node.host`, unless they are set explicitly.
    fn follow_host(&mut self) {
        const HOST: &str = "node.host";
        let host = self.text(HOST).unwrap_or_default();
        if host.is_empty() {
            return;
        }
        if !is_address(&format!("{host}:1")) {
            let expected = "a host name or IP address without a port, such as broker-1, 10.0.0.1 or [2001:db8::1]";
            return self.invalid(HOST, expected.to_owned());
        }
        let everywhere = if host.starts_with('[') { "[::]" } else { "0.0.0.0" };
        for (listener, advertised) in [("listen.client", "node.client_address"), ("listen.peer", "node.peer_address")] {
            let written = self.layers.get(listener).map(|written| written.text.clone()).unwrap_or_default();
            let port = written.rsplit_once(':').map_or("", |(_, port)| port);
            self.layers.set_derived(listener, format!("{everywhere}:{port}"), HOST);
            self.layers.set_derived(advertised, format!("{host}:{port}"), HOST);
        }
        if let Some((_, port)) = self.text("listen.kafka").unwrap_or_default().rsplit_once(':') {
            self.layers.set_derived("node.kafka_address", format!("{host}:{port}"), HOST);
        }
    }

    /// Returns whether this node bootstraps a cluster with access control enforced. It is then the first node and the
    /// only initial voter.
    fn found(&mut self) -> bool {
        const FOUND: &str = "cluster.found";
        if self.choice(FOUND) != "true" {
            return false;
        }
        let written = |reading: &Self, name| reading.layers.get(name).map(|it| it.text.clone()).unwrap_or_default();
        for other in ["cluster.voters", "cluster.join"] {
            if !written(self, other).is_empty() {
                let why =
                    format!("can't be combined with {other}: with it, this node founds a cluster that others join");
                self.contradiction(FOUND, &why);
                return true;
            }
        }
        let advertised = Some(written(self, "node.peer_address")).filter(|address| !address.is_empty());
        let address = advertised.unwrap_or_else(|| written(self, "listen.peer"));
        self.layers.set_derived("node.id", "1".to_owned(), FOUND);
        self.layers.set_derived("cluster.voters", format!("{}={address}", written(self, "node.id")), FOUND);
        let key_file = PathBuf::from(written(self, "node.data_dir")).join("admin.key");
        self.layers.set_derived("cluster.admin_key_file", key_file.display().to_string(), FOUND);
        true
    }

    fn tls(&mut self) -> TlsConfig {
        let mut path = |name| self.text(name).filter(|text| !text.is_empty()).map(PathBuf::from);
        let files = match (path("tls.certificate_file"), path("tls.key_file")) {
            (Some(certificate), Some(key)) => Some(TlsFiles { certificate, key }),
            (None, None) => None,
            (Some(_), None) => {
                self.contradiction("tls.key_file", "is needed when tls.certificate_file is set");
                None
            }
            (None, Some(_)) => {
                self.contradiction("tls.certificate_file", "is needed when tls.key_file is set");
                None
            }
        };
        let client_ca_file = self.text("tls.client_ca_file").filter(|text| !text.is_empty()).map(PathBuf::from);
        TlsConfig { files, client_ca_file }
    }

    fn jwt(&mut self) -> Option<JwtConfig> {
        let mut text = |name| self.text(name).unwrap_or_default();
        let file = text("jwt.keys_file");
        let url = text("jwt.keys_url");
        let issuer = text("jwt.issuer");
        let audience = text("jwt.audience");
        let groups_claim = text("jwt.groups_claim");
        let keys = match (file.is_empty(), url.is_empty()) {
            (true, true) => return None,
            (false, true) => JwtKeys::File(file.into()),
            (true, false) => JwtKeys::Url(url),
            (false, false) => {
                self.contradiction("jwt.keys_url", "can't be combined with jwt.keys_file: remove one of them");
                return None;
            }
        };
        if let JwtKeys::Url(url) = &keys
            && !url.parse::<http::Uri>().is_ok_and(|url| url.scheme_str() == Some("https") && url.host().is_some())
        {
            self.invalid("jwt.keys_url", "an https URL, such as https://login.example.com/jwks".to_owned());
        }
        for (name, value) in [("jwt.issuer", &issuer), ("jwt.audience", &audience)] {
            if value.is_empty() {
                self.contradiction(name, &format!("is needed when {} is set", keys.setting()));
            }
        }
        Some(JwtConfig { keys, issuer, audience, groups_claim })
    }

    fn tracing_endpoint(&mut self) -> Option<String> {
        let text = self.text("tracing.endpoint").filter(|text| !text.is_empty())?;
        if !text
            .parse::<http::Uri>()
            .is_ok_and(|url| matches!(url.scheme_str(), Some("http" | "https")) && url.path() != "/")
        {
            self.invalid("tracing.endpoint", "a URL with a path, such as http://collector:4318/v1/traces".to_owned());
        }
        Some(text)
    }

    fn http(&mut self) -> HttpConfig {
        let origins = self.list("http.origins");
        // Origins must have the form that browsers send: no path and no default port.
        let is_origin = |origin: &str| {
            let site = origin.strip_prefix("http://").or_else(|| origin.strip_prefix("https://"));
            site.is_some_and(|site| !site.is_empty() && !site.contains(['/', '*', ' ']))
        };
        if let Some(wrong) = origins.iter().find(|origin| !is_origin(origin)) {
            let expected = format!("origins such as https://console.example.com, without a path; {wrong:?} isn't one");
            self.invalid("http.origins", expected);
        }
        HttpConfig { origins, hosts: self.list("http.hosts") }
    }

    /// Parses a comma-separated list.
    fn list(&mut self, name: &'static str) -> Vec<String> {
        let text = self.text(name).unwrap_or_default();
        text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
    }

    /// Gives each setting with the value `auto` its share of the memory budget.
    fn share_memory(&mut self) {
        let memory = self.integer("limits.memory_bytes");
        for key in KEYS {
            if let Kind::Share { fraction: (parts, of), min, max } = key.kind
                && self.layers.get(key.name).is_some_and(|written| written.text == AUTO)
            {
                self.layers.resolve(key.name, Unit::Bytes.format((memory / of * parts).clamp(min, max)));
            }
        }
    }

    /// Which limits the user has set explicitly. One caller may use all of such a limit, unless
    /// `limits.share_configured` is true. This must run before [`Reading::share_memory`] replaces the values `auto`.
    fn unshared_limits(&mut self) -> UnsharedLimits {
        if self.choice("limits.share_configured") == "true" {
            return UnsharedLimits::default();
        }
        let is_set = |name| self.layers.is_configured(name);
        UnsharedLimits {
            requests: is_set("limits.requests"),
            readers: is_set("limits.readers"),
            // The limit on decoded requests is the sum of these two settings, so setting either one counts.
            receive_bytes: is_set("limits.receive_bytes") || is_set("limits.in_flight_bytes"),
            partitions_per_node: is_set("limits.partitions_per_node"),
        }
    }

    fn integer(&mut self, name: &'static str) -> u64 {
        let Some(text) = self.text(name) else { return 0 };
        let bounds = keys::find(name).map(|key| &key.kind);
        match (Unit::of(name).parse(&text), bounds) {
            (Some(number), Some(Kind::Integer { min, max } | Kind::Share { min, max, .. }))
                if (*min..=*max).contains(&number) =>
            {
                number
            }
            _ => {
                self.invalid_kind(name);
                0
            }
        }
    }

    fn size(&mut self, name: &'static str) -> usize {
        usize::try_from(self.integer(name)).unwrap_or(usize::MAX)
    }

    fn choice(&mut self, name: &'static str) -> String {
        let text = self.required_text(name);
        if let Some(Kind::Choice(words)) = keys::find(name).map(|key| &key.kind)
            && !words.contains(&text.as_str())
        {
            self.invalid_kind(name);
        }
        text
    }

    fn address(&mut self, name: &'static str) -> Option<String> {
        let text = self.text(name).filter(|text| !text.is_empty())?;
        if !is_address(&text) {
            self.invalid_kind(name);
        }
        Some(text)
    }

    fn join(&mut self) -> Vec<String> {
        let addresses = self.list("cluster.join");
        if let Some(wrong) = addresses.iter().find(|address| !is_address(address)) {
            let expected = format!("host:port, several separated by commas; {wrong:?} isn't an address");
            self.invalid("cluster.join", expected);
        }
        addresses
    }

    fn waived_nodes(&mut self) -> Vec<NodeId> {
        const KEY: &str = "cluster.waived_nodes";
        let listed = self.list(KEY);
        let nodes: Vec<_> =
            listed.iter().filter_map(|id| id.parse().ok().map(NodeId::new).filter(|id| id.is_valid())).collect();
        if nodes.len() < listed.len() {
            self.invalid(KEY, "node ids separated by commas, such as 3 or 4,5".to_owned());
        } else if !nodes.is_empty() && self.choice("cluster.accept_older_data") != "true" {
            self.contradiction(KEY, "has no effect without cluster.accept_older_data: set or remove both");
        }
        nodes
    }

    fn cluster_name(&mut self) -> String {
        if self.layers.get("cluster.name").is_some_and(|written| written.text.is_empty()) {
            return self.missing("cluster.name");
        }
        self.short_text("cluster.name", CLUSTER_NAME_BYTES_MAX)
    }

    fn short_text(&mut self, name: &'static str, bytes_max: usize) -> String {
        let text = self.text(name).unwrap_or_default();
        if text.len() > bytes_max {
            self.invalid(name, format!("at most {bytes_max} bytes, and this has {}", text.len()));
        }
        text
    }

    fn voters(&mut self) -> Vec<Voter> {
        let text = self.required_text("cluster.voters");
        if text.is_empty() {
            return Vec::new();
        }
        let mut voters = Vec::new();
        for item in text.split(',').map(str::trim) {
            match voter(item) {
                Some(voter) => voters.push(voter),
                None => {
                    self.invalid("cluster.voters", format!("{VOTERS_EXPECTED}; {item:?} has another form"));
                    return Vec::new();
                }
            }
        }
        voters.sort_by_key(|voter| voter.node);
        if let Some(pair) = voters.windows(2).find(|pair| pair[0].node == pair[1].node) {
            let twice = pair[0].node;
            self.invalid("cluster.voters", format!("{VOTERS_EXPECTED}; node {twice} is there twice"));
        }
        if voters.len() > VOTERS_MAX {
            self.invalid("cluster.voters", format!("at most {VOTERS_MAX} voters, and these are {}", voters.len()));
        }
        voters
    }

    fn required_text(&mut self, name: &'static str) -> String {
        match self.text(name) {
            Some(text) if text.is_empty() => self.missing(name),
            Some(text) => text,
            None => String::new(),
        }
    }

    /// Returns the raw value. Records a problem if the key has neither a value nor a default.
    fn text(&mut self, name: &'static str) -> Option<String> {
        let text = self.layers.get(name).map(|written| written.text.clone());
        if text.is_none() {
            self.missing(name);
        }
        text
    }

    fn missing(&mut self, field: &'static str) -> String {
        self.layers.problems.push(Problem::Missing { field });
        String::new()
    }

    fn invalid_kind(&mut self, name: &'static str) {
        let mut accepted = keys::find(name).map(expected).unwrap_or_default();
        if self.layers.get(name).is_some_and(|written| written.text.trim().parse::<u64>().is_ok()) {
            accepted.push_str(Unit::of(name).of_plain_numbers());
        }
        self.invalid(name, accepted);
    }

    fn invalid(&mut self, field: &'static str, expected: String) {
        let written = self.layers.get(field);
        let value = written.map(|written| written.text.clone()).unwrap_or_default();
        let origin = written.map_or(Origin::Default, |written| written.origin.clone());
        self.layers.problems.push(Problem::Invalid { field, value, origin, expected });
    }

    fn contradiction(&mut self, field: &'static str, detail: &str) {
        self.layers.problems.push(Problem::Contradiction { field, detail: detail.to_owned() });
    }
}

/// What `cluster.voters` accepts.
pub(super) const VOTERS_EXPECTED: &str = "one or more of NODE_ID=host:port, each node once";

fn is_address(text: &str) -> bool {
    text.rsplit_once(':').is_some_and(|(host, port)| {
        let bare_ipv6 = host.contains(':') && !host.starts_with('[');
        !host.is_empty() && !bare_ipv6 && port.parse::<u16>().is_ok()
    })
}

fn voter(text: &str) -> Option<Voter> {
    let (id, address) = text.split_once('=')?;
    let id: u16 = id.trim().parse().ok().filter(|id| *id > 0)?;
    let address = address.trim();
    is_address(address).then(|| Voter { node: NodeId::new(u64::from(id)), peer_address: address.to_owned() })
}
