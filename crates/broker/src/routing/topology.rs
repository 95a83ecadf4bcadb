//! [`Topology`]: nodes, placement and leaders as clients see them. It is built once per change, for all watchers.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use parking_lot::Mutex;
use prost::Message as _;
use quorate_model::{ClusterMap, GroupId, TopicName, TopicState};
use quorate_proto::v1;
use tokio::sync::watch;

use super::cluster::Cluster;
use super::leaders::KnownLeader;

/// The placement and leaders of all topics at one time.
pub(crate) struct Topology {
    /// Counts the topologies that this node has built.
    number: u64,
    pub(crate) map: Arc<ClusterMap>,
    /// The placement of each topic. An unchanged topic has the same `Arc` as in the previous topology, so a watcher can
    /// find the changes by comparing pointers.
    pub(crate) topics: BTreeMap<TopicName, Arc<Placement>>,
}

/// The placement and leaders of one topic.
pub(crate) struct Placement {
    pub(crate) wire: v1::TopicPlacement,
    encoded: OnceLock<Bytes>,
}

/// Keeps a node's newest [`Topology`].
pub(crate) struct Topologies {
    cluster: Arc<Cluster>,
    newest: Mutex<CachedTopology>,
}

struct CachedTopology {
    topology: Arc<Topology>,
    /// Watches the leaders. It reports a change if any leader has changed since `topology` was built.
    leaders: watch::Receiver<BTreeMap<GroupId, KnownLeader>>,
}

impl Topologies {
    pub(crate) fn new(cluster: Arc<Cluster>) -> Self {
        let topology = Arc::new(Topology { number: 0, map: Arc::default(), topics: BTreeMap::new() });
        let newest = Mutex::new(CachedTopology { topology, leaders: cluster.router.leaders().watch() });
        Self { cluster, newest }
    }

    /// The number of the newest topology. Every later one includes the changes made before this call.
    pub(crate) fn number(&self) -> u64 {
        self.newest.lock().topology.number
    }

    /// Returns a topology that includes the changes made before [`Topologies::number`] returned `number`. Builds one
    /// only if no other watcher has.
    pub(crate) fn after(&self, number: u64) -> Arc<Topology> {
        let mut newest = self.newest.lock();
        if newest.topology.number == number {
            let leaders_changed = newest.leaders.borrow_and_update().has_changed();
            let map = self.cluster.map.current();
            if leaders_changed || !Arc::ptr_eq(&map, &newest.topology.map) {
                newest.topology = Arc::new(self.build(&newest.topology, map, leaders_changed));
            }
        }
        Arc::clone(&newest.topology)
    }

    fn build(&self, old: &Topology, map: Arc<ClusterMap>, leaders_changed: bool) -> Topology {
        let topics = map.topics.iter().map(|(name, topic)| {
            let is_same = !leaders_changed && old.map.topics.get(name).is_some_and(|old| Arc::ptr_eq(old, topic));
            let placement = match old.topics.get(name) {
                Some(old) if is_same => Arc::clone(old),
                old => {
                    let wire = placement(&self.cluster, topic);
                    let unchanged = old.filter(|old| old.wire == wire).cloned();
                    unchanged.unwrap_or_else(|| Arc::new(Placement { wire, encoded: OnceLock::new() }))
                }
            };
            (name.clone(), placement)
        });
        let topics = topics.collect();
        Topology { number: old.number + 1, map, topics }
    }
}

impl Placement {
    /// The encoding of a cluster map that has only this topic. Such encodings can be concatenated.
    pub(crate) fn encoded(&self) -> Bytes {
        let encode = || v1::ClusterMap { topics: vec![self.wire.clone()], ..Default::default() }.encode_to_vec().into();
        self.encoded.get_or_init(encode).clone()
    }

    /// The topic with only the partitions that differ from `old`.
    pub(crate) fn changes_since(&self, old: &Placement) -> v1::TopicPlacement {
        let v1::TopicPlacement { name, topic_id, partitions, max_message_bytes } = &self.wire;
        let changed = partitions.iter().filter(|new| old.wire.partitions.get(new.partition as usize) != Some(*new));
        v1::TopicPlacement {
            name: name.clone(),
            topic_id: *topic_id,
            partitions: changed.cloned().collect(),
            max_message_bytes: *max_message_bytes,
        }
    }
}

/// A topic's partitions, with the leaders known to this node.
pub(crate) fn placement(cluster: &Cluster, topic: &TopicState) -> v1::TopicPlacement {
    let partitions = topic.partition_ids().map(|(id, state)| {
        let leader = cluster.router.leader(state.group);
        v1::PartitionPlacement {
            partition: id.index,
            replica_node_ids: state.replicas.iter().map(|replica| replica.node.get()).collect(),
            leader_node_id: leader.map_or(0, |leader| leader.node.get()),
            leader_term: leader.map_or(0, |leader| leader.term),
        }
    });
    v1::TopicPlacement {
        name: topic.name.to_string(),
        topic_id: topic.id.get(),
        max_message_bytes: topic.max_message_bytes,
        partitions: partitions.collect(),
    }
}

/// The cluster map as clients get it, but with an empty list of topics.
pub(crate) fn without_topics(cluster: &Cluster, map: &ClusterMap) -> v1::ClusterMap {
    let voters = cluster.map.metadata_replicas();
    let nodes = map.nodes.iter().map(|(node, info)| v1::Node {
        node_id: node.get(),
        address: info.client_address.clone(),
        reachable: cluster.is_up(*node),
        metadata_voter: voters.iter().any(|voter| voter.node == *node),
        zone: info.zone.clone(),
        draining: map.draining.contains_key(node),
    });
    v1::ClusterMap {
        cluster: cluster.config.name.clone(),
        version: map.version,
        nodes: nodes.collect(),
        topics: Vec::new(),
        node_id: cluster.node.get(),
        metadata_leader_node_id: cluster.router.leader(GroupId::METADATA).map_or(0, |leader| leader.node.get()),
        cluster_id: map.id.map(|id| format!("{:016x}", id.get())).unwrap_or_default(),
    }
}
