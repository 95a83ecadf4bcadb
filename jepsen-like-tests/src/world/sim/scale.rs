//! [`Scale`]: the parameters of a simulated world.

use std::ops::RangeInclusive;
use std::sync::Arc;

use quorate_server::config::PushTransport;

use super::Bucket;

/// The parameters of a world. The seed varies them, so that no test depends on one size or speed.
#[derive(Clone, Debug)]
pub struct Scale {
    /// Number of nodes: 3 or 5.
    pub nodes: u64,
    /// Nodes up to this id are the initial voters, and the others join.
    pub initial_voters: u64,
    /// Maximum packet latency; the minimum is 1 ms.
    pub packet_ms: u64,
    /// The size of each disk. `None`: a node can't measure its free space, and never lacks any.
    pub disk_bytes: Option<u64>,
    /// Time that a sync takes.
    pub sync_ms: RangeInclusive<u64>,
    /// The failure detection timeout.
    pub suspect_after_ms: u64,
    /// Simulated time per step. It is not random, because a larger tick is faster but finds fewer bugs.
    pub tick_ms: u64,
    /// Nodes start at the feature level of the last release, and have the current level after a restart.
    pub is_upgraded: bool,
    /// A machine that has lost its disk is first started with its old configuration.
    pub starts_outdated: bool,
    /// The cluster is closed, and its clients have keys.
    pub is_closed: bool,
    /// A misbehaving client runs beside the workload.
    pub has_misbehaving_client: bool,
    /// Nodes scrub every few seconds, and odd ones have no tail cache, so that they find damage during a run.
    pub rereads_disks: bool,
    /// Leaders begin rewrites at random.
    pub rewrites: bool,
    /// The nodes' setting of this name, unless it has its default.
    pub rewrite_bytes_per_second: Option<u64>,
    /// The nodes' `retention.expire_without_subscriber`.
    pub expires_without_subscriber: bool,
    /// The nodes' `tier.store`, and their `tier.grace_ms`.
    pub tier: Option<(Arc<Bucket>, u64)>,
    /// All topics get a local retention.
    pub tiers_topics: bool,
    /// The nodes are in the zones `z1`, `z2` and `z0` in turn, and a packet between two zones takes so long.
    pub zone_packet_ms: Option<u64>,
    /// Clients per host. Every host costs CPU time at every step, even when idle, and no fault distinguishes clients.
    pub clients_per_host: usize,
    /// Further settings of all nodes, each as `KEY=VALUE`.
    pub settings: Vec<String>,
    /// Receives the requests of push subscriptions, which would otherwise use the operating system's network.
    pub push_transport: Option<PushTransport>,
}

impl Scale {
    /// Derives the parameters from a seed. New features start at a new seed, so that lower seeds keep reproducing the
    /// bugs that they found.
    #[must_use]
    pub fn of(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x5ca1_e0f5);
        let nodes = if rng.u8(..4) == 0 { 5 } else { 3 };
        let is_closed = seed >= CLOSED_FROM && seed % 3 != 1;
        Self {
            nodes,
            initial_voters: if seed.is_multiple_of(2) { nodes } else { 3 },
            packet_ms: rng.u64(2..=20),
            disk_bytes: None,
            sync_ms: 1..=rng.u64(1..=15),
            suspect_after_ms: rng.u64(300..=1_000),
            tick_ms: 1,
            is_upgraded: seed >= UPGRADED_FROM && !seed.is_multiple_of(3),
            starts_outdated: seed >= OUTDATED_FROM,
            is_closed,
            has_misbehaving_client: seed >= MISBEHAVING_FROM && seed.is_multiple_of(2),
            rereads_disks: false,
            rewrites: seed >= REWRITES_FROM && !seed.is_multiple_of(5),
            rewrite_bytes_per_second: None,
            expires_without_subscriber: seed >= EXPIRY_FROM && seed % 7 < 4,
            tier: None,
            tiers_topics: false,
            zone_packet_ms: None,
            clients_per_host: 1,
            settings: Vec::new(),
            push_transport: None,
        }
    }
}

/// From this seed on two thirds of the clusters begin with an older version.
const UPGRADED_FROM: u64 = 3_000_000;

/// From this seed on machines that have lost their disk are started with their old configuration first.
const OUTDATED_FROM: u64 = 4_000_000;

/// From this seed on two thirds of the clusters are closed, and have quotas and an audit log.
const CLOSED_FROM: u64 = 5_000_000;

/// From this seed on, even seeds have a misbehaving client.
const MISBEHAVING_FROM: u64 = 2_000_000_000;

/// From this seed on, four fifths of the runs have rewrites at random.
const REWRITES_FROM: u64 = 6_000_000_000;

/// From this seed on, in four sevenths of the runs, expired jobs leave a queue without a subscriber.
const EXPIRY_FROM: u64 = 20_000_000_000;
