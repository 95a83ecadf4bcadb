//! Three or five real nodes in a simulated world: turmoil's network and time, disks in memory that can lose power.
//! Everything comes from one seed, so a run can be repeated exactly; one process runs one seed, because tokio's task
//! ids are global to the process and decide the order in which a killed node's tasks are dropped.

mod bucket;
mod damage;
mod env;
mod footprint;
mod invariants;
mod machine;
mod orders;
mod rewrites;
mod scale;
mod spare;
mod tiers;

pub use self::bucket::{Bucket, BucketState};
pub use self::env::wall_clock_ms;
pub use self::footprint::Footprint;
pub use self::scale::Scale;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, UNIX_EPOCH};

use futures::future::BoxFuture;
use parking_lot::Mutex;

use quorate_client::{Client, Connector};
use quorate_model::level::OLDEST_LEVEL;
use quorate_model::{FEATURE_LEVEL, NodeId};

use self::damage::Damage;
use self::env::connect;
use self::invariants::{Invariants, Running};
use self::machine::{Disk, Disks, Machine, MachineState, Stop, StopState, config, disk, newcomer, run_node};
use crate::checker::GroupLogs;
use crate::trace::Trace;
use crate::world::{Access, Order, World, logs};

/// The simulation's start date, in 2026.
const EPOCH: Duration = Duration::from_secs(1_790_000_000);

/// The listen backlog. It is large, because clients keep reconnecting to a node that is joining and does not accept
/// yet.
const BACKLOG: usize = 4_096;

/// The simulated world.
pub struct SimWorld {
    sim: turmoil::Sim<'static>,
    nodes: Vec<u64>,
    disks: Vec<Disk>,
    machines: Vec<Machine>,
    kept: Disks,
    snapshots: BTreeMap<u64, quorate_storage::SimDisk>,
    stops: Vec<Stop>,
    /// Nodes whose links are cut because they have no power.
    powerless: BTreeSet<u64>,
    /// The machines of clients.
    clients: Vec<String>,
    clients_per_host: usize,
    /// Clients that begin with the next step.
    newcomers: Vec<(String, BoxFuture<'static, ()>)>,
    running: Running,
    invariants: Invariants,
    damage: Damage,
    trace: Trace,
    scale: Scale,
    lying_disks: bool,
    spare_clusters: u64,
}

impl SimWorld {
    /// Creates the world and its nodes at time 0. With `lying_disks`, disks acknowledge before they sync.
    ///
    /// # Errors
    /// If the nodes' configuration is refused.
    pub fn new(seed: u64, scale: &Scale, lying_disks: bool, trace: Trace) -> Result<Self, String> {
        fastrand::seed(seed);
        let mut sim = simulator(seed, scale);
        let nodes: Vec<u64> = (1..=scale.nodes).collect();

        let mut disks = Vec::new();
        let mut machines = Vec::new();
        let mut stops = Vec::new();
        let kept = Disks::default();
        let running = Running::default();
        for node in nodes.iter().copied() {
            let disk = disk(node, scale.sync_ms.clone(), lying_disks, &trace);
            let stop = Stop::new(StopState::Run);
            let state = new_machine(node, &nodes, &disk, scale)?;
            kept.lock().insert(node, disk.disk.clone());
            disks.push(disk);
            stops.push(stop.clone());
            machines.push(state.clone());
            add_host(&mut sim, node, state, stop, Arc::clone(&kept), running.clone());
        }
        delay_links_between_zones(&mut sim, &nodes, scale);

        Ok(Self {
            sim,
            nodes,
            disks,
            machines,
            kept,
            snapshots: BTreeMap::new(),
            stops,
            powerless: BTreeSet::new(),
            clients: Vec::new(),
            clients_per_host: scale.clients_per_host,
            newcomers: Vec::new(),
            running,
            invariants: Invariants::default(),
            damage: Damage::default(),
            trace,
            scale: scale.clone(),
            lying_disks,
            spare_clusters: 0,
        })
    }

    /// The node ids.
    #[must_use]
    pub fn nodes(&self) -> &[u64] {
        &self.nodes
    }

    /// Kills a node's process, as `kill -9` does: its connections are closed, what it has written stays.
    pub fn kill(&mut self, node: u64) {
        self.sim.crash(name(node));
        self.disk(node).disk.kill();
    }

