//! A simulated machine: its disk, its configuration, and the node's successive processes.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use quorate_model::{FEATURE_LEVEL, GroupId};
use quorate_server::{Config, Node, Runtimes, StartError};
use quorate_storage::SimDisk;
use tokio::sync::watch;
use tokio::time::timeout;

use super::env::SimEnv;
use super::invariants::Running;
use super::{Scale, client_address, name, peer_address};
use crate::trace::Trace;

/// How long a machine that lost its disk runs with its old configuration, unless it is refused earlier.
const OUTDATED: Duration = Duration::from_secs(10);

/// The delay between a lying disk's acknowledgement and its sync.
const LIE: Duration = Duration::from_millis(300);

/// A request to stop a node, and its completion.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum StopState {
    #[default]
    Run,
    Stop,
    Stopped,
}

pub(super) type Stop = watch::Sender<StopState>;

/// The state that a machine's next process starts with. Clones share it.
#[derive(Clone)]
pub(super) struct Machine(pub(super) Arc<Mutex<MachineState>>);

pub(super) struct MachineState {
    pub(super) disk: SimDisk,
    pub(super) disk_bytes: Option<u64>,
    pub(super) config: Config,
    /// The node id; 0 until it is assigned.
    pub(super) number: u64,
    /// The feature level of the node's version.
    pub(super) level: u32,
    /// By how many seconds the machine's clock is wrong.
    pub(super) clock_off_s: Arc<AtomicI64>,
    /// The node begins rewrites at random.
    pub(super) rewrites: bool,
    pub(super) tiers_topics: bool,
    /// An empty disk and the old configuration. A machine that lost its disk is first started with these.
    pub(super) outdated: Option<(SimDisk, Config)>,
}

/// The disks of all nodes by id, including lost nodes.
pub(super) type Disks = Arc<Mutex<BTreeMap<u64, SimDisk>>>;

impl Machine {
    pub(super) fn lock(&self) -> MutexGuard<'_, MachineState> {
        self.0.lock()
    }
}

/// A simulated disk, with its extra sync latency and its sync count.
#[derive(Clone)]
pub(super) struct Disk {
    pub(super) disk: SimDisk,
    /// Time that each sync takes longer than usual.
    pub(super) slower_ms: Arc<AtomicU64>,
    pub(super) syncs: Arc<AtomicU64>,
}

/// Runs one process of a node.
pub(super) async fn run_node(state: Machine, stop: Stop, kept: Disks, running: Running) -> Result<(), String> {
    let outdated = state.lock().outdated.take();
    if let Some((disk, config)) = outdated {
        run_outdated(disk, config).await?;
    }

    let (disk, config, level, clock_off_s, rewrites) = {
        let state = state.lock();
        (state.disk.clone(), state.config.clone(), state.level, Arc::clone(&state.clock_off_s), state.rewrites)
    };
    let data_dir = config.node.data_dir.display().to_string();
    let runtimes = Runtimes::current();
    let node = loop {
        let env = SimEnv::new(disk.clone(), state.lock().disk_bytes, level, Arc::clone(&clock_off_s));
        match Node::start(Arc::new(env), config.clone(), runtimes.clone()).await {
            // No node answered the request to join. Retries, as a supervisor would.
            Err(StartError::Join(_)) => {}
            started => break started.map_err(|error| format!("the node of {data_dir} did not start: {error}"))?,
        }
    };

    let id = node.id();
    state.lock().number = id.get();
    kept.lock().insert(id.get(), disk);
    let registration = running.show(id.get(), node.groups());
    if state.lock().tiers_topics {
        tokio::spawn(super::tiers::run(node.groups().clone(), running.clone()));
    }

    let mut told = stop.subscribe();
    let failure = async {
        if !rewrites {
            return node.failed().await.to_string();
        }
        tokio::select! {
            failure = node.failed() => failure.to_string(),
            failure = super::rewrites::run(node.groups(), &running) => failure,
        }
    };
    tokio::select! {
        failure = failure => return Err(format!("node {id} gave up: {failure}")),
        _ = told.wait_for(|order| *order == StopState::Stop) => {}
    }

    drop(registration);
    node.shutdown().await;
    stop.send_replace(StopState::Stopped);
    // Never returns: turmoil would leave a finished host's connections open. The fault kills the host instead.
    std::future::pending().await
}

