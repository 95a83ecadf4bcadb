//! The links to every peer.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use quorate_model::level::{FIRST_LEVEL, OLDEST_LEVEL, command_level};
use quorate_model::sabotage::{Bug, is_planted};
use quorate_model::{ClusterId, NodeId};
use quorate_proto::internal::{Envelope, Hello};
use quorate_storage::StoreHistory;
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::link::Link;
use super::repeats::Repeats;
use super::throttle::Throttle;
use super::{Class, Identity};
use crate::BeforeTransfer;
use crate::codec;
use crate::detection::detector::FailureDetector;
use crate::env::{ChannelSettings, Env, channel};
use crate::group::ProposeError;
use crate::groups::Peer;
use crate::tasks::Tasks;

/// Timeout of a dial that only probes whether the peer is listening.
const DIAL_TIMEOUT: Duration = Duration::from_millis(200);
/// Delays before successive probes. A process that is being killed may lose its connections just before its listener.
const DIAL_PAUSES_MS: [u64; 4] = [0, 2, 8, 32];

/// Cheap to clone; all clones share the links.
#[derive(Clone)]
pub(crate) struct Peers {
    shared: Arc<Shared>,
}

struct Shared {
    me: Identity,
    env: Arc<dyn Env>,
    runtime: tokio::runtime::Handle,
    tasks: Tasks,
    detector: FailureDetector,
    throttle: Throttle,
    history: StoreHistory,
    /// The cluster's feature level, as far as this node knows.
    level: AtomicU32,
    /// The cluster's id; 0 until it is known.
    cluster_id: AtomicU64,
    /// Rate limit for logging refused connections, both incoming and outgoing.
    refusals: Repeats,
    state: Mutex<State>,
    before_transfer: OnceLock<Weak<dyn BeforeTransfer>>,
}

#[derive(Default)]
struct State {
    known: BTreeMap<u64, KnownPeer>,
    /// Links stay after their peer is removed, because openraft's clients hold them.
    links: BTreeMap<(u64, Class), Link>,
}

struct KnownPeer {
    peer: Peer,
    /// The tasks that keep the links to the peer open. They are aborted on drop.
    tasks: Vec<AbortHandle>,
}

impl Drop for KnownPeer {
    fn drop(&mut self) {
        for task in &self.tasks {
            task.abort();
        }
    }
}

impl Peers {
    pub(crate) fn new(
        me: Identity,
        env: Arc<dyn Env>,
        runtime: tokio::runtime::Handle,
        detector: FailureDetector,
        throttle: Throttle,
        history: StoreHistory,
    ) -> Self {
        let level = AtomicU32::new(FIRST_LEVEL);
        let refusals = Repeats::default();
        let (cluster_id, state, before_transfer) = Default::default();
        let tasks = Tasks::new(runtime.clone());
        let shared = Shared {
            me,
            env,
            runtime,
            tasks,
            detector,
            throttle,
            history,
            level,
            cluster_id,
            refusals,
            state,
            before_transfer,
        };
        Self { shared: Arc::new(shared) }
    }

    pub(crate) fn set_before_transfer(&self, before: Weak<dyn BeforeTransfer>) {
        self.shared.before_transfer.get_or_init(|| before);
    }

    pub(crate) fn before_transfer(&self) -> Option<Arc<dyn BeforeTransfer>> {
        self.shared.before_transfer.get()?.upgrade()
    }

    /// The cluster's feature level, as far as this node knows.
    pub(crate) fn level(&self) -> u32 {
        self.shared.level.load(Ordering::Relaxed)
    }

    pub(crate) fn raise_level(&self, level: u32) {
        self.shared.level.fetch_max(level, Ordering::Relaxed);
    }

    /// Fails unless every node of the cluster supports the command. Every proposal passes this check, because a replica
    /// can't apply a command that it doesn't know.
    pub(crate) fn check_level(&self, command: &[u8]) -> Result<(), ProposeError> {
        let level = command_level(command);
        let cluster = self.level();
        if level <= cluster { Ok(()) } else { Err(ProposeError::NotYetSupported { level, cluster }) }
    }

