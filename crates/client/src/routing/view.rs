//! [`ClusterView`]: the client's copy of the cluster map, and the rules for merging updates into it.
//!
//! The replicated part (nodes, topics, placement) has a version. Leadership is only the responding node's belief,
//! ordered by each partition's Raft term. The two are merged separately, so a response that is stale in one can still
//! update the other.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

use quorate_proto::v1 as pb;
use quorate_types::{NodeId, Reason, TopicId};

use crate::error::ClientError;

/// Nodes, topics and leaders as this client knows them. An update replaces the whole view.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ClusterView {
    /// Name of the cluster; empty before the first answer.
    pub cluster: String,
    /// Version of nodes, topics and placement. Never decreases.
    pub version: u64,
    /// The nodes, by id.
    pub nodes: BTreeMap<NodeId, NodeView>,
    /// The topics, by name.
    pub topics: BTreeMap<String, TopicView>,
    /// The leader of the metadata group, if known.
    pub metadata_leader: Option<NodeId>,
    /// The node that sent the last cluster map.
    pub answered_by: Option<NodeId>,
}

/// A node in the cluster view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// The node's advertised client address, `host:port`.
    pub address: String,
    /// Whether the node that sent the map can reach this node. The client may not be able to.
    pub reachable: bool,
    /// Whether the node is a voter in the metadata group.
    pub metadata_voter: bool,
}

/// A topic in the cluster view.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicView {
    /// The topic's id. It is never reused, even for a topic recreated with the same name.
    pub id: TopicId,
    /// The partitions, indexed by partition number.
    pub partitions: Vec<PartitionView>,
    /// Largest message in bytes.
    pub max_message_bytes: u64,
}

/// A partition in the cluster view.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PartitionView {
    /// Nodes that hold a replica, the preferred leader first.
    pub replicas: Vec<NodeId>,
    /// The partition's leader and term.
    pub leadership: Leadership,
}

/// A partition's leader in a Raft term. The ordering prefers the higher term, and within a term a known leader.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leadership {
    /// The Raft term.
    pub term: u64,
    /// `None` while there is no leader, or none is known.
    pub node: Option<NodeId>,
}

/// A topic's name and id, as a publisher or reader holds them. The id distinguishes a topic that was recreated with the
/// same name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicRef {
    pub(crate) name: Arc<str>,
    pub(crate) id: TopicId,
}

/// The leader that a `NOT_LEADER` error names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LeaderHint {
    pub(crate) leadership: Leadership,
    pub(crate) address: Option<String>,
}

impl ClusterView {
    /// Looks up a topic by name.
    #[must_use]
    pub fn topic(&self, name: &str) -> Option<&TopicView> {
        self.topics.get(name)
    }