    /// Cuts a node's power: its connections go silent, and unsynced writes may be lost. Returns the number of lost
    /// commits.
    pub fn take_power(&mut self, node: u64) -> usize {
        for other in self.others(node) {
            self.sim.partition(name(node), other);
        }
        self.powerless.insert(node);
        self.sim.crash(name(node));
        self.disk(node).disk.crash()
    }

    /// Starts a graceful shutdown, as SIGTERM does.
    pub fn ask_to_stop(&mut self, node: u64) {
        self.stop(node).send_replace(StopState::Stop);
    }

    /// Whether a graceful shutdown has finished.
    #[must_use]
    pub fn has_stopped(&self, node: u64) -> bool {
        *self.stop(node).borrow() == StopState::Stopped
    }

    /// Starts a node again that was killed or lost its power.
    pub fn start(&mut self, node: u64) {
        self.stop(node).send_replace(StopState::Run);
        self.machines[self.position(node)].lock().level = FEATURE_LEVEL;
        if self.powerless.remove(&node) {
            self.heal(node);
        }
        self.sim.bounce(name(node));
    }

    /// Wipes a machine's disk, and restarts it as a new node. Returns the lost node's id.
    ///
    /// # Errors
    /// If the configuration is refused.
    pub fn replace_disk(&mut self, node: u64) -> Result<u64, String> {
        self.sim.crash(name(node));
        self.disk(node).disk.crash();
        let disk = disk(node, self.scale.sync_ms.clone(), self.lying_disks, &self.trace);
        let others: Vec<u64> = self.nodes.iter().copied().filter(|other| *other != node).collect();
        let position = self.position(node);
        let empty =
            self.scale.starts_outdated.then(|| machine::disk(node, self.scale.sync_ms.clone(), false, &self.trace));
        let lost = {
            let mut state = self.machines[position].lock();
            let before = std::mem::replace(&mut state.config, newcomer(node, &others, &self.scale)?);
            state.disk = disk.disk.clone();
            // Skipped if the old configuration has no node id, because the machine would then rightly join as a new
            // node.
            state.outdated = empty.filter(|_| before.node.id.is_valid()).map(|empty| (empty.disk, before));
            std::mem::take(&mut state.number)
        };
        self.disks[position] = disk;
        self.start(node);
        Ok(lost)
    }

    /// Whether the cluster has removed this node.
    #[must_use]
    pub fn has_removed(&self, number: u64) -> bool {
        self.running.cluster_map().is_some_and(|map| !map.nodes.contains_key(&NodeId::new(number)))
    }

    /// Whether a node whose disk is lost is still to be replaced.
    #[must_use]
    pub fn lacks_a_disk(&self) -> bool {
        let present: BTreeSet<u64> = self.machines.iter().map(|state| state.lock().number).collect();
        self.kept.lock().keys().any(|number| !present.contains(number) && !self.has_removed(*number))
    }

    /// Whether a damaged replica is being rebuilt. Such a replica doesn't vote.
    #[must_use]
    pub fn is_rebuilding(&self) -> bool {
        let map = self.running.cluster_map();
        map.is_some_and(|map| map.groups().filter_map(|group| group.moving).any(|moving| moving.is_rebuild()))
    }

    /// Whether a node's disk contains these bytes.
    #[must_use]
    pub fn disk_contains(&self, node: u64, needle: &[u8]) -> bool {
        self.disk(node).disk.contains(needle)
    }

    /// Adds a client process whose future isn't `Send`.
    pub fn local_client(&mut self, process: &str, work: impl Future<Output = ()> + 'static) {
        self.clients.push(process.to_owned());
        self.sim.client(process, async move {
            work.await;
            Ok(())
        });
    }

    /// Whether a node's process is running.
    pub fn is_running(&mut self, node: u64) -> bool {
        self.sim.is_host_running(name(node))
    }

    /// Drops all packets between two nodes.
    pub fn cut(&mut self, a: u64, b: u64) {
        self.sim.partition(name(a), name(b));
    }

    /// Drops all packets from one node to another.
    pub fn cut_one_way(&mut self, from: u64, to: u64) {
        self.sim.partition_oneway(name(from), name(to));
    }