    pub(crate) fn tasks(&self) -> &Tasks {
        &self.shared.tasks
    }

    pub(crate) fn throttle(&self) -> &Throttle {
        &self.shared.throttle
    }

    pub(crate) fn detector(&self) -> &FailureDetector {
        &self.shared.detector
    }

    pub(crate) fn refusals(&self) -> &Repeats {
        &self.shared.refusals
    }

    /// The other nodes.
    pub(crate) fn nodes(&self) -> Vec<u64> {
        self.shared.state.lock().known.keys().copied().collect()
    }

    /// This node's current identity.
    pub(crate) fn me(&self) -> Identity {
        Identity { cluster_id: self.shared.cluster_id.load(Ordering::Relaxed), ..self.shared.me.clone() }
    }

    pub(crate) fn history(&self) -> &StoreHistory {
        &self.shared.history
    }

    /// The first envelope of a stream to `node`.
    pub(crate) fn hello(&self, node: u64) -> Envelope {
        self.me().hello(self.history().peer_position(node).map(codec::position_to_wire))
    }

    /// Checks the first envelope of a peer's stream. Returns its identity, or the reason to end the stream.
    pub(crate) fn accept_hello(&self, hello: Hello) -> Result<Identity, String> {
        let seen = hello.receiver_position;
        let identity = Identity::from(hello);
        // The `Hello` has the last position of this node's data directory that the peer has seen. If the directory
        // lacks that position, it was restored from an older copy. Only a member of the cluster may cause that finding,
        // so the peer's identity is checked first. The finding is itself a reason for rejection, so the check is
        // repeated at the end.
        self.rejection_reason(&identity).map_or(Ok(()), Err)?;
        if let Some(seen) = seen {
            self.history().check(identity.node, codec::wire_to_position(seen));
        }
        self.rejection_reason(&identity).map_or(Ok(identity), Err)
    }

    pub(crate) fn identify(&self, cluster: ClusterId) {
        self.shared.cluster_id.store(cluster.get(), Ordering::Relaxed);
    }

    pub(crate) fn is_encrypted(&self, node: NodeId) -> bool {
        self.shared.state.lock().known.get(&node.get()).is_some_and(|known| known.peer.is_encrypted)
    }

    /// Replaces the set of peers. Keeps the connections of peers whose address and encryption are unchanged.
    pub(crate) fn set(&self, peers: BTreeMap<NodeId, Peer>) {
        let mut state = self.shared.state.lock();
        state.known.retain(|node, _| peers.contains_key(&NodeId::new(*node)));
        for (node, peer) in peers {
            let node = node.get();
            if node == self.shared.me.node {
                continue;
            }
            // Reconnect if the connected peer turns out to have a different disk than the registered one.
            let has_wrong_disk = state.answers_with_another_disk(node, peer.store_id);
            match state.known.get_mut(&node) {
                Some(known) if known.peer.has_same_endpoint(&peer) && !has_wrong_disk => known.peer = peer,
                _ => {
                    let tasks = self.connect(&mut state, node, &peer.address);
                    state.known.insert(node, KnownPeer { peer, tasks });
                }
            }
        }
        let others = state.known.keys().copied().collect();
        self.shared.env.set_other_nodes(&others);
        self.shared.detector.set_peers(&others);
    }

    fn connect(&self, state: &mut State, node: u64, address: &str) -> Vec<AbortHandle> {
        assert_ne!(node, self.shared.me.node, "a node does not connect to itself");
        let mut tasks = Vec::new();
        for class in Class::ALL {
            // A channel runs its connection on the runtime that creates it, and the caller's runtime may be busy with
            // clients.
            let _inside = self.shared.runtime.enter();
            match channel(&self.shared.env, address, Some(NodeId::new(node)), ChannelSettings::default()) {
                Ok(channel) => {
                    let run = state.link(node, class).run(class, self.clone(), channel, address.to_owned());
                    tasks.push(self.tasks().spawn_essential("peer_link", run).abort_handle());
                }
                Err(error) => tracing::warn!(node, address, %error, "peer address is not usable"),
            }
        }
        tasks
    }

