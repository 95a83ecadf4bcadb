//! A wall clock that follows the majority of the nodes' clocks.
//!
//! A leader whose clock is an hour ahead would deliver delayed messages an hour early, stall later ones for an hour,
//! and expire messages too soon. So heartbeats carry each node's clock, and a node whose clock is wrong uses the
//! others' time.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use quorate_model::NodeId;
use quorate_storage::{OpenError, Storage};
use tokio::time::Instant;

use crate::env::{BoxIo, DiskSpace, Env, Listener};

/// Clocks within this tolerance agree, and each node uses its own.
const TOLERANCE_MS: u64 = 2_000;

/// Tighter tolerance for returning to the node's own clock, which prevents flapping.
const TOLERANCE_TO_RETURN_MS: u64 = 1_000;

/// Maximum plausible drift. A clock further from the expected time was set, or its machine was suspended.
const DRIFT_MAX_MS: u64 = 60_000;

/// How long a node's clock reading stays valid after its last heartbeat.
const HEARD_FOR: Duration = Duration::from_secs(10);

/// An [`Env`] whose wall clock is correct as long as a majority of the nodes' clocks are.
pub struct ClusterTime {
    inner: Arc<dyn Env>,
    clocks: Mutex<Clocks>,
}

#[derive(Default)]
struct Clocks {
    /// The other nodes of the cluster, or `None` while they aren't known yet.
    nodes: Option<BTreeSet<u64>>,
    /// The last readings from each node.
    heard: BTreeMap<u64, PeerClock>,
    /// The last time on which a majority of the clocks agreed.
    agreed: Option<Reading>,
    /// Whether this node is overriding its own clock.
    is_corrected: bool,
    /// Whether the time could not be determined.
    is_in_doubt: bool,
}

/// The clock readings in another node's last heartbeat.
struct PeerClock {
    at: Instant,
    /// The node's own clock. `None` if its version doesn't report it.
    clock: Option<Reading>,
    /// The majority time that the node reported.
    agreed: Option<Reading>,
}

/// A wall-clock value at a monotonic instant. It advances with the monotonic clock, even if the wall clock is set
/// later.
#[derive(Clone, Copy)]
struct Reading {
    at: Instant,
    ms: u64,
}

impl Reading {
    fn now_ms(self, now: Instant) -> u64 {
        let elapsed = u64::try_from(now.saturating_duration_since(self.at).as_millis()).unwrap_or(u64::MAX);
        self.ms.saturating_add(elapsed)
    }
}

impl ClusterTime {
    /// Wraps `inner`, and corrects its clock by those of the other nodes.
    pub fn new(inner: Arc<dyn Env>) -> Self {
        Self { inner, clocks: Mutex::default() }
    }
}

impl Clocks {
    /// Returns the time that this node should use: that of a majority of the clocks, or else of the clock that best
    /// continues the last agreed time, or else its own.
    fn time_ms(&mut self, now: Instant, own_ms: u64) -> u64 {
        let Some(nodes) = &self.nodes else {
            self.is_in_doubt = true;
            return own_ms;
        };
        self.heard.retain(|node, heard| nodes.contains(node) && now.saturating_duration_since(heard.at) < HEARD_FOR);
        let silent = self.heard.values().filter(|heard| heard.clock.is_none()).count();
        let readings = |tolerance_ms| Readings {
            own_ms,
            others: self.heard.values().filter_map(|heard| heard.clock).map(|clock| clock.now_ms(now)),
            nodes: 1 + nodes.len() - silent,
            tolerance_ms,
        };
        let near = readings(if self.is_corrected { TOLERANCE_TO_RETURN_MS } else { TOLERANCE_MS });
        let expected = self.agreed.or_else(|| self.heard.values().find_map(|heard| heard.agreed));
        let majority_time = near.majority_time();
        let known = majority_time
            .or_else(|| near.closest_to(expected?.now_ms(now)))
            // Unsynchronized clocks drift apart. Accepting the drift does less harm than an unknown time.
            .or_else(|| readings(DRIFT_MAX_MS).majority_time());
        // Store the agreed time only if other clocks took part. This node's clock alone must not outweigh peers that
        // connect later.
        if let Some(ms) = majority_time.filter(|_| silent == 0 && !self.heard.is_empty()) {
            self.agreed = Some(Reading { at: now, ms });
        }
        self.is_in_doubt = known.is_none();
        known.unwrap_or(own_ms)
    }
}

/// The values of all known clocks at one instant.
struct Readings<Others> {
    own_ms: u64,
    /// The clocks of the other nodes with a recent heartbeat.
    others: Others,
    /// Cluster size, without the nodes whose version is known not to report a clock.
    nodes: usize,
    /// Clocks within this tolerance agree.
    tolerance_ms: u64,
}

