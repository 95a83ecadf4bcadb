//! All replicas on this node.

mod forward;
mod settings;
mod starting;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use openraft::Config;
use parking_lot::RwLock;
use quorate_model::{ClusterId, GroupId, NodeId, ReplicaId};
use quorate_storage::{Stagger, Storage, StorageError, StoreHistory};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;

use self::settings::openraft_config;
pub use self::settings::{GroupSpec, GroupsConfig, OpenGroupError, Peer};
use crate::admission::Admission;
use crate::apply::Published;
use crate::detection::detector::FailureDetector;
use crate::detection::space::DiskLevel;
use crate::env::Env;
use crate::group::{RaftGroup, Restore};
use crate::network::Identity;
use crate::network::peers::Peers;
use crate::network::service::RaftService;
use crate::network::throttle::Throttle;
use crate::snapshot;
use crate::supervisor;

/// The leader lease. A leader accepts no write if a majority last responded longer ago. A follower that heard from its
/// leader within the lease votes for no other candidate, unless the leader's node is down. Chosen to outlast a disk
/// stall.
pub(crate) const LEASE_MS: u64 = 2_000;

/// Concurrent leadership transfers during shutdown.
const CONCURRENT_TRANSFERS: usize = 16;

/// Number of locks for opening and closing groups. Group ids are consecutive, so neighbours never share one.
const GROUP_LOCKS: u8 = 64;

/// All replicas of this node. Cheap to clone.
#[derive(Clone)]
pub struct RaftGroups {
    inner: Arc<Inner>,
}

pub(crate) struct Inner {
    config: GroupsConfig,
    openraft: Arc<Config>,
    openraft_meta: Arc<Config>,
    storage: Storage,
    admission: Admission,
    peers: Peers,
    open: RwLock<BTreeMap<GroupId, Open>>,
    /// Held while a group is opened or closed, so that it is never open twice. Different groups open in parallel: each
    /// makes hundreds of dependent reads to find the terms in its log.
    locks: Vec<tokio::sync::Mutex<()>>,
    restore: Option<Arc<Restore>>,
    shut_down: AtomicBool,
}

struct Open {
    group: RaftGroup,
    supervisor: tokio::task::JoinHandle<()>,
    closing: watch::Sender<bool>,
}

impl RaftGroups {
    /// Creates the node's empty set of replicas, and starts failure detection. `runtime` runs consensus and its
    /// connections. Keep client requests on another runtime, so that a burst of them can't delay heartbeats.
    ///
    /// # Errors
    /// If openraft rejects the settings.
    pub fn new(
        config: GroupsConfig,
        env: Arc<dyn Env>,
        storage: Storage,
        history: StoreHistory,
        runtime: Handle,
    ) -> Result<Self, OpenGroupError> {
        storage.background_budget().set_stagger(Stagger::of(config.node));
        let openraft = Arc::new(openraft_config(&config)?);
        let openraft_meta = Arc::new(snapshot::metadata_config(&openraft));
        let cluster = config.cluster.clone();
        let node = config.node.get();
        let store_id = config.store_id;
        let me = Identity { cluster, node, store_id, cluster_id: 0, feature_level: env.feature_level() };
        let detector = FailureDetector::new(me.node, config.detection);
        let throttle = Throttle::new(config.catch_up_bytes_per_second);
        let peers = Peers::new(me, env, runtime, detector.clone(), throttle, history);
        let inner = Arc::new(Inner {
            admission: Admission::new(config.admission, storage.clone()),
            restore: config.restored_without.clone().map(|waived| Arc::new(Restore::new(waived))),
            config,
            openraft,
            openraft_meta,
            storage,
            peers,
            open: RwLock::default(),
            locks: (0..GROUP_LOCKS).map(|_| tokio::sync::Mutex::default()).collect(),
            shut_down: AtomicBool::new(false),
        });
        let node = inner.config.node.get();
        let detection = inner.config.detection;
        // Without the detector, no group of this node would notice a dead leader.
        inner.peers.tasks().spawn_essential("failure_detector", detector.run(node, detection, Arc::downgrade(&inner)));
        Ok(Self { inner })
    }

    pub(crate) fn from_inner(inner: Arc<Inner>) -> Self {
        Self { inner }
    }