    /// Drops all packets between a node and all clients.
    pub fn cut_from_clients(&mut self, node: u64) {
        for client in &self.clients {
            self.sim.partition(name(node), client.as_str());
        }
    }

    /// Lets a node's packets through again, in both directions, to nodes and clients.
    pub fn heal(&mut self, node: u64) {
        for other in self.others(node) {
            self.sim.repair(name(node), other);
        }
    }

    /// Lets packets between two nodes through again.
    pub fn heal_between(&mut self, a: u64, b: u64) {
        self.sim.repair(name(a), name(b));
    }

    /// Sets a machine's clock skew in seconds.
    pub fn set_clock(&mut self, node: u64, off_s: i64) {
        self.machines[self.position(node)].lock().clock_off_s.store(off_s, Ordering::Relaxed);
    }

    /// Sets the extra latency of a node's syncs.
    pub fn slow_syncs(&mut self, node: u64, by_ms: u64) {
        self.disk(node).slower_ms.store(by_ms, Ordering::Relaxed);
    }

    /// How many syncs a node's disk has done.
    #[must_use]
    pub fn syncs(&self, node: u64) -> u64 {
        self.disk(node).syncs.load(Ordering::Relaxed)
    }

    /// Holds all packets between two nodes.
    pub fn hold(&mut self, a: u64, b: u64) {
        self.sim.hold(name(a), name(b));
    }

    /// Delivers the held packets.
    pub fn release(&mut self, a: u64, b: u64) {
        self.sim.release(name(a), name(b));
    }

    /// Packets dropped and packets held back so far.
    #[must_use]
    pub fn packets_stopped(&self) -> (u64, u64) {
        self.trace.packets_stopped()
    }

    /// Raft's invariants that didn't hold, each in a sentence.
    #[must_use]
    pub fn broken_invariants(&self) -> Vec<String> {
        self.invariants.broken()
    }

    /// Ends all nodes and reads the logs of all replicas from their disks.
    ///
    /// # Errors
    /// If a disk can't be read.
    pub fn into_logs(mut self) -> Result<Vec<GroupLogs>, String> {
        for node in self.nodes.clone() {
            self.kill(node);
        }
        let Self { sim, nodes, disks, .. } = self;
        drop(sim);
        logs::read(&nodes, |node| {
            let of_node = nodes.iter().position(|known| *known == node).and_then(|position| disks.get(position));
            let disk = of_node.ok_or_else(|| format!("node {node} has no disk"))?;
            disk.disk.open(Path::new("simulated")).map_err(|error| error.to_string())
        })
    }

    /// Starts the clients that were added since the last step. Each host is named after its first client.
    fn start_clients(&mut self) {
        let mut newcomers = std::mem::take(&mut self.newcomers).into_iter();
        while let Some((host, first)) = newcomers.next() {
            let others: Vec<_> = newcomers.by_ref().take(self.clients_per_host - 1).map(|(_, work)| work).collect();
            self.clients.push(host.clone());
            self.sim.client(host, async move {
                let others: Vec<_> = others.into_iter().map(tokio::spawn).collect();
                first.await;
                for other in others {
                    other.await?;
                }
                Ok(())
            });
        }
    }

    fn others(&self, node: u64) -> Vec<String> {
        let nodes = self.nodes.iter().copied().filter(|other| *other != node).map(name);
        nodes.chain(self.clients.iter().cloned()).collect()
    }

    fn disk(&self, node: u64) -> &Disk {
        &self.disks[self.position(node)]
    }

    fn stop(&self, node: u64) -> &Stop {
        &self.stops[self.position(node)]
    }

    fn position(&self, node: u64) -> usize {
        self.nodes.iter().position(|known| *known == node).unwrap_or_else(|| panic!("there is no node {node}"))
    }
}

impl World for SimWorld {
    fn now_ms(&self) -> u64 {
        self.trace.now_ms()
    }

    fn is_complete(&self) -> bool {
        !self.lacks_a_disk() && !self.has_damaged_entries()
    }

    fn is_at_rest(&self) -> bool {
        invariants::is_at_rest(&self.running) && !self.has_damaged_entries()
    }

    fn access(&self) -> Access {
        access_to(&self.nodes, self.scale.is_closed)
    }

