//! Runs today's nodes on a copy of a release's files.

use std::collections::BTreeMap;
use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::thread;

use crate::support::{CommandOutput, Running, User, eventually, finish, first_port};

pub(super) const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/old-data");

/// The nodes that every fixture has.
pub(super) const FOUNDERS: [usize; 3] = [1, 2, 3];

/// The node whose directory is encrypted, in the releases that could do that.
const ENCRYPTED_NODE: usize = 2;

/// A client's and a peer's address for each founder, and for one node that joins.
const ADDRESSES: usize = 8;

pub(super) struct Nodes {
    pub(super) release: &'static str,
    /// Declared before `user`, so that the nodes end before their files are deleted.
    running: BTreeMap<usize, Running>,
    user: User,
    addresses: Vec<String>,
}

impl Nodes {
    /// Copies the release's files. The nodes get other addresses than they had, since tests run side by side.
    pub(super) fn unpack(release: &'static str) -> Nodes {
        let user = User::new();
        let mut tar = Command::new("tar");
        tar.arg("-xJf").arg(format!("{FIXTURES}/{release}.tar.xz")).current_dir(user.home());
        assert!(tar.status().expect("tar runs").success());
        for store in ["blobs", "tier"] {
            fs::create_dir_all(user.home().join(store)).expect("a directory");
        }

        let addresses = (first_port()..u16::MAX).map(|port| format!("127.0.0.1:{port}"));
        let addresses = addresses.filter(|address| TcpListener::bind(address).is_ok()).take(ADDRESSES).collect();
        Nodes { release, running: BTreeMap::new(), user, addresses }
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.user.home().join(name)
    }

    /// Deletes the content of a directory.
    pub(super) fn empty(&self, directory: &str) {
        fs::remove_dir_all(self.path(directory)).expect("a directory");
        fs::create_dir(self.path(directory)).expect("a directory");
    }

    fn client_address(&self, node: usize) -> &str {
        &self.addresses[2 * node - 2]
    }

    fn peer_address(&self, node: usize) -> &str {
        &self.addresses[2 * node - 1]
    }

    /// Prepares a node with the stores and keys that `write.py` gave it.
    fn server(&self, node: usize) -> Command {
        let mut settings = vec![
            format!("node.data_dir=node-{node}"),
            format!("listen.client={}", self.client_address(node)),
            format!("listen.peer={}", self.peer_address(node)),
        ];
        // The offsets of consumer groups were committed when the fixture was written. This is the longest retention.
        let shared = ["listen.metrics=", "blobs.store=blobs", "tier.store=tier", "kafka.offsets_retention_ms=3650d"];
        settings.extend(shared.map(str::to_owned));
        if self.path("stores.key").exists() {
            settings.extend(["blobs.key_file=stores.key", "tier.key_file=stores.key"].map(str::to_owned));
        } else {
            settings.push("blobs.accept_exposure=true".to_owned());
        }
        if node == ENCRYPTED_NODE && self.path("master.key").exists() {
            settings.push("storage.key_file=master.key".to_owned());
        }

        let mut server = self.user.command(&["server"]);
        server.args(settings.iter().map(|setting| format!("--set={setting}"))).current_dir(self.user.home());
        server
    }

    fn founder(&self, node: usize) -> Command {
        let voters = FOUNDERS.map(|voter| format!("{voter}={}", self.peer_address(voter))).join(",");
        let mut server = self.server(node);
        server.args([format!("--set=node.id={node}"), format!("--set=cluster.voters={voters}")]);
        server
    }

    fn spawn(&mut self, node: usize, mut server: Command) {
        let log = fs::File::create(self.path(&format!("node-{node}.log"))).expect("a log file");
        self.running.insert(node, Running(server.stdout(Stdio::null()).stderr(log).spawn().expect("quorate starts")));
    }

    pub(super) fn start(&mut self, founders: &[usize]) {
        for &node in founders {
            self.spawn(node, self.founder(node));
        }
    }

    pub(super) fn start_holding_upgrade(&mut self) {
        for node in FOUNDERS {
            let mut server = self.founder(node);
            server.arg("--set=cluster.hold_upgrade=true");
            self.spawn(node, server);
        }
    }

    /// Starts founders together with a further setting, and waits until all have exited.
    pub(super) fn run_to_their_end(&self, founders: &[usize], setting: &str) -> Vec<CommandOutput> {
        let start = |node: &usize| self.founder(*node).args(["--set", setting]).spawn().expect("quorate starts");
        let servers = Vec::from_iter(founders.iter().map(start));
        thread::scope(|scope| {
            let waits = Vec::from_iter(servers.into_iter().map(|server| scope.spawn(|| finish(server, &["server"]))));
            waits.into_iter().map(|wait| wait.join().expect("the node exits")).collect()
        })
    }

    /// Adds a node through node 1, and waits until it is ready.
    pub(super) fn join_as_node_4(&mut self) {
        let mut server = self.server(4);
        server.args(["--join", self.peer_address(1)]);
        if self.path("admin.key").exists() {
            self.line("node invite --file invitation").ok();
            server.arg("--set=cluster.invitation_file=invitation");
        }
        self.spawn(4, server);
        self.wait_for_leaders();
    }

    /// Runs a command whose arguments contain no blanks. In a closed cluster, it uses TLS and the administrator's key.
    pub(super) fn line(&self, line: &str) -> CommandOutput {
        let arguments = Vec::from_iter(line.split(' ').chain(["--timeout", "60s"]));
        let mut command = self.user.command(&arguments);
        let servers = Vec::from_iter(self.running.keys().map(|node| self.client_address(*node)));
        command.current_dir(self.user.home()).env("QUORATE_SERVER", servers.join(","));
        for (variable, file) in [("QUORATE_KEY_FILE", "admin.key"), ("QUORATE_CA_FILE", "ca.pem")] {
            if self.path(file).exists() {
                command.env(variable, file);
            }
        }
        finish(command.spawn().expect("quorate starts"), &arguments)
    }

    pub(super) fn wait_healthy(&self) {
        self.line("cluster health --wait").ok();
    }

    /// Waits until the running nodes are ready and lead every partition.
    pub(super) fn wait_for_leaders(&self) {
        eventually("every partition has a leader", || {
            let health = self.line("cluster health -o json").objects().pop()?;
            let problems = health["problems"].to_string();
            (health["nodes_ready"] == self.running.len() && !problems.contains("no leader")).then_some(())
        });
    }
}

impl Drop for Nodes {
    fn drop(&mut self) {
        for node in self.running.keys() {
            let log = fs::read_to_string(self.path(&format!("node-{node}.log"))).unwrap_or_default();
            let lines = Vec::from_iter(log.lines());
            if thread::panicking() {
                eprintln!("--- node {node}, last lines:\n{}", lines[lines.len().saturating_sub(30)..].join("\n"));
            } else {
                assert_eq!(lines.iter().find(|line| line.contains(" task panicked")), None, "node {node}");
            }
        }
    }
}
