//! A cluster of three or five `quorate` processes, with real disks, network and time. As root, each node has its own
//! network namespace and file system, so it can be partitioned and lose power. Otherwise the nodes share the machine's,
//! and those faults are skipped (see [`Host`]).
//!
//! Processes die with the thread that started them. All other resources are removed when the world is dropped, or else
//! by the next run.

mod clock;
mod closing;
mod disk;
mod entries;
mod host;
mod injection;
mod leaders;
mod leftovers;
mod memory;
mod network;
mod node;
mod older_client;
mod orders;
mod outside;
mod repair;
mod replacement;
mod switch;
mod tool;

use std::fs;
use std::net::TcpListener;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::thread;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use nix::sys::signal::Signal;
use quorate_client::NodeId;
use quorate_storage::{RocksOptions, Storage};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinHandle;

pub use closing::Closing;
pub use host::{Host, Need};
pub use leaders::Led;
pub use network::{CLIENTS, Link, LinkRule};
pub use older_client::OlderClient;
pub use switch::Delivery;

use self::clock::Clock;
use self::closing::Credentials;
use self::disk::Disk;
use self::injection::Injection;
use self::memory::MemoryGroup;
use self::network::{Network, enter};
use self::node::{Membership, Node};
use self::switch::Switch;
use crate::checker::GroupLogs;
use crate::history::Action;
use crate::trace::Trace;
use crate::world::{Access, Order, World, logs};

/// The parameters of a world.
#[derive(Clone, Debug)]
pub struct Scale {
    /// Number of nodes: 3 or 5.
    pub nodes: u64,
    /// The program that they run.
    pub quorate: PathBuf,
    /// An older binary that the nodes start with.
    pub older: Option<PathBuf>,
    /// Whether the nodes' clocks can be set.
    pub fake_clocks: bool,
    /// Whether the nodes' memory can be limited.
    pub memory_groups: bool,
    /// The failure detection timeout.
    pub suspect_after_ms: u64,
    /// `limits.threads` of the nodes; `None`: the default.
    pub threads: Option<u64>,
    /// Whether each node encrypts its data directory, with a key of its own.
    pub encrypts_at_rest: bool,
    /// Whether node N is in the zone `zN`.
    pub has_zones: bool,
}

/// Time that passes in a step.
const STEP: Duration = Duration::from_millis(5);

/// Time limit for a stop: above the sum of the node's timeouts for draining, leadership transfer and shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);

/// Steps between two samples of resource usage.
const STEPS_PER_MEASUREMENT: u64 = 100;

/// Ports below Linux's ephemeral range, so that no outgoing connection takes the port of a node while it is down.
/// `quorate dev` and the other tests use higher ones.
const PORTS: Range<u16> = 6_000..9_000;

/// The real world.
pub struct RealWorld {
    nodes: Vec<Node>,
    ids: Vec<u64>,
    quorate: PathBuf,
    older: Option<PathBuf>,
    suspect_after_ms: u64,
    credentials: Credentials,
    /// The node whose disk was lost last.
    lost: Option<NodeId>,
    runtime: Option<Runtime>,
    clients: Vec<JoinHandle<()>>,
    /// Declared before `network`, so that it is dropped first.
    switch: Option<Switch>,
    injection: Option<Injection>,
    can_inject: bool,
    network: Option<Network>,
    /// Declared after everything that has files in it, so that it is dropped last.
    _directory: Directory,
    trace: Trace,
    steps: u64,
}

/// A directory that is deleted on drop.
struct Directory(PathBuf);

impl RealWorld {
    /// Creates the world, and starts its nodes.
    ///
    /// # Errors
    /// If a namespace, disk or process cannot be created.
    pub fn new(scale: &Scale, host: &Host, trace: Trace) -> Result<Self, String> {
        leftovers::clean_up();
        let prefix = leftovers::own_prefix();
        let directory = Directory(std::env::temp_dir().join(&prefix));
        let ids: Vec<u64> = (1..=scale.nodes).collect();
        let has_network = host.lacks(Need::Network).is_none();
        let network = if has_network { Some(Network::new(&prefix, &ids)?) } else { None };
        let nodes = make_nodes(scale, host, network.as_ref(), &directory.0)?;
        let runtime = runtime(network.as_ref()).map_err(|error| error.to_string())?;
        let quorate = scale.quorate.clone();
        let mut world = Self {
            credentials: Credentials::new(&nodes),
            nodes,
            ids: ids.clone(),
            quorate,
            older: scale.older.clone(),
            suspect_after_ms: scale.suspect_after_ms,
            lost: None,
            runtime: Some(runtime),
            clients: Vec::new(),
            switch: None,
            injection: None,
            can_inject: host.lacks(Need::Root).or(host.lacks(Need::Program("strace"))).is_none(),
            network,
            _directory: directory,
            trace,
            steps: 0,
        };
        ids.iter().try_for_each(|node| world.start(*node))?;
        Ok(world)
    }