    /// The link to a node; down while the node isn't a peer.
    pub(crate) fn link(&self, node: u64, class: Class) -> Link {
        self.shared.state.lock().link(node, class)
    }

    pub(crate) fn is_reachable(&self, node: NodeId) -> bool {
        node.get() == self.shared.me.node || self.reachable_since(node).is_some()
    }

    /// When the control link to a node opened. `None` if it is down or the node is suspected.
    pub(crate) fn reachable_since(&self, node: NodeId) -> Option<Instant> {
        let since = self.link(node.get(), Class::Control).up_since()?;
        (!self.shared.detector.suspects(node.get())).then_some(since)
    }

    /// The reason to reject a peer with this identity, if there is one.
    pub(crate) fn rejection_reason(&self, identity: &Identity) -> Option<String> {
        let me = self.me();
        if let Some(why) = self.history().older_copy().filter(|_| !is_planted(Bug::OlderCopyVotes)) {
            return Some(format!("node {} must not vote again: {why}", me.node));
        }

        let are_known = me.cluster_id != 0 && identity.cluster_id != 0;
        if are_known && identity.cluster == me.cluster && identity.cluster_id != me.cluster_id {
            return Some(format!(
                "node {} belongs to another cluster, which has the same name {:?}: it was founded by nodes with empty data directories",
                identity.node, me.cluster
            ));
        }
        if identity.cluster != me.cluster {
            return Some(format!(
                "node {} belongs to cluster {:?}, and node {} to cluster {:?}",
                me.node, me.cluster, identity.node, identity.cluster
            ));
        }

        if identity.feature_level < OLDEST_LEVEL && self.level() < OLDEST_LEVEL {
            return Some(format!(
                "node {} runs a version before 0.5.0, which can't work with the version of node {}: start all nodes with the newer version, or upgrade all nodes to 0.5.0 first",
                identity.node, me.node
            ));
        }
        if identity.feature_level < self.level() {
            return Some(format!(
                "node {} runs an older version, which doesn't know what the cluster writes since all nodes were upgraded: start it with the newer one",
                identity.node
            ));
        }

        match self.shared.state.lock().known.get(&identity.node) {
            None => Some(format!("node {} is not a member of the cluster", identity.node)),
            Some(_) if is_planted(Bug::WipedDiskWelcome) => None,
            Some(entry) if entry.peer.store_id.is_some_and(|store| store != identity.store_id) => Some(format!(
                "node {} is registered with another disk: its replicas must not vote again under their old ids",
                identity.node
            )),
            Some(_) => None,
        }
    }

    /// Whether the disk of this node is nearly full.
    pub(crate) fn has_low_disk(&self) -> bool {
        self.shared.detector.has_low_disk(self.shared.me.node)
    }

    /// The newest feature level that this node supports.
    pub(crate) fn known_level(&self) -> u32 {
        self.shared.env.feature_level()
    }

    pub(crate) fn env(&self) -> &dyn Env {
        &*self.shared.env
    }

    /// Whether connections to `address` are refused, which means that the host is up and the process is not.
    pub(crate) async fn is_refused(&self, address: &str) -> bool {
        for pause in DIAL_PAUSES_MS {
            tokio::time::sleep(Duration::from_millis(pause)).await;
            let dialled = tokio::time::timeout(DIAL_TIMEOUT, self.shared.env.connect(address)).await;
            if matches!(dialled, Ok(Err(error)) if error.kind() == io::ErrorKind::ConnectionRefused) {
                return true;
            }
        }
        false
    }
}

impl State {
    fn link(&mut self, node: u64, class: Class) -> Link {
        self.links.entry((node, class)).or_insert_with(|| Link::new(node)).clone()
    }

    fn answers_with_another_disk(&self, node: u64, registered: Option<u64>) -> bool {
        let links = Class::ALL.into_iter().filter_map(|class| self.links.get(&(node, class)));
        registered.is_some_and(|store| links.filter_map(Link::peer).any(|peer| peer.store_id != store))
    }
}