/// Starts a node with its old configuration and an empty disk. It must neither join its cluster, whose members know
/// another disk, nor bootstrap a new one of the same name.
async fn run_outdated(disk: SimDisk, config: Config) -> Result<(), String> {
    let runtimes = Runtimes::current();
    let env = SimEnv::new(disk, None, FEATURE_LEVEL, Arc::default());
    let Ok(node) = Node::start(Arc::new(env), config, runtimes).await else {
        return Ok(());
    };
    // If no other node answers, it waits until the timeout.
    let refused = timeout(OUTDATED, node.failed()).await;
    let metadata = node.groups().get(GroupId::METADATA);
    let map_version = metadata.and_then(|group| Some(group.cluster_map()?.borrow().version)).unwrap_or_default();
    let id = node.id();
    node.shutdown().await;
    if map_version > 0 {
        return Err(format!("node {id} lost its disk and has a cluster map all the same: {refused:?}"));
    }
    Ok(())
}

pub(super) fn disk(node: u64, sync_ms: RangeInclusive<u64>, lies: bool, trace: &Trace) -> Disk {
    let trace = trace.clone();
    let slower_ms = Arc::new(AtomicU64::new(0));
    let syncs = Arc::new(AtomicU64::new(0));
    let slower = Arc::clone(&slower_ms);
    let done = Arc::clone(&syncs);
    let disk = SimDisk::new(move || {
        let took_ms = fastrand::u64(sync_ms.clone()) + slower.load(Ordering::Relaxed);
        done.fetch_add(1, Ordering::Relaxed);
        trace.note(&name(node), "sync", &took_ms.to_string());
        Duration::from_millis(took_ms)
    });
    if lies {
        disk.acknowledge_early(LIE);
    }
    Disk { disk, slower_ms, syncs }
}

pub(super) fn config(node: u64, nodes: &[u64], scale: &Scale) -> Result<Config, String> {
    let initial_voters = nodes.iter().copied().filter(|node| *node <= scale.initial_voters);
    let others = if node <= scale.initial_voters {
        let voters: Vec<String> = initial_voters.map(|voter| format!("{voter}={}", peer_address(voter))).collect();
        format!("cluster.voters={}", voters.join(","))
    } else {
        join(initial_voters)
    };
    configured(node, scale, [format!("node.id={node}"), "cluster.name=simulated".to_owned(), others])
}

/// The configuration of a machine that has only addresses to join at.
pub(super) fn newcomer(node: u64, others: &[u64], scale: &Scale) -> Result<Config, String> {
    configured(node, scale, [join(others.iter().copied())])
}

fn join(nodes: impl Iterator<Item = u64>) -> String {
    format!("cluster.join={}", nodes.map(peer_address).collect::<Vec<_>>().join(","))
}

fn configured(node: u64, scale: &Scale, membership: impl IntoIterator<Item = String>) -> Result<Config, String> {
    let flags = [
        format!("node.data_dir=/simulated/{}", name(node)),
        format!("listen.client={}", client_address(node)),
        format!("listen.peer={}", peer_address(node)),
        format!("detection.suspect_after_ms={}", scale.suspect_after_ms),
        // Simulated nodes have no TLS, and their clusters begin open.
        "cluster.insecure=true".to_owned(),
        // Metrics use the operating system's network, so they are off.
        "listen.metrics=".to_owned(),
    ];
    let mut flags: Vec<String> = membership.into_iter().chain(flags).collect();
    if scale.rereads_disks {
        flags.push("storage.scrub_interval_ms=3s".to_owned());
        flags.extend((node % 2 == 1).then(|| "limits.tail_cache_bytes=0".to_owned()));
    }
    flags.push(format!("retention.expire_without_subscriber={}", scale.expires_without_subscriber));
    flags.extend(scale.rewrite_bytes_per_second.map(|rate| format!("limits.rewrite_bytes_per_second={rate}")));
    flags.extend(scale.tier.iter().map(|(_, grace_ms)| format!("tier.grace_ms={grace_ms}")));
    flags.extend(scale.zone_packet_ms.map(|_| format!("node.zone=z{}", node % 3)));
    flags.extend(scale.settings.iter().cloned());
    let mut config = Config::load(None, [], &flags).map_err(|error| error.to_string())?;
    config.push_transport = scale.push_transport.clone();
    if let Some((bucket, _)) = scale.tier.clone() {
        config.tier.opened = Some(bucket);
    }
    Ok(config)
}