    /// The machines' numbers.
    #[must_use]
    pub fn nodes(&self) -> Vec<u64> {
        self.ids.clone()
    }

    /// Starts a node's process, if it has none.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn start(&mut self, node: u64) -> Result<(), String> {
        let quorate = self.program_of(self.node(node)).to_owned();
        let node = self.node_mut(node);
        if node.process.is_some() {
            return Ok(());
        }
        node.start(&quorate).map_err(|error| format!("node {} can't be started: {error}", node.id))
    }

    /// Whether any node runs the older version.
    #[must_use]
    pub fn runs_older(&self) -> bool {
        self.nodes.iter().any(|node| node.runs_older)
    }

    /// Selects the older or the current version for a node's next start.
    pub fn choose_version(&mut self, node: u64, older: bool) {
        self.node_mut(node).runs_older = older;
    }

    fn program_of(&self, node: &Node) -> &Path {
        self.older.as_ref().filter(|_| node.runs_older).unwrap_or(&self.quorate)
    }

    /// Kills a node's process, and waits for it. Returns true if it was running and died of SIGKILL.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn kill(&mut self, node: u64) -> Result<bool, String> {
        self.node_mut(node).kill()
    }

    /// Sends SIGTERM to a node, and waits for it to exit.
    ///
    /// # Errors
    /// If it doesn't end.
    pub fn stop(&mut self, node: u64) -> Result<(), String> {
        let node = self.node_mut(node);
        node.signal(Signal::SIGTERM)?;
        let deadline = Instant::now() + STOP_TIMEOUT;
        while node.process.is_some() {
            if Instant::now() > deadline {
                return Err(format!("node {} doesn't stop within {} s", node.id, STOP_TIMEOUT.as_secs()));
            }
            thread::sleep(STEP);
            node.poll_exit().map_err(|error| format!("node {}: {error}", node.id))?;
        }
        Ok(())
    }

    /// Sends a signal to a node's process. Returns false if it is not running.
    ///
    /// # Errors
    /// If a system call fails.
    pub fn signal(&self, node: u64, signal: Signal) -> Result<bool, String> {
        self.node(node).signal(signal)
    }

    /// Whether a node has a process.
    #[must_use]
    pub fn is_running(&self, node: u64) -> bool {
        self.node(node).process.is_some()
    }

    /// The pid of a node's process.
    #[must_use]
    pub fn pid(&self, node: u64) -> Option<u32> {
        self.node(node).pid()
    }

    /// Whether a node's process is stopped by SIGSTOP.
    #[must_use]
    pub fn is_stopped(&self, node: u64) -> bool {
        self.node(node).state() == Some('T')
    }

    /// Sets whether a node may exit without failing the run.
    pub fn allow_exit(&mut self, node: u64, may: bool) {
        self.node_mut(node).may_exit = may;
    }

    /// The exit status of a node's process, if it exited by itself.
    #[must_use]
    pub fn ended(&self, node: u64) -> Option<ExitStatus> {
        self.node(node).ended
    }

    /// Allows a node to exit because of file damage from now on. It must log the reason, and is restarted: with
    /// `cluster.replace_damaged_disk` if its whole database is affected.
    pub fn mark_damaged(&mut self, node: u64) {
        self.node_mut(node).damage_restarts = 1;
    }

    /// The node whose files are damaged, if there is one.
    #[must_use]
    pub fn damaged_node(&self) -> Option<u64> {
        self.nodes.iter().find(|node| node.is_damaged()).map(|node| node.id)
    }

    /// Whether a node's latest process finished starting.
    #[must_use]
    pub fn has_served(&self, node: u64) -> bool {
        self.node(node).has_served()
    }

    /// The log line in which a node reported a disk problem, if any.
    #[must_use]
    pub fn refusal(&self, node: u64) -> Option<String> {
        self.node(node).refusal()
    }

    /// What a node has logged since it was started last.
    #[must_use]
    pub fn output(&self, node: u64) -> String {
        self.node(node).output()
    }

    /// Each node's peak resource usage, as history events.
    #[must_use]
    pub fn resources(&self) -> Vec<Action> {
        let of = |node: &Node| Action::Resources {
            node: node.id,
            resident_kib: node.peak.resident_kib,
            open_files: node.peak.open_files,
            panics: node.panics(),
        };
        self.nodes.iter().map(of).collect()
    }

    /// Copies the logs of all nodes to a directory.
    ///
    /// # Errors
    /// If that can't be written to.
    pub fn keep_logs(&self, directory: &Path) -> Result<(), String> {
        let copy = |node: &Node| {
            let kept = directory.join(format!("n{}.log", node.id));
            fs::copy(node.directory.join("server.log"), kept).map(drop)
        };
        let kept = fs::create_dir_all(directory).and_then(|()| self.nodes.iter().try_for_each(copy));
        kept.map_err(|error| format!("{}: {error}", directory.display()))
    }

    /// Ends all nodes and reads the logs of all replicas from their disks.
    ///
    /// # Errors
    /// If a disk can't be read.
    pub fn read_logs(&mut self) -> Result<Vec<GroupLogs>, String> {
        // Freezes all nodes first. Otherwise the survivors would elect a leader, whose first entry some replicas would
        // lack.
        self.ids.clone().into_iter().try_for_each(|node| self.freeze(node))?;
        for node in self.ids.clone() {
            self.kill(node)?;
        }
        let read = |ids: &[u64]| {
            logs::read(ids, |node| {
                let data = self.node(node).data();
                let key_file = self.node(node).key_file.as_deref();
                Storage::open_with_key_file(&data, &RocksOptions::default(), key_file)
                    .map_err(|error| format!("node {node}: {error}"))
            })
        };
        let (damaged, sound): (Vec<&Node>, Vec<&Node>) = self.nodes.iter().partition(|node| node.is_damaged());
        let numbers = |nodes: &[&Node]| nodes.iter().map(|node| node.id).collect::<Vec<u64>>();
        let all = numbers(&[sound.clone(), damaged.clone()].concat());
        // If a damaged node's disk cannot be read, the damage counts as detected.
        match read(&all) {
            Err(_) if !damaged.is_empty() => read(&numbers(&sound)),
            read => read,
        }
    }

    fn node(&self, id: u64) -> &Node {
        let found = self.nodes.iter().find(|node| node.id == id);
        found.unwrap_or_else(|| panic!("there is no node {id}"))
    }

    fn node_mut(&mut self, id: u64) -> &mut Node {
        let found = self.nodes.iter_mut().find(|node| node.id == id);
        found.unwrap_or_else(|| panic!("there is no node {id}"))
    }
}

