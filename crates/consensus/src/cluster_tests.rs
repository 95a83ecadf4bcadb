//! Three nodes in one process, over in-memory connections and simulated disks.

#![allow(clippy::unwrap_used)]

mod network;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use quorate_model::{
    Codec, Command, GroupId, MachineKind, NodeId, Offset, PartitionCommand, PartitionId, Record, RecordBatch,
    RecordBatchBuilder, Replica, ReplicaId, Reply, TopicId,
};
use quorate_storage::{SimDisk, Storage, StoreHistory, TailCacheLimits};
use tokio::runtime::Runtime;

use self::network::{NodeEnv, TestNetwork, WALL_CLOCK_MS};
use crate::env::serve_incoming;
use crate::network::Class;
use crate::{
    AdmissionLimits, DetectionSettings, Env, GroupSpec, GroupsConfig, Peer, ProposeError, RaftGroup, RaftGroups,
};

pub(crate) const GROUP: GroupId = GroupId::new(1);
pub(crate) const PARTITION: PartitionId = PartitionId { topic: TopicId::new(1), index: 0 };
pub(crate) const NODES: [u64; 3] = [1, 2, 3];
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) const ADMISSION: AdmissionLimits =
    AdmissionLimits { in_flight_bytes: 1 << 20, in_flight_requests: 10_000, queued_bytes: 300 << 10 };

/// A node lives in a runtime of its own, so that killing it ends all its tasks and connections at once.
pub(crate) struct Node {
    pub(crate) groups: RaftGroups,
    runtime: Option<Runtime>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

pub(crate) struct Cluster {
    pub(crate) network: TestNetwork,
    detection: DetectionSettings,
    kind: MachineKind,
    /// Whether the nodes that start from now on accept a disk that is an older copy.
    pub(crate) accepts_older: bool,
    /// If set, nodes start as restored ones, whose first elections wait for all voters except those on these nodes.
    pub(crate) restored_without: Option<BTreeSet<NodeId>>,
    pub(crate) disks: BTreeMap<u64, SimDisk>,
    pub(crate) nodes: BTreeMap<u64, Node>,
}

pub(crate) fn address(node: u64) -> String {
    format!("node-{node}:50052")
}

pub(crate) fn replica_of(node: u64) -> Replica {
    Replica { id: ReplicaId::new(70_000 + node), node: NodeId::new(node) }
}

fn peers(nodes: &[u64], store_id: impl Fn(u64) -> Option<u64>) -> BTreeMap<NodeId, Peer> {
    let peer = |node: &u64| {
        (NodeId::new(*node), Peer { address: address(*node), store_id: store_id(*node), is_encrypted: false })
    };
    nodes.iter().map(peer).collect()
}

impl Cluster {
    pub(crate) async fn start() -> Self {
        Self::start_with(DetectionSettings::default(), |_| Duration::ZERO).await
    }

    /// Starts a cluster that runs the metadata state machine.
    pub(crate) async fn start_metadata() -> Self {
        Self::start_as(MachineKind::Meta, DetectionSettings::default(), |_| Duration::ZERO).await
    }

    /// Starts a cluster in which `fsync` gives each node's fsync latency.
    pub(crate) async fn start_with(
        detection: DetectionSettings,
        fsync: impl Fn(u64) -> Duration + Clone + Send + Sync + 'static,
    ) -> Self {
        Self::start_as(MachineKind::Partition(PARTITION), detection, fsync).await
    }

    async fn start_as(
        kind: MachineKind,
        detection: DetectionSettings,
        fsync: impl Fn(u64) -> Duration + Clone + Send + Sync + 'static,
    ) -> Self {
        let disk = |node| {
            let fsync = fsync.clone();
            (node, SimDisk::new(move || fsync(node)))
        };
        let disks = NODES.map(disk).into();
        let mut cluster = Self {
            network: TestNetwork::default(),
            detection,
            kind,
            accepts_older: false,
            restored_without: None,
            disks,
            nodes: BTreeMap::new(),
        };
        for node in NODES {
            cluster.start_node(node, 100 + node).await;
        }
        cluster
    }

