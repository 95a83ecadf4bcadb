//! Parses the sections `node`, `cluster` and `listen`.

use std::path::PathBuf;

use quorate_model::NodeId;
use quorate_model::limits::ZONE_BYTES_MAX;

use super::{Reading, VOTERS_EXPECTED, is_address};
use crate::config::{ClusterConfig, ListenConfig, NodeConfig, Voter};

const CLUSTER_NAME_BYTES_MAX: usize = 64;
const VOTERS_MAX: usize = 7;

impl Reading {
    /// Derives addresses that other machines can reach from `node.host`, unless they are set explicitly.
    pub(super) fn follow_host(&mut self) {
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

    /// Derives the settings of a secured cluster's only initial voter from `cluster.found`.
    pub(super) fn follow_found(&mut self) {
        const FOUND: &str = "cluster.found";
        if self.choice(FOUND) != "true" {
            return;
        }
        let written = |reading: &Self, name| reading.layers.get(name).map(|it| it.text.clone()).unwrap_or_default();
        for other in ["cluster.voters", "cluster.join"] {
            if !written(self, other).is_empty() {
                let why =
                    format!("can't be combined with {other}: with it, this node founds a cluster that others join");
                return self.contradiction(FOUND, &why);
            }
        }
        let advertised = Some(written(self, "node.peer_address")).filter(|address| !address.is_empty());
        let address = advertised.unwrap_or_else(|| written(self, "listen.peer"));
        self.layers.set_derived("node.id", "1".to_owned(), FOUND);
        self.layers.set_derived("cluster.voters", format!("{}={address}", written(self, "node.id")), FOUND);
        let key_file = PathBuf::from(written(self, "node.data_dir")).join("admin.key");
        self.layers.set_derived("cluster.admin_key_file", key_file.display().to_string(), FOUND);
    }

    pub(super) fn join(&mut self) -> Vec<String> {
        let addresses = self.list("cluster.join");
        if let Some(wrong) = addresses.iter().find(|address| !is_address(address)) {
            let expected = format!("host:port, several separated by commas; {wrong:?} isn't an address");
            self.invalid("cluster.join", expected);
        }
        addresses
    }

    pub(super) fn node(&mut self, join: &[String]) -> NodeConfig {
        NodeConfig {
            id: NodeId::new(if self.is_read("node.id", join) { self.integer("node.id") } else { 0 }),
            data_dir: PathBuf::from(self.required_text("node.data_dir")),
            client_address: self.address("node.client_address"),
            peer_address: self.address("node.peer_address"),
            kafka_address: self.address("node.kafka_address"),
            zone: self.short_text("node.zone", ZONE_BYTES_MAX),
        }
    }

    pub(super) fn cluster(&mut self, join: Vec<String>) -> ClusterConfig {
        let voters = if self.is_read("cluster.voters", &join) { self.voters() } else { Vec::new() };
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
        let replace_lost_disk = self.choice("cluster.replace_lost_disk") == "true";
        let replace_damaged_disk = self.choice("cluster.replace_damaged_disk") == "true";
        let name = self.cluster_name();

        ClusterConfig {
            name,
            voters,
            join,
            insecure: self.choice("cluster.insecure") == "true",
            admin_key_file,
            invitation_file,
            heal_after_ms,
            replace_lost_disk,
            replace_damaged_disk,
            accept_older_data: self.choice("cluster.accept_older_data") == "true",
            hold_upgrade: self.choice("cluster.hold_upgrade") == "true",
            waived_nodes: self.waived_nodes(),
            ca_file,
        }
    }

    pub(super) fn listen(&mut self) -> ListenConfig {
        ListenConfig {
            client: self.address("listen.client").unwrap_or_else(|| self.missing("listen.client")),
            peer: self.address("listen.peer").unwrap_or_else(|| self.missing("listen.peer")),
            kafka: self.address("listen.kafka"),
            metrics: self.address("listen.metrics"),
        }
    }

    /// Whether `node.id` or `cluster.voters` is to be read. A node with addresses in `join` may leave them out, because
    /// it gets its id and its peers from the cluster.
    fn is_read(&self, name: &str, join: &[String]) -> bool {
        join.is_empty() || self.layers.get(name).is_some_and(|written| !written.text.is_empty())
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
}

fn voter(text: &str) -> Option<Voter> {
    let (id, address) = text.split_once('=')?;
    let id: u16 = id.trim().parse().ok().filter(|id| *id > 0)?;
    let address = address.trim();
    is_address(address).then(|| Voter { node: NodeId::new(u64::from(id)), peer_address: address.to_owned() })
}