impl<Others: Iterator<Item = u64> + Clone> Readings<Others> {
    /// The time on which a majority of the clocks agrees.
    fn majority_time(&self) -> Option<u64> {
        let is_majority = |clocks: usize| 2 * clocks > self.nodes;
        if is_majority(1 + self.agreeing_with(self.own_ms)) {
            return Some(self.own_ms);
        }
        let most = self.others.clone().max_by_key(|other| self.agreeing_with(*other))?;
        is_majority(self.agreeing_with(most)).then_some(most)
    }

    /// Picks the clock closest to the expected time, preferring this node's within the tolerance. `None` if that clock
    /// is off by more than `DRIFT_MAX_MS`. Without other clocks, falls back to the expected time instead.
    fn closest_to(&self, expected_ms: u64) -> Option<u64> {
        let Some(nearest) = self.others.clone().min_by_key(|clock| clock.abs_diff(expected_ms)) else {
            let is_near = self.own_ms.abs_diff(expected_ms) <= DRIFT_MAX_MS;
            return Some(if is_near { self.own_ms } else { expected_ms });
        };
        let off_ms = nearest.abs_diff(expected_ms);
        let is_own = self.own_ms.abs_diff(expected_ms) <= off_ms.saturating_add(self.tolerance_ms);
        let clock = if is_own { self.own_ms } else { nearest };
        (clock.abs_diff(expected_ms) <= DRIFT_MAX_MS).then_some(clock)
    }

    fn agreeing_with(&self, time_ms: u64) -> usize {
        self.others.clone().filter(|other| other.abs_diff(time_ms) <= self.tolerance_ms).count()
    }
}

impl Env for ClusterTime {
    fn listen(&self, address: &str) -> BoxFuture<'static, io::Result<Listener>> {
        self.inner.listen(address)
    }

    fn connect(&self, address: &str) -> BoxFuture<'static, io::Result<BoxIo>> {
        self.inner.connect(address)
    }

    fn connect_to_node(&self, address: &str, node: Option<NodeId>) -> BoxFuture<'static, io::Result<BoxIo>> {
        self.inner.connect_to_node(address, node)
    }

    fn has_tls(&self) -> bool {
        self.inner.has_tls()
    }

    fn wall_clock_ms(&self) -> u64 {
        let own_ms = self.inner.wall_clock_ms();
        let (time_ms, has_changed) = {
            let mut clocks = self.clocks.lock();
            let time_ms = clocks.time_ms(Instant::now(), own_ms);
            let was_corrected = std::mem::replace(&mut clocks.is_corrected, time_ms != own_ms);
            (time_ms, was_corrected != clocks.is_corrected)
        };
        if has_changed {
            report(own_ms, time_ms);
        }
        time_ms
    }

    fn is_time_uncertain(&self) -> bool {
        // Called to update the state from all clocks.
        self.wall_clock_ms();
        self.clocks.lock().is_in_doubt
    }

    fn own_clock_ms(&self) -> u64 {
        self.inner.own_clock_ms()
    }

    fn agreed_time_ms(&self) -> Option<u64> {
        // Called to update the state from all clocks.
        self.wall_clock_ms();
        self.clocks.lock().agreed.map(|agreed| agreed.now_ms(Instant::now()))
    }

    fn record_peer_clock(&self, node: u64, clock_ms: u64, agreed_ms: u64) {
        let at = Instant::now();
        let reading = |ms| (ms > 0).then_some(Reading { at, ms });
        self.clocks.lock().heard.insert(node, PeerClock { at, clock: reading(clock_ms), agreed: reading(agreed_ms) });
    }

    fn set_other_nodes(&self, nodes: &BTreeSet<u64>) {
        self.clocks.lock().nodes = Some(nodes.clone());
    }

    fn open_storage(&self, data_dir: &Path) -> BoxFuture<'static, Result<Storage, OpenError>> {
        self.inner.open_storage(data_dir)
    }

    fn feature_level(&self) -> u32 {
        self.inner.feature_level()
    }

    fn disk_space(&self, data_dir: &Path) -> Option<DiskSpace> {
        self.inner.disk_space(data_dir)
    }
}