    pub(crate) async fn start_node(&mut self, node: u64, store_id: u64) {
        let config = GroupsConfig {
            cluster: "test".to_owned(),
            node: NodeId::new(node),
            store_id,
            detection: self.detection,
            tail_cache: TailCacheLimits::default(),
            admission: ADMISSION,
            catch_up_bytes_per_second: 64 << 20,
            restored_without: self.restored_without.clone(),
        };
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_time().build().unwrap();
        let env: Arc<dyn Env> = Arc::new(NodeEnv { node, network: self.network.clone() });
        let storage = {
            let _on = runtime.enter();
            self.disks[&node].open(Path::new("simulated")).unwrap()
        };
        let history = StoreHistory::begin(&storage, store_id, self.accepts_older).await.unwrap();
        let groups = RaftGroups::new(config, Arc::clone(&env), storage, history, runtime.handle().clone()).unwrap();
        groups.set_restored_map(0, GROUP);
        let listener = env.listen(&address(node)).await.unwrap();
        let service = groups.raft_service();
        runtime.spawn(async move {
            let serving =
                tonic::transport::Server::builder().add_service(service).serve_with_incoming(serve_incoming(listener));
            serving.await.unwrap();
        });
        groups.set_peers(peers(&self.known(), |peer| Some(100 + peer)));
        groups.open(self.spec(node)).await.unwrap();
        self.nodes.insert(node, Node { groups, runtime: Some(runtime) });
    }

    pub(crate) fn spec(&self, node: u64) -> GroupSpec {
        GroupSpec {
            group: GROUP,
            replica: replica_of(node).id,
            kind: self.kind,
            placement: NODES.map(replica_of).to_vec(),
            is_new: NODES.contains(&node),
        }
    }

    /// The initial nodes and those that joined later.
    fn known(&self) -> Vec<u64> {
        self.disks.keys().copied().collect()
    }

    /// Starts a node with an empty disk, and adds it to every node's peers. Doesn't add its replica to the group.
    pub(crate) async fn join(&mut self, node: u64) {
        self.disks.insert(node, SimDisk::new(|| Duration::ZERO));
        for running in self.nodes.values() {
            running.groups.set_peers(peers(&self.known(), |peer| Some(100 + peer)));
        }
        self.start_node(node, 100 + node).await;
    }

    /// Crashes a node: its connections drop, and its disk loses unsynced writes.
    pub(crate) fn kill(&mut self, node: u64) {
        drop(self.nodes.remove(&node).unwrap());
        self.network.listeners.lock().remove(&address(node));
        self.disks[&node].crash();
    }

    pub(crate) fn storage_of(&self, node: u64) -> &Storage {
        self.nodes[&node].groups.storage()
    }

    pub(crate) fn group(&self, node: u64) -> RaftGroup {
        self.nodes[&node].groups.get(GROUP).unwrap()
    }