    fn misbehaving_client(&self) -> Option<(Vec<String>, Connector)> {
        let servers = self.nodes.iter().copied().map(client_address).collect();
        self.scale.has_misbehaving_client.then(|| (servers, connector()))
    }

    fn client(&mut self, process: &str, work: BoxFuture<'static, ()>) {
        self.newcomers.push((process.to_owned(), work));
    }

    fn execute(&mut self, order: &Order) -> Result<bool, String> {
        self.execute_order(order)
    }

    fn step(&mut self) -> Result<bool, String> {
        self.start_clients();
        let ended = self.sim.step().map_err(|error| error.to_string());
        self.trace.advance_to(u64::try_from(self.sim.elapsed().as_millis()).unwrap_or(u64::MAX));
        let Self { running, invariants, trace, kept, .. } = self;
        let kept = kept.lock();
        invariants.look(trace.now_ms(), running, |voter, entry| {
            kept.get(&voter.node.get()).and_then(|disk| disk.would_survive_crash(voter.id, entry))
        });
        drop(kept);
        self.damage.follow();
        ended
    }
}

fn access_to(nodes: &[u64], is_closed: bool) -> Access {
    let servers: Vec<String> = nodes.iter().copied().map(client_address).collect();
    Access::new(nodes.to_vec(), is_closed, (servers.clone(), connector()), move |key| {
        let builder = Client::builder().servers(servers.clone()).connector(connector()).wall_clock(wall_clock_ms);
        match key {
            Some(key) => builder.api_key(key).build(),
            None => builder.build(),
        }
    })
}

fn connector() -> Connector {
    Arc::new(|address| Box::pin(async move { Ok(Box::new(connect(address).await?) as quorate_client::BoxIo) }))
}

/// A simulated network and clock without any machine.
fn simulator(seed: u64, scale: &Scale) -> turmoil::Sim<'static> {
    turmoil::Builder::new()
        .rng_seed(seed)
        .epoch(UNIX_EPOCH + EPOCH)
        .enable_random_order()
        .tick_duration(Duration::from_millis(scale.tick_ms))
        .tcp_capacity(BACKLOG)
        .min_message_latency(Duration::from_millis(1))
        .max_message_latency(Duration::from_millis(scale.packet_ms))
        .simulation_duration(Duration::from_secs(24 * 3600))
        .build()
}

/// The machine of one of the first `nodes`, before its first process starts.
fn new_machine(node: u64, nodes: &[u64], disk: &Disk, scale: &Scale) -> Result<Machine, String> {
    let state = MachineState {
        disk: disk.disk.clone(),
        disk_bytes: scale.disk_bytes,
        config: config(node, nodes, scale)?,
        number: node,
        level: if scale.is_upgraded { OLDEST_LEVEL } else { FEATURE_LEVEL },
        clock_off_s: Arc::default(),
        rewrites: scale.rewrites,
        tiers_topics: scale.tiers_topics,
        outdated: None,
    };
    Ok(Machine(Arc::new(Mutex::new(state))))
}

/// Adds a machine to the simulation, which runs a new process of the node at each start of the machine.
fn add_host(sim: &mut turmoil::Sim<'static>, node: u64, state: Machine, stop: Stop, kept: Disks, running: Running) {
    sim.host(name(node), move || {
        let state = state.clone();
        let stop = stop.clone();
        let kept = Arc::clone(&kept);
        let running = running.clone();
        async move { Ok(run_node(state, stop, kept, running).await?) }
    });
}

/// Gives the links between zones their own latency, if the scale has one. Every third node is in the same zone.
fn delay_links_between_zones(sim: &mut turmoil::Sim<'static>, nodes: &[u64], scale: &Scale) {
    if let Some(ms) = scale.zone_packet_ms {
        for (a, b) in nodes.iter().flat_map(|a| (1..*a).map(|b| (*a, b))).filter(|(a, b)| a % 3 != b % 3) {
            sim.set_link_latency(name(a), name(b), Duration::from_millis(ms));
        }
    }
}

fn name(node: u64) -> String {
    format!("n{node}")
}

fn client_address(node: u64) -> String {
    format!("{}:50051", name(node))
}

fn peer_address(node: u64) -> String {
    format!("{}:50052", name(node))
}
