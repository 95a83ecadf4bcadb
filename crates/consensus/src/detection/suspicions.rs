//! Which nodes this node suspects, and which of them are down.
//!
//! A node is *unheard* when nothing has arrived from it for a while, or when its process is gone. It is *suspected*
//! when it is unheard or reports this node as unheard, because a one-way link is useless. It is *down* once an
//! unsuspected node suspects it too; otherwise a single broken link would move leaders. Heartbeats carry both lists.
//! With only the suspected list, two nodes could keep suspecting each other just because the other does.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::Instant;

/// Node ids.
pub(crate) type Nodes = BTreeSet<u64>;

/// This node's view of the other nodes' liveness.
pub(super) struct Suspicions {
    me: u64,
    /// Silence after which a node is suspected.
    suspect_after: Duration,
    peers: BTreeMap<u64, Peer>,
    /// When `step` was last called. A long gap means that this process was paused.
    stepped: Instant,
}

struct Peer {
    heard: Instant,
    /// Like `heard`, but a pause of this process doesn't reset it.
    last_message: Instant,
    /// Whether its address refuses connections.
    gone: bool,
    /// The report in its last heartbeat.
    report: PeerReport,
}

/// The lists of unheard and suspected nodes that a node sends in its heartbeat.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PeerReport {
    pub(crate) unheard: Nodes,
    pub(crate) suspected: Nodes,
}

impl Suspicions {
    pub(super) fn new(me: u64, suspect_after: Duration, now: Instant) -> Self {
        Self { me, suspect_after, peers: BTreeMap::new(), stepped: now }
    }

    /// Replaces the set of other nodes. A new node counts as just heard.
    pub(super) fn set_peers(&mut self, now: Instant, nodes: &Nodes) {
        assert!(!nodes.contains(&self.me), "a node must not monitor itself");
        self.peers.retain(|node, _| nodes.contains(node));
        for &node in nodes {
            let new = || Peer { heard: now, last_message: now, gone: false, report: PeerReport::default() };
            self.peers.entry(node).or_insert_with(new);
        }
    }

    /// Records that a message arrived from a node.
    pub(super) fn heard(&mut self, now: Instant, node: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.heard = now;
            peer.last_message = now;
            peer.gone = false;
        }
    }

    /// Records a node's heartbeat. Returns whether its report changed.
    pub(super) fn heartbeat(&mut self, now: Instant, node: u64, report: PeerReport) -> bool {
        self.heard(now, node);
        let Some(peer) = self.peers.get_mut(&node) else { return false };
        let changed = peer.report != report;
        peer.report = report;
        changed
    }

    /// Records that a node's process is gone: its connection was lost, and its address refuses new ones.
    pub(super) fn gone(&mut self, node: u64) {
        if let Some(peer) = self.peers.get_mut(&node) {
            peer.gone = true;
        }
    }

    pub(super) fn last_message(&self, node: u64) -> Option<Instant> {
        self.peers.get(&node).map(|peer| peer.last_message)
    }

    pub(super) fn is_gone(&self, node: u64) -> bool {
        self.peers.get(&node).is_some_and(|peer| peer.gone)
    }

    /// Must be called regularly. After a pause of this process, restarts the silence timers of all peers.
    pub(super) fn step(&mut self, now: Instant) {
        if now.duration_since(self.stepped) > self.suspect_after / 2 {
            for peer in self.peers.values_mut() {
                peer.heard = now;
            }
        }
        self.stepped = now;
    }

    /// The report for this node's next heartbeat.
    pub(super) fn report(&self, now: Instant) -> PeerReport {
        let unheard = self.select(|peer| self.is_unheard(now, peer));
        let suspected = self.select(|peer| self.is_unheard(now, peer) || peer.report.unheard.contains(&self.me));
        PeerReport { unheard, suspected }
    }

    /// The suspected nodes that another node, not itself suspected, suspects too.
    pub(super) fn down(&self, now: Instant) -> Nodes {
        let PeerReport { suspected, .. } = self.report(now);
        let witnesses = self.peers.iter().filter(|(node, _)| !suspected.contains(node));
        let confirmed: Nodes = witnesses.flat_map(|(_, witness)| witness.report.suspected.iter().copied()).collect();
        suspected.intersection(&confirmed).copied().collect()
    }

    /// When the next node becomes unheard, if nothing arrives until then.
    pub(super) fn next_silence(&self, now: Instant) -> Option<Instant> {
        let heard = self.peers.values().filter(|peer| !self.is_unheard(now, peer));
        heard.map(|peer| peer.heard + self.suspect_after).min()
    }

    fn is_unheard(&self, now: Instant, peer: &Peer) -> bool {
        peer.gone || now.duration_since(peer.heard) >= self.suspect_after
    }

    fn select(&self, which: impl Fn(&Peer) -> bool) -> Nodes {
        self.peers.iter().filter(|(_, peer)| which(peer)).map(|(node, _)| *node).collect()
    }
}