impl World for RealWorld {
    fn now_ms(&self) -> u64 {
        self.trace.now_ms()
    }

    fn is_complete(&self) -> bool {
        self.nodes.iter().all(|node| !node.is_damaged()) && !self.lacks_a_disk()
    }

    fn is_at_rest(&self) -> bool {
        self.incomplete().is_empty()
    }

    fn access(&self) -> Access {
        self.credentials.access.clone()
    }

    fn client(&mut self, _: &str, work: BoxFuture<'static, ()>) {
        if let Some(runtime) = &self.runtime {
            self.clients.push(runtime.spawn(work));
        }
    }

    fn execute(&mut self, order: &Order) -> Result<bool, String> {
        self.execute_order(order).map(|()| true)
    }

    fn step(&mut self) -> Result<bool, String> {
        thread::sleep(STEP);
        self.steps += 1;
        for id in self.nodes() {
            let measures = self.steps.is_multiple_of(STEPS_PER_MEASUREMENT);
            let node = self.node_mut(id);
            node.poll_exit().map_err(|error| format!("node {id}: {error}"))?;
            if measures {
                node.measure();
            }
            node.delete_what_was_set_aside().map_err(|error| format!("node {id}: {error}"))?;
            if let Some(ended) = node.ended.filter(|_| !node.may_exit) {
                self.restart_ended(id, ended)?;
            }
        }
        let Some(runtime) = &self.runtime else { return Ok(true) };
        let (ended, working) = std::mem::take(&mut self.clients).into_iter().partition(JoinHandle::is_finished);
        self.clients = working;
        let mut ended: std::vec::IntoIter<JoinHandle<()>> = Vec::into_iter(ended);
        ended.try_for_each(|client| runtime.block_on(client)).map_err(|error| format!("a client failed: {error}"))?;
        Ok(self.clients.is_empty())
    }
}