fn report(own_ms: u64, time_ms: u64) {
    if own_ms == time_ms {
        tracing::info!("this node goes by its own clock again");
    } else {
        let ahead_s = own_ms.saturating_sub(time_ms) / 1_000;
        let behind_s = time_ms.saturating_sub(own_ms) / 1_000;
        tracing::warn!(ahead_s, behind_s, "the clock of this node is wrong: going by those of the other nodes");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    fn readings(own_ms: u64, others: &[u64], nodes: usize) -> Readings<impl Iterator<Item = u64> + Clone> {
        Readings { own_ms, others: others.iter().copied(), nodes, tolerance_ms: TOLERANCE_MS }
    }

    fn heard(at: Instant, ms: u64, agreed: Option<u64>) -> PeerClock {
        PeerClock { at, clock: Some(Reading { at, ms }), agreed: agreed.map(|ms| Reading { at, ms }) }
    }

    fn clocks_of(nodes: u64) -> (Clocks, Instant) {
        (Clocks { nodes: Some((2..=nodes).collect()), ..Clocks::default() }, Instant::now())
    }

    #[test]
    fn cluster_time_follows_the_majority_of_clocks() {
        let majority_time = |own, others: &[u64], nodes| readings(own, others, nodes).majority_time();
        assert_eq!(majority_time(HOUR, &[], 1), Some(HOUR), "of one node");
        assert_eq!(majority_time(1_000, &[0, 2_500], 3), Some(1_000), "within the tolerance");
        assert_eq!(majority_time(HOUR, &[10, 20], 3), Some(20), "ahead");
        assert_eq!(majority_time(10, &[HOUR, HOUR + 5], 3), Some(HOUR + 5), "behind");
        assert_eq!(majority_time(10, &[HOUR, 20], 3), Some(10), "another one is wrong");
        assert_eq!(majority_time(HOUR, &[10, 20, HOUR, 30], 5), Some(30), "two of five are wrong");
        assert_eq!(majority_time(10, &[HOUR, HOUR], 5), None, "two wrong ones are no majority of five");
        assert_eq!(majority_time(HOUR, &[10], 3), None, "one against one");
    }

    #[test]
    fn without_a_majority_cluster_time_follows_the_clock_that_did_not_jump() {
        let closest_to = |own, others: &[u64], expected| readings(own, others, 3).closest_to(expected);
        assert_eq!(closest_to(HOUR, &[10], 5_012), Some(10));
        assert_eq!(closest_to(12, &[HOUR], 5_012), Some(12));
        assert_eq!(closest_to(HOUR, &[3 * HOUR], 12), None, "neither shows what was expected");
        assert_eq!(closest_to(HOUR, &[], 12), Some(12), "alone");
    }

    #[test]
    fn a_node_started_with_a_wrong_clock_follows_a_peer_with_an_agreed_time() {
        let (mut clocks, began) = clocks_of(3);
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (HOUR, true), "nobody was heard yet");
        clocks.heard.insert(2, heard(began, 50, None));
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (HOUR, true));
        clocks.heard.insert(2, heard(began, 50, Some(60)));
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (50, false));
        assert!(clocks.agreed.is_none(), "one against one is no majority");
    }

    #[test]
    fn an_isolated_node_continues_from_the_last_agreed_time() {
        let (mut clocks, began) = clocks_of(3);
        clocks.heard.extend([(2, heard(began, 50, None)), (3, heard(began, 50, None))]);
        assert_eq!(clocks.time_ms(began, HOUR), 50);
        assert_eq!(clocks.time_ms(began + Duration::from_secs(60), HOUR), 60_050);
        assert!(clocks.heard.is_empty() && !clocks.is_in_doubt);
        clocks.nodes = Some(BTreeSet::new());
        assert_eq!(clocks.time_ms(began + Duration::from_secs(61), HOUR), HOUR, "the only node now");
    }

    #[test]
    fn a_single_nodes_clock_does_not_outweigh_peers_that_join_later() {
        let mut clocks = Clocks::default();
        let began = Instant::now();
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (HOUR, true), "it doesn't know the cluster yet");
        clocks.nodes = Some(BTreeSet::new());
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (HOUR, false), "it is the only node");
        clocks.nodes = Some(BTreeSet::from([2, 3]));
        clocks.heard.insert(2, heard(began, 50, Some(60)));
        assert_eq!(clocks.time_ms(began, HOUR), 50);
    }

    #[test]
    fn slightly_drifted_clocks_do_not_make_the_time_uncertain() {
        let (mut clocks, began) = clocks_of(3);
        clocks.heard.extend([(2, heard(began, 3_000, None)), (3, heard(began, 6_000, None))]);
        assert_eq!((clocks.time_ms(began, 9_000), clocks.is_in_doubt), (9_000, false));
        assert!(clocks.agreed.is_none());
    }

    #[test]
    fn nodes_that_report_no_clock_do_not_count_towards_the_majority() {
        let (mut clocks, began) = clocks_of(3);
        clocks.heard.extend([2, 3].map(|node| (node, PeerClock { at: began, clock: None, agreed: None })));
        assert_eq!((clocks.time_ms(began, HOUR), clocks.is_in_doubt), (HOUR, false));
    }
}