    /// Opens a replica from disk, or creates it. Opening an open group returns it.
    ///
    /// # Errors
    /// See [`OpenGroupError`].
    #[inline(never)]
    pub fn open(&self, spec: GroupSpec) -> BoxFuture<'_, Result<RaftGroup, OpenGroupError>> {
        // Boxed, so that openraft's core is compiled in this crate, and not in each one that polls the future.
        Box::pin(async move {
            let this = self.clone();
            let opening = self.tasks().spawn_essential("raft_opening", async move { this.open_here(spec).await });
            match opening.await {
                Ok(result) => result,
                // The runtime of consensus cancels its tasks when it shuts down.
                Err(error) if error.is_cancelled() => Err(OpenGroupError::ShutDown),
                Err(panic) => std::panic::resume_unwind(panic.into_panic()),
            }
        })
    }

    async fn open_here(&self, spec: GroupSpec) -> Result<RaftGroup, OpenGroupError> {
        let _lock = self.lock(spec.group).await;
        if self.inner.shut_down.load(Ordering::Acquire) {
            return Err(OpenGroupError::ShutDown);
        }
        if let Some(group) = self.get(spec.group) {
            return Ok(group);
        }
        let published = Arc::new(Published::new(spec.kind));
        let running = self.start(&spec, &published).await?;
        let group = RaftGroup::new(&spec, running, published, self.inner.peers.clone(), self.inner.restore.clone());
        group.forget_restored_leader().await;
        group.refresh_leadership();
        let closing = watch::Sender::new(false);
        let supervising = supervisor::run(self.clone(), group.clone(), spec.clone(), closing.subscribe());
        let supervisor = self.tasks().spawn_essential("raft_supervisor", supervising);
        // Register the group before it is initialized, so that no peer's request is refused as unknown.
        let replaced = self.inner.open.write().insert(spec.group, Open { group: group.clone(), supervisor, closing });
        assert!(replaced.is_none(), "group {} is open twice", spec.group);
        self.inner.peers.detector().group_opened(spec.group, &self.inner.peers.nodes());
        let initializing = crate::initialization::run(group.clone(), spec, self.inner.config.detection);
        self.tasks().spawn_essential("raft_initialization", initializing);
        Ok(group)
    }

    /// Initializes a group that wasn't opened as new, once the caller has made sure that it doesn't exist yet. `voters`
    /// must be the placement that it was opened with.
    pub fn create(&self, group: RaftGroup, voters: Vec<quorate_model::Replica>) {
        let creating = crate::initialization::create(group, voters, self.inner.config.detection);
        self.tasks().spawn_essential("raft_initialization", creating);
    }

    /// The open replica of a group.
    #[must_use]
    pub fn get(&self, group: GroupId) -> Option<RaftGroup> {
        self.inner.open.read().get(&group).map(|open| open.group.clone())
    }

    /// All open replicas, by group.
    #[must_use]
    pub fn list(&self) -> Vec<RaftGroup> {
        let open = self.inner.open.read();
        open.values().map(|open| open.group.clone()).collect()
    }

    /// Stops a replica after a last checkpoint; its data stays.
    pub async fn close(&self, group: GroupId) {
        let _lock = self.lock(group).await;
        self.close_now(group).await;
    }

    async fn close_now(&self, group: GroupId) {
        let Some(open) = self.inner.open.write().remove(&group) else { return };
        self.inner.peers.detector().group_changed(group);
        open.closing.send_replace(true);
        let raft = open.group.raft();
        // A group that is already stopped has nothing to checkpoint.
        let checkpoint = raft.with_state_machine(|machine| {
            machine.save_optional_checkpoint();
            Box::pin(std::future::ready(()))
        });
        let _ = checkpoint.await;
        if let Err(error) = raft.shutdown().await {
            tracing::warn!(%group, %error, "group did not stop cleanly");
        }
        let _ = open.supervisor.await;
        // The supervisor may have rebuilt the group meanwhile.
        if let Err(error) = open.group.raft().shutdown().await {
            tracing::warn!(%group, %error, "group did not stop cleanly");
        }
        // Tell the remaining handles that this replica no longer leads. Their tasks must end, because another replica
        // of the group may move to this node.
        open.group.end_leadership();
        open.group.running().log.close();
        if !supervisor::machine_is_gone(&open.group).await {
            tracing::error!(%group, "the group's state machine does not stop");
        }
    }

    /// Stops a replica and deletes its data. Call it only for a replica that the cluster map has removed.
    ///
    /// # Errors
    /// If the deletion can't be written.
    pub async fn destroy(&self, group: GroupId, replica: ReplicaId) -> Result<(), StorageError> {
        let _lock = self.lock(group).await;
        // Another replica of the group may have come to this node since.
        if self.get(group).is_some_and(|open| open.replica() == replica) {
            self.close_now(group).await;
        }
        self.inner.storage.destroy_replica(replica).await
    }

    /// Replaces the set of other nodes.
    pub fn set_peers(&self, peers: BTreeMap<NodeId, Peer>) {
        self.inner.peers.set(peers);
    }

    /// Whether this node's plaintext connections to `node` have been replaced by encrypted ones.
    #[must_use]
    pub fn is_encrypted(&self, node: NodeId) -> bool {
        self.inner.peers.is_encrypted(node)
    }

    /// Whether this node is connected to `node` and doesn't suspect it.
    #[must_use]
    pub fn reachable(&self, node: NodeId) -> bool {
        self.inner.peers.is_reachable(node)
    }

    /// When the connection to `node` opened, or `None` if it is unreachable. Changes when `node` restarts.
    #[must_use]
    pub fn reachable_since(&self, node: NodeId) -> Option<Instant> {
        self.inner.peers.reachable_since(node)
    }

    /// The gRPC service to serve on the peer listener.
    #[must_use]
    pub fn raft_service(&self) -> RaftService {
        RaftService::new(self.clone())
    }

    /// This node.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.config.node
    }

    /// This node's admission control.
    #[must_use]
    pub fn admission(&self) -> &Admission {
        &self.inner.admission
    }

    /// The cluster's feature level, as far as this node knows.
    pub fn level(&self) -> u32 {
        self.inner.peers.level()
    }

    /// Allows commands and formats up to a feature level that every node supports. The level never decreases.
    pub fn raise_level(&self, level: u32) {
        self.inner.peers.raise_level(level);
        self.inner.storage.admit_level(level);
    }

    /// Sets the level of this node's disk, the size of its reserve, and the bytes that fit until it is low.
    pub fn set_disk_level(&self, level: DiskLevel, reserve: u64, room: u64) {
        let me = self.inner.config.node.get();
        let detector = self.inner.peers.detector();
        detector.set_disk_level(me, level, reserve);
        // A low disk may stay low, and must not slow down the partitions that have a majority without it.
        detector.throttle().set_room(me, (level < DiskLevel::Low).then_some(room));
        self.inner.storage.background_budget().set_disk_is_short(level >= DiskLevel::Short);
        self.inner.storage.set_disk_is_low(level >= DiskLevel::Low);
    }

    /// The light publishers of all nodes.
    #[must_use]
    pub fn light_publishers(&self) -> &crate::LightPublishers {
        self.inner.peers.detector().light_publishers()
    }

    /// Sets the cluster id. Nodes of another cluster with the same name are then refused.
    pub fn identify(&self, cluster: ClusterId) {
        self.inner.peers.identify(cluster);
    }

    /// Whether this node bootstrapped a new cluster by mistake on an empty disk: the peer is from another cluster with
    /// the same name, and this cluster has one node and no topics.
    pub(crate) fn is_unused_cluster(&self, identity: &Identity) -> bool {
        let me = self.inner.peers.me();
        let is_other = identity.cluster == me.cluster
            && identity.cluster_id != 0
            && me.cluster_id != 0
            && identity.cluster_id != me.cluster_id;
        let map = self.get(GroupId::METADATA).and_then(|metadata| metadata.cluster_map());
        is_other && map.is_some_and(|map| map.borrow().nodes.len() == 1 && map.borrow().topics.is_empty())
    }

    /// Whether a node's disk is nearly full, as last reported.
    #[must_use]
    pub fn has_low_disk(&self, node: NodeId) -> bool {
        self.inner.peers.detector().has_low_disk(node.get())
    }

    /// Whether a node's disk hangs or is far slower than those of most nodes, as last reported.
    #[must_use]
    pub fn has_slow_disk(&self, node: NodeId) -> bool {
        self.inner.peers.detector().has_slow_disk(node.get())
    }

    /// When the last message of another node arrived, or else when this node learned of it.
    #[must_use]
    pub fn last_message(&self, node: NodeId) -> Option<Instant> {
        self.inner.peers.detector().last_message(node.get())
    }

    /// When another node was last down or had a slow disk.
    #[must_use]
    pub fn last_unhealthy(&self, node: NodeId) -> Option<Instant> {
        self.inner.peers.detector().last_unhealthy(node.get())
    }

    /// After a restore, lets the partitions hold elections once their lists of replicas come from a cluster map of at
    /// least this version. The groups above `last` are new, so their first elections need only a majority.
    pub fn set_restored_map(&self, version: u64, last: GroupId) {
        if let Some(restore) = &self.inner.restore {
            restore.last_group.store(last.get(), Ordering::Relaxed);
            restore.map_version.store(version, Ordering::Release);
        }
    }

    /// Records that all open groups have their placements from this map version.
    pub fn set_placed_version(&self, version: u64) {
        self.inner.restore.iter().for_each(|restore| restore.placed_version.store(version, Ordering::Release));
    }

    /// Transfers every leadership to another node, then stops every replica.
    pub async fn shutdown(&self) {
        self.inner.shut_down.store(true, Ordering::Release);
        self.inner.peers.detector().announce_leaving(self);
        // Wait for groups that are being opened; later calls see the flag.
        for lock in &self.inner.locks {
            drop(lock.lock().await);
        }
        futures::future::join_all(self.list().iter().map(RaftGroup::finish_taking_over)).await;
        // Two rounds, because an election may end during the first.
        for _ in 0..2 {
            let led: Vec<RaftGroup> = self.list().into_iter().filter(|group| group.leadership().is_self).collect();
            stream::iter(led)
                .for_each_concurrent(CONCURRENT_TRANSFERS, |group| async move {
                    if let Err(error) = group.transfer_leader(None).await {
                        tracing::debug!(group = %group.id(), %error, "leadership stays until the election");
                    }
                })
                .await;
        }
        for group in self.list() {
            self.close(group.id()).await;
        }
        self.inner.peers.set(BTreeMap::new());
    }

    /// Sets what runs before each transfer of a leadership. Only the first call has an effect.
    pub fn set_before_transfer(&self, before: std::sync::Weak<dyn crate::BeforeTransfer>) {
        self.inner.peers.set_before_transfer(before);
    }

    pub(crate) fn peers(&self) -> &Peers {
        &self.inner.peers
    }

    /// The storage of all replicas.
    #[must_use]
    pub fn storage(&self) -> &Storage {
        &self.inner.storage
    }

    async fn lock(&self, group: GroupId) -> tokio::sync::MutexGuard<'_, ()> {
        self.inner.locks[usize::from(group.get().to_le_bytes()[0] % GROUP_LOCKS)].lock().await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use quorate_model::{MachineKind, Replica};

    use super::*;
    use crate::cluster_tests::Cluster;

    #[tokio::test]
    async fn a_group_that_is_slow_to_open_delays_no_other() {
        let cluster = Cluster::start().await;
        let groups = &cluster.nodes[&1].groups;
        let _opening = groups.lock(GroupId::new(900)).await;
        let replica = Replica { id: ReplicaId::new(901), node: NodeId::new(1) };
        let group = GroupId::new(901);
        let kind = MachineKind::Meta;
        let spec = GroupSpec { group, replica: replica.id, kind, placement: vec![replica], is_new: true };
        let opened = tokio::time::timeout(std::time::Duration::from_secs(30), groups.open(spec)).await;
        assert_eq!(opened.unwrap().unwrap().id(), group);
    }

    #[tokio::test]
    async fn opening_a_group_after_the_runtime_has_shut_down_returns_an_error() {
        let mut cluster = Cluster::start().await;
        let groups = cluster.nodes[&1].groups.clone();
        cluster.kill(1);

        let opened = groups.open(cluster.spec(1)).await;
        assert!(matches!(opened, Err(OpenGroupError::ShutDown)));
    }
}