impl Drop for RealWorld {
    fn drop(&mut self) {
        // Stops the clients first, so that they record no errors about stopped nodes.
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_timeout(Duration::from_secs(5));
        }
        for node in &mut self.nodes {
            let _ = node.kill();
        }
        self.nodes.clear();
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        disk::unmount_all_below(&self.0);
        let _ = fs::remove_dir_all(&self.0);
    }
}

fn make_nodes(scale: &Scale, host: &Host, network: Option<&Network>, directory: &Path) -> Result<Vec<Node>, String> {
    let ids = 1..=scale.nodes;
    let mut ports =
        if network.is_some() { Vec::new() } else { free_ports(usize::try_from(3 * scale.nodes).unwrap_or(0))? };
    let addresses = |id: u64| match network {
        // Metrics are read within the node's namespace, over loopback, where a secured cluster asks for no key.
        Some(_) => {
            let host = network::address(id);
            [format!("{host}:50051"), format!("{host}:50052"), "127.0.0.1:9090".to_owned()]
        }
        None => [0; 3].map(|_| format!("127.0.0.1:{}", ports.pop().unwrap_or_default())),
    };
    let mut nodes: Vec<Node> = ids
        .clone()
        .zip(ids.map(addresses))
        .map(|(id, addresses)| Node::new(id, directory.join(format!("n{id}")), addresses))
        .collect();

    let voters: Vec<String> = nodes.iter().map(|node| format!("{}={}", node.id, node.peer)).collect();
    for node in &mut nodes {
        let failed = |error: std::io::Error| format!("{}: {error}", node.directory.display());
        fs::create_dir_all(node.disk_directory()).map_err(failed)?;
        if host.lacks(Need::Disk).is_none() {
            node.disk = Some(Disk::new(node.directory.join("image"), node.disk_directory())?);
        }
        if scale.fake_clocks {
            node.clock = Some(Clock::new(&node.directory).map_err(failed)?);
        }
        if scale.memory_groups {
            let name = format!("{}-n{}", leftovers::own_prefix(), node.id);
            node.memory = Some(MemoryGroup::new(&name).map_err(failed)?);
        }

        node.namespace = network.map(|network| network.namespace(node.id));
        node.settings.extend(scale.threads.map(|threads| format!("limits.threads={threads}")));
        node.settings.extend(scale.has_zones.then(|| format!("node.zone=z{}", node.id)));
        if scale.encrypts_at_rest {
            let file = node.key_file.insert(node.directory.join("master.key")).display().to_string();
            tool::run(&[&scale.quorate.display().to_string(), "master-key", "create", &file])?;
            node.settings.push(format!("storage.key_file={file}"));
        }

        node.runs_older = scale.older.is_some();
        node.write_config(&Membership::InitialVoters(&voters), scale.suspect_after_ms).map_err(failed)?;
    }
    Ok(nodes)
}

/// Returns `count` different ports that are free now. Each stays bound until all are found.
fn free_ports(count: usize) -> Result<Vec<u16>, String> {
    let start = fastrand::u16(PORTS);
    let candidates = (start..PORTS.end).chain(PORTS.start..start);
    let listeners: Vec<TcpListener> =
        candidates.filter_map(|port| TcpListener::bind(("127.0.0.1", port)).ok()).take(count).collect();
    let ports: Vec<u16> = listeners.iter().filter_map(|listener| Some(listener.local_addr().ok()?.port())).collect();
    if ports.len() == count { Ok(ports) } else { Err("no free ports".to_owned()) }
}

/// Creates the clients' runtime, whose threads are all in the clients' network namespace.
fn runtime(network: Option<&Network>) -> std::io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    builder.worker_threads(2).thread_name("client").enable_all();
    if let Some(namespace) = network.map(|network| network.namespace(CLIENTS)) {
        builder.on_thread_start(move || {
            // Printing is enough: a client outside the namespace reaches no node, which fails the run.
            if let Err(error) = enter(&namespace) {
                eprintln!("{error}");
            }
        });
    }
    builder.build()
}