    /// Returns the topic's partition count, which can only grow; `None` if the topic was deleted.
    pub(crate) fn partition_count(&self, topic: &TopicRef) -> Option<u32> {
        let topic = self.topics.get(&*topic.name).filter(|known| known.id == topic.id)?;
        Some(u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX))
    }

    /// Returns the partition's known leader and term.
    pub(crate) fn leadership(&self, topic: &TopicRef, partition: u32) -> Leadership {
        let topic = self.topics.get(&*topic.name).filter(|known| known.id == topic.id);
        let partition = topic.and_then(|topic| topic.partitions.get(partition as usize));
        partition.map(|partition| partition.leadership).unwrap_or_default()
    }

    /// Returns the nodes known to hold a replica of the partition.
    pub(crate) fn replicas(&self, topic: &TopicRef, partition: u32) -> Vec<NodeId> {
        let topic = self.topics.get(&*topic.name).filter(|known| known.id == topic.id);
        let partition = topic.and_then(|topic| topic.partitions.get(partition as usize));
        partition.map(|partition| partition.replicas.clone()).unwrap_or_default()
    }

    /// Returns the node's advertised client address.
    #[must_use]
    pub fn address(&self, node: NodeId) -> Option<&str> {
        self.nodes.get(&node).map(|node| node.address.as_str())
    }

    /// Returns the view with a `GetCluster` or `WatchCluster` response merged in. Fails if the response comes from
    /// another cluster. `is_newer` selects the topics for which the response replaces the view.
    pub(crate) fn merged(
        &self,
        answer: pb::ClusterMap,
        is_newer: impl Fn(&str) -> bool,
    ) -> Result<ClusterView, ClientError> {
        if !self.cluster.is_empty() && self.cluster != answer.cluster {
            let message = format!(
                "this client belongs to cluster {:?}, but a node answered for {:?}",
                self.cluster, answer.cluster
            );
            return Err(ClientError::known(Reason::ClusterMismatch, message));
        }
        let answer = Self::from_answer(answer);
        // With equal versions, prefer the response: reachability changes without a new version.
        let newer = if answer.version >= self.version { &answer } else { self };
        let kept = self.topics.iter().filter(|(name, _)| !is_newer(name));
        let topics = answer.topics.iter().filter(|(name, _)| is_newer(name)).chain(kept);
        let mut merged = ClusterView {
            cluster: answer.cluster.clone(),
            version: newer.version,
            nodes: newer.nodes.clone(),
            topics: topics.map(|(name, topic)| (name.clone(), topic.clone())).collect(),
            metadata_leader: answer.metadata_leader.or(self.metadata_leader),
            answered_by: answer.answered_by,
        };
        merged.learn_leaders_from(self);
        merged.learn_leaders_from(&answer);
        Ok(merged)
    }

    /// Returns the view updated with a `NOT_LEADER` hint; `None` if the hint isn't newer.
    pub(crate) fn hinted(&self, topic: &TopicRef, partition: u32, hint: &LeaderHint) -> Option<ClusterView> {
        let mut view = self.clone();
        let known = view.partition_mut(topic, partition)?;
        if hint.leadership <= known.leadership {
            return None;
        }
        known.leadership = hint.leadership;
        // A node that has just joined may lead before its map entry arrives here.
        if let (Some(node), Some(address)) = (hint.leadership.node, &hint.address) {
            let joined = NodeView { address: address.clone(), reachable: true, metadata_voter: false };
            view.nodes.entry(node).or_insert(joined);
        }
        Some(view)
    }

    /// Returns the view without `node` as the partition's leader, after a `NOT_LEADER` that had no hint. Returns `None`
    /// if `node` wasn't the known leader.
    pub(crate) fn denied(&self, topic: &TopicRef, partition: u32, node: NodeId) -> Option<ClusterView> {
        if self.leadership(topic, partition).node != Some(node) {
            return None;
        }
        let mut view = self.clone();
        view.partition_mut(topic, partition)?.leadership.node = None;
        Some(view)
    }

    fn partition_mut(&mut self, topic: &TopicRef, partition: u32) -> Option<&mut PartitionView> {
        let topic = self.topics.get_mut(&*topic.name).filter(|known| known.id == topic.id)?;
        topic.partitions.get_mut(partition as usize)
    }

    /// Adopts newer leaders from `other`. Terms are comparable only if the topic ids match, which means the same Raft
    /// groups.
    fn learn_leaders_from(&mut self, other: &ClusterView) {
        for (name, topic) in &mut self.topics {
            let Some(known) = other.topics.get(name).filter(|known| known.id == topic.id) else { continue };
            for (partition, known) in topic.partitions.iter_mut().zip(&known.partitions) {
                partition.leadership = partition.leadership.max(known.leadership);
            }
        }
    }

    fn from_answer(answer: pb::ClusterMap) -> Self {
        let nodes = answer.nodes.into_iter().map(|node| {
            let view =
                NodeView { address: node.address, reachable: node.reachable, metadata_voter: node.metadata_voter };
            (NodeId::new(node.node_id), view)
        });
        let topics = answer.topics.into_iter().map(|topic| {
            let view = TopicView {
                id: TopicId::new(topic.topic_id),
                partitions: partitions_by_number(topic.partitions),
                max_message_bytes: topic.max_message_bytes,
            };
            (topic.name, view)
        });
        Self {
            cluster: answer.cluster,
            version: answer.version,
            nodes: nodes.collect(),
            topics: topics.collect(),
            metadata_leader: known_node(answer.metadata_leader_node_id),
            answered_by: known_node(answer.node_id),
        }
    }
}

/// The first cluster id that a node reported. It distinguishes clusters with the same name.
#[derive(Debug, Default)]
pub(crate) struct ClusterIdentity(OnceLock<String>);

impl ClusterIdentity {
    /// Like [`ClusterView::merged`], but also fails if the response has another cluster id. A new cluster has no id
    /// until its bootstrap.
    pub(crate) fn merge(
        &self,
        view: &ClusterView,
        answer: pb::ClusterMap,
        is_newer: impl Fn(&str) -> bool,
    ) -> Result<ClusterView, ClientError> {
        let node = answer.node_id;
        let id = answer.cluster_id.clone();
        let merged = view.merged(answer, is_newer)?;
        if !id.is_empty() {
            let known = self.0.get_or_init(|| id.clone());
            if *known != id {
                let message = format!(
                    "node {node} belongs to another cluster, which has the same name {:?}: {id}, not {known}",
                    view.cluster
                );
                return Err(ClientError::known(Reason::ClusterMismatch, message));
            }
        }
        Ok(merged)
    }
}

/// Orders the partitions by number. Numbers are consecutive; if a map has a gap, the rest is ignored.
fn partitions_by_number(mut placements: Vec<pb::PartitionPlacement>) -> Vec<PartitionView> {
    placements.sort_by_key(|placement| placement.partition);
    let numbered = (0u32..).zip(placements).take_while(|(number, placement)| *number == placement.partition);
    numbered
        .map(|(_, placement)| PartitionView {
            replicas: placement.replica_node_ids.into_iter().map(NodeId::new).collect(),
            leadership: Leadership { term: placement.leader_term, node: known_node(placement.leader_node_id) },
        })
        .collect()
}

/// Converts a node id from the wire, where 0 means unknown.
fn known_node(id: u64) -> Option<NodeId> {
    (id != 0).then(|| NodeId::new(id))
}

impl LeaderHint {
    /// Parses the metadata of a `NOT_LEADER` error; `None` if it names no leader.
    pub(crate) fn from_metadata(metadata: &BTreeMap<String, String>) -> Option<Self> {
        let number = |name: &str| metadata.get(name).and_then(|value| value.parse::<u64>().ok());
        let node = known_node(number("leader_node_id")?)?;
        let term = number("term").unwrap_or_default();
        let address = metadata.get("address").filter(|address| !address.is_empty()).cloned();
        Some(Self { leadership: Leadership { term, node: Some(node) }, address })
    }
}

#[cfg(test)]
#[path = "view_tests.rs"]
mod tests;