    pub(crate) async fn leader(&self) -> u64 {
        let search = async {
            loop {
                for (node, running) in &self.nodes {
                    let group = running.groups.get(GROUP).unwrap();
                    if group.leadership().is_self && group.read_barrier().await.is_ok() {
                        return *node;
                    }
                }
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, search).await.expect("no leader in time")
    }

    /// Waits until `node` can forward to `leader`, and returns its groups.
    pub(crate) async fn forwarding(&self, node: u64, leader: u64) -> &RaftGroups {
        let groups = &self.nodes[&node].groups;
        let link = groups.peers().link(leader, Class::Forward);
        tokio::time::timeout(TEST_TIMEOUT, link.wait_until_up()).await.expect("no link in time");
        groups
    }

    pub(crate) async fn publish(&self, node: u64, text: &str) -> Result<Offset, ProposeError> {
        match self.group(node).propose(append(text)).await? {
            Reply::Partition(Ok(appended)) => Ok(appended.base_offset),
            other => panic!("unexpected reply {other:?}"),
        }
    }
}

pub(crate) fn append(text: &str) -> Bytes {
    let mut builder = RecordBatchBuilder::new(PARTITION, Codec::None, None);
    let data = Bytes::copy_from_slice(text.as_bytes());
    builder.push(Record { timestamp_ms: 1, data, ..Record::default() }).unwrap();
    let batch = builder.build().unwrap().bytes().clone();
    Command::Partition(PartitionCommand::Append { time_ms: 1, batch }).encode()
}

pub(crate) async fn contents(group: &RaftGroup) -> Vec<String> {
    let mut out = Vec::new();
    let mut from = group.progress().borrow().log_start;
    loop {
        let batches = group.read(from, 1 << 20).await.unwrap();
        let Some(last) = batches.last() else { return out };
        let count = RecordBatch::trusted(last.batch.clone()).unwrap().header().count;
        from = Offset::new(last.base_offset.get() + u64::from(count));
        for stored in batches {
            let records = RecordBatch::decode(stored.batch, PARTITION).unwrap().records().unwrap();
            out.extend(records.into_iter().map(|record| String::from_utf8(record.data.to_vec()).unwrap()));
        }
    }
}

pub(crate) async fn wait_until_end(group: &RaftGroup, end: u64) {
    let mut progress = group.progress();
    let reached = progress.wait_for(|now| now.end.get() >= end);
    tokio::time::timeout(TEST_TIMEOUT, reached).await.expect("replica did not catch up").unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn acknowledged_records_are_on_every_replica_and_survive_the_leader() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for i in 0..200 {
        assert_eq!(cluster.publish(leader, &format!("a{i}")).await.unwrap(), Offset::new(i));
    }
    cluster.kill(leader);
    let next = cluster.leader().await;
    for i in 200..300 {
        assert_eq!(cluster.publish(next, &format!("a{i}")).await.unwrap(), Offset::new(i));
    }
    cluster.start_node(leader, 100 + leader).await;
    let expected: Vec<String> = (0..300).map(|i| format!("a{i}")).collect();
    for node in NODES {
        wait_until_end(&cluster.group(node), 300).await;
        assert_eq!(contents(&cluster.group(node)).await, expected, "node {node}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_node_crashing_at_once_loses_nothing_acknowledged() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    for i in 0..50 {
        cluster.publish(leader, &format!("b{i}")).await.unwrap();
    }
    for node in NODES {
        cluster.kill(node);
    }
    for node in NODES {
        cluster.start_node(node, 100 + node).await;
    }
    let leader = cluster.leader().await;
    let expected: Vec<String> = (0..50).map(|i| format!("b{i}")).collect();
    assert_eq!(contents(&cluster.group(leader)).await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_returns_a_leader_hint_and_forwarding_takes_one_hop() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    let mut heard = cluster.group(follower).watch_leadership();
    tokio::time::timeout(TEST_TIMEOUT, heard.wait_for(|now| now.leader.is_some())).await.unwrap().unwrap();

    let refused = cluster.publish(follower, "direct").await.unwrap_err();
    let ProposeError::NotLeader { leader: Some(hint), .. } = refused else { panic!("{refused:?}") };
    assert_eq!(hint, replica_of(leader));

    let groups = cluster.forwarding(follower, leader).await;
    let reply = groups.propose_at(hint, GROUP, append("forwarded"), TEST_TIMEOUT).await.unwrap().await.unwrap();
    assert!(matches!(reply, Reply::Partition(Ok(_))), "{reply:?}");

    let third = NODES.into_iter().find(|node| *node != leader && *node != follower).unwrap();
    let groups = cluster.forwarding(follower, third).await;
    let stray =
        groups.propose_at(replica_of(third), GROUP, append("stray"), TEST_TIMEOUT).await.unwrap().await.unwrap_err();
    assert!(matches!(stray, ProposeError::NotLeader { .. }), "a forwarded command is never forwarded again: {stray:?}");
    assert_eq!(contents(&cluster.group(leader)).await, ["forwarded"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn forwarded_commands_keep_their_order_and_get_the_leaders_timestamp() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    let groups = cluster.forwarding(follower, leader).await;
    // Far more commands than tokio's budget lets a task handle before it yields.
    let texts: Vec<String> = (0..1_000).map(|i| i.to_string()).collect();
    let mut replies = Vec::new();
    for text in &texts {
        replies.push(groups.propose_at(replica_of(leader), GROUP, append(text), TEST_TIMEOUT).await.unwrap());
    }
    for reply in replies {
        assert!(matches!(reply.await.unwrap(), Reply::Partition(Ok(_))));
    }
    let group = cluster.group(leader);
    assert_eq!(contents(&group).await, texts);
    let since = group.progress().borrow().open_since_ms;
    assert_eq!(since, Some(WALL_CLOCK_MS), "not the time of the node that encoded it");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_whose_core_panics_is_rebuilt_from_disk() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    cluster.publish(leader, "before").await.unwrap();
    let group = cluster.group(leader);
    group.raft().external_request(|_| panic!("planted")).await.unwrap();
    let mut leadership = group.watch_leadership();
    tokio::time::timeout(TEST_TIMEOUT, leadership.wait_for(|now| !now.is_self)).await.unwrap().unwrap();

    let next = cluster.leader().await;
    cluster.publish(next, "after").await.unwrap();
    wait_until_end(&group, 2).await;
    assert_eq!(contents(&group).await, ["before", "after"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_disk_was_replaced_is_refused() {
    let mut cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    cluster.kill(follower);
    cluster.disks.insert(follower, SimDisk::new(|| Duration::ZERO));
    cluster.start_node(follower, 999).await;
    for i in 0..20 {
        cluster.publish(leader, &format!("c{i}")).await.unwrap();
    }
    assert!(!cluster.nodes[&leader].groups.reachable(NodeId::new(follower)));
    assert!(!cluster.nodes[&follower].groups.reachable(NodeId::new(leader)));
    assert_eq!(cluster.group(follower).progress().borrow().end, Offset::new(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connected_node_is_refused_once_its_disk_is_known_to_be_replaced() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let follower = NODES.into_iter().find(|node| *node != leader).unwrap();
    // Any disk is accepted while the registration is unknown, as after a restart before the cluster map is read.
    let groups = &cluster.nodes[&leader].groups;
    groups.set_peers(peers(&NODES, |_| None));
    let arrived = async {
        while !groups.reachable(NodeId::new(follower)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, arrived).await.expect("the link doesn't open");
    groups.set_peers(peers(&NODES, |node| (node == follower).then_some(999)));
    let turned_away = async {
        while groups.reachable(NodeId::new(follower)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, turned_away).await.expect("the link stays up");
    let from_there = &cluster.nodes[&follower].groups;
    let cut_off = async {
        while from_there.reachable(NodeId::new(leader)) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, cut_off).await.expect("the impostor is still heard");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_group_closed_during_a_core_panic_is_not_rebuilt() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let group = cluster.group(leader);
    group.raft().external_request(|_| panic!("planted")).await.unwrap();
    let groups = &cluster.nodes[&leader].groups;
    tokio::time::timeout(TEST_TIMEOUT, groups.destroy(GROUP, group.replica())).await.expect("close hangs").unwrap();
    assert!(groups.get(GROUP).is_none());
    assert_eq!(group.propose(append("late")).await, Err(ProposeError::Stopped));
    assert!(cluster.storage_of(leader).list_replicas().await.unwrap().is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_storage_failure_is_reported() {
    let cluster = Cluster::start().await;
    let leader = cluster.leader().await;
    let mut failure = cluster.nodes[&leader].groups.failure();
    cluster.disks[&leader].fail_after(0);
    // Whether the record was acknowledged doesn't matter: the followers alone are a quorum.
    let _ = cluster.publish(leader, "lost disk").await;
    let reported = tokio::time::timeout(TEST_TIMEOUT, failure.wait_for(Option::is_some)).await.unwrap();
    assert!(reported.unwrap().is_some());
}

/// Waits until a condition holds.
pub(crate) async fn eventually(what: &str, mut holds: impl AsyncFnMut() -> bool) {
    let held = async {
        while !holds().await {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(TEST_TIMEOUT, held).await.unwrap_or_else(|_| panic!("not in time: {what}"));
}
