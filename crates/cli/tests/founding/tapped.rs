//! A cluster whose nodes reach each other through proxies, which record all that passes.

use std::collections::BTreeMap;
use std::fs;
use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use parking_lot::Mutex;

use super::server::Server;
use crate::support::{CommandOutput, User, eventually};

/// The key in the file `admin.key` of a cluster that is bootstrapped secured.
pub(super) const ADMIN_KEY: &str = "qk_0123456789abcdef0123456789abcdef";

/// The bytes of one direction of one connection.
type Recording = Arc<Mutex<Vec<u8>>>;

/// Three initial voters, and a place for a fourth node. None runs at first.
pub(super) struct Tapped {
    pub(super) servers: BTreeMap<u64, Server>,
    taps: BTreeMap<u64, Arc<Tap>>,
    pub(super) user: User,
}

/// The proxy in front of one node's peer listener.
struct Tap {
    address: String,
    target: Mutex<Option<String>>,
    recordings: Mutex<Vec<Recording>>,
}

impl Tap {
    fn start() -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let tap = Arc::new(Self { address, target: Mutex::default(), recordings: Mutex::default() });
        let serving = Arc::clone(&tap);
        thread::spawn(move || listener.incoming().flatten().for_each(|caller| serving.forward(&caller)));
        tap
    }

    fn forward(&self, caller: &TcpStream) {
        let target = self.target.lock().clone();
        let Some(node) = target.and_then(|target| TcpStream::connect(target).ok()) else { return };
        for (from, to) in [(caller, &node), (&node, caller)] {
            let recording = Recording::default();
            self.recordings.lock().push(Arc::clone(&recording));
            let [from, to] = [from, to].map(|end| end.try_clone().unwrap());
            thread::spawn(move || copy(from, to, &recording));
        }
    }
}

fn copy(mut from: TcpStream, mut to: TcpStream, recording: &Recording) {
    // Either end may have closed already, in which case the first read or write ends the loop.
    _ = to.set_nodelay(true);
    let mut buffer = vec![0; 1 << 16];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        recording.lock().extend(&buffer[..length]);
        if to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    _ = to.shutdown(Shutdown::Both);
}

impl Tapped {
    pub(super) fn new() -> Self {
        Self { servers: BTreeMap::new(), taps: (1..=4).map(|node| (node, Tap::start())).collect(), user: User::new() }
    }

    /// Prepares a cluster whose administrator has [`ADMIN_KEY`].
    pub(super) fn with_key() -> Self {
        let cluster = Self::new();
        fs::write(cluster.path("admin.key"), ADMIN_KEY).unwrap();
        cluster
    }

    /// A file in the directory in which commands run. A node's data directory is named by its number.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.user.home().join(name)
    }

    /// The setting `cluster.NAME` with the path of a file.
    pub(super) fn file_setting(&self, name: &str, file: &str) -> String {
        format!("cluster.{name}={}", self.path(file).display())
    }

    /// Starts an initial voter, or lets node 4 join. The node may exit at once.
    pub(super) fn spawn(&self, node: u64, settings: &[&str]) -> Server {
        let voters = Vec::from_iter((1..=3).map(|voter| format!("{voter}={}", self.taps[&voter].address))).join(",");
        let mut own = vec![format!("node.peer_address={}", self.taps[&node].address)];
        match node {
            4 => own.push(format!("cluster.join={}", self.taps[&1].address)),
            _ => own.extend([format!("node.id={node}"), format!("cluster.voters={voters}")]),
        }

        let settings = own.iter().map(String::as_str).chain(settings.iter().copied());
        let options = Vec::from_iter(settings.flat_map(|setting| ["--set", setting]));
        let server = Server::start(&self.user, &self.path(&node.to_string()), &options);
        *self.taps[&node].target.lock() = None;
        server
    }

    /// Starts a node, and connects its proxy.
    pub(super) fn start(&mut self, node: u64, settings: &[&str]) {
        let server = self.spawn(node, settings);
        *self.taps[&node].target.lock() = Some(server.address("peer"));
        self.servers.insert(node, server);
    }

    pub(super) fn kill(&mut self, node: u64) {
        *self.taps[&node].target.lock() = None;
        self.servers.remove(&node);
    }

    /// Runs a command against node 1, with the key in `admin.key` if that exists.
    pub(super) fn run(&self, line: &str) -> CommandOutput {
        let arguments = Vec::from_iter(line.split(' '));
        let mut command = self.user.command(&arguments);
        command.current_dir(self.user.home()).env("QUORATE_SERVER", self.servers[&1].address("client"));
        if self.path("admin.key").exists() {
            command.env("QUORATE_KEY_FILE", "admin.key");
        }
        crate::support::finish(command.spawn().unwrap(), &arguments)
    }

    /// Repeats a command until it succeeds.
    pub(super) fn retry(&self, line: &str) -> CommandOutput {
        eventually(line, || Some(self.run(line)).filter(|output| output.code == Some(0)))
    }

    /// Waits until the cluster consists of these nodes, and all are up.
    pub(super) fn await_nodes(&self, ids: &[u64]) {
        eventually("the nodes are up", || {
            let nodes = self.retry("node ls -o json").objects();
            let is_up = |(node, id): (&serde_json::Value, &u64)| node["node_id"] == *id && node["state"] == "up";
            (nodes.len() == ids.len() && nodes.iter().zip(ids).all(is_up)).then_some(())
        });
    }

    /// All that the nodes have sent to each other, by connection and direction.
    pub(super) fn recordings(&self) -> Vec<Vec<u8>> {
        let recordings = self.taps.values().flat_map(|tap| tap.recordings.lock().clone());
        recordings.map(|recording| recording.lock().clone()).collect()
    }
}
