//! Applies the commands that register, drain and remove nodes. The submodules hold the nodes' certificates and the
//! placement of replicas.

pub(super) mod certificates;
pub(super) mod cluster_rejected;
pub(super) mod moves;
pub(super) mod node;
pub(super) mod placement;
pub(super) mod plan;
pub(super) mod replicas;
pub(super) mod ring;
pub mod zones;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::limits::{ADDRESS_BYTES_MAX, NODES_MAX, ZONE_BYTES_MAX};
use crate::meta::kept_time::KEPT_TIME_LEVEL;
use crate::meta::{
    AccessRejected, ClusterMap, ClusterRejected, MetaMachine, MetaRejected, MetaReply, NodeCommand, NodeInfo,
};

/// The current and removed nodes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Nodes {
    pub(super) known: BTreeMap<NodeId, NodeInfo>,
    /// Draining nodes, each with its optional successor.
    pub(super) draining: BTreeMap<NodeId, Option<NodeId>>,
    /// Ids of removed nodes, which are never reused.
    removed: BTreeSet<NodeId>,
    /// The cluster's feature level: the highest that all nodes have supported at the same time.
    pub(super) level: u32,
}

impl Nodes {
    /// The *open* nodes: those that aren't draining, and so may get new replicas.
    pub(super) fn open(&self) -> BTreeMap<NodeId, &NodeInfo> {
        let open = self.known.iter().filter(|(node, _)| !self.draining.contains_key(node));
        open.map(|(node, info)| (*node, info)).collect()
    }

    /// Finds a node id that was never used.
    fn unused_id(&self) -> Result<NodeId, ClusterRejected> {
        let used = |id: &NodeId| self.known.contains_key(id) || self.removed.contains(id);
        let highest = self.known.keys().chain(&self.removed).max().map_or(0, |id| id.get());
        let mut free = (highest + 1..=NodeId::MAX.get()).chain(NodeId::MIN.get()..=highest).map(NodeId::new);
        free.find(|id| !used(id)).ok_or(ClusterRejected::NodeIdsUsedUp)
    }

    /// Checks whether a node may join or rejoin with these details.
    fn check(&self, node: NodeId, info: &NodeInfo) -> Result<(), MetaRejected> {
        if !node.is_valid() {
            return Err(MetaRejected::NodeIdInvalid { node });
        }
        check_address("client_address", &info.client_address)?;
        check_address("peer_address", &info.peer_address)?;
        if info.zone.len() > ZONE_BYTES_MAX {
            return Err(ClusterRejected::ZoneTooLong { bytes: info.zone.len() as u64 }.into());
        }
        if self.removed.contains(&node) {
            return Err(ClusterRejected::NodeRemoved { node }.into());
        }
        if info.level < self.level {
            return Err(ClusterRejected::Outdated { level: info.level, cluster: self.level }.into());
        }
        match self.known.get(&node) {
            Some(registered) if registered.store_id != info.store_id => {
                Err(MetaRejected::StoreMismatch { node, registered: registered.store_id, presented: info.store_id })
            }
            None if self.known.len() >= NODES_MAX => Err(MetaRejected::TooManyNodes { limit: NODES_MAX as u64 }),
            _ => Ok(()),
        }
    }
}

fn check_address(field: &str, address: &str) -> Result<(), MetaRejected> {
    if address.is_empty() || address.len() > ADDRESS_BYTES_MAX {
        return Err(MetaRejected::AddressLength { field: field.to_owned(), bytes: address.len() as u64 });
    }
    Ok(())
}

impl ClusterMap {
    /// A node's address for the clients of its Kafka listener, if it has one.
    pub fn kafka_address(&self, node: NodeId) -> Option<&str> {
        self.details.kafka_addresses.get(&node).map(String::as_str)
    }

    /// The names that a node's certificate covers beside the hosts of its addresses.
    pub fn tls_names(&self, node: NodeId) -> &[String] {
        self.parts.tls_names.get(&node).map(Vec::as_slice).unwrap_or_default()
    }
}

impl MetaMachine {
    pub(super) fn apply_to_nodes(&mut self, command: NodeCommand) -> Result<MetaReply, MetaRejected> {
        match command {
            NodeCommand::Register { node, info } => self.admit_node(Some(node), info, false),
            NodeCommand::Join { info } => self.admit_node(None, info, false),
            NodeCommand::Drain { node, successor } => self.drain(node, successor),
            NodeCommand::Undrain { node } => {
                self.known_node(node)?;
                let changed = self.nodes.draining.remove(&node).is_some();
                self.grow_awaiting_topics();
                Ok(self.reply_with_version(changed))
            }
            NodeCommand::Remove { node } => self.remove_node(node),
            NodeCommand::SetKafkaAddress { node, address } => {
                self.known_node(node)?;
                address.iter().try_for_each(|address| check_address("kafka_address", address))?;
                let changed = self.set_kafka_address(node, address);
                Ok(self.reply_with_version(changed))
            }
            NodeCommand::SetTlsNames { node, names } => {
                self.known_node(node)?;
                names.iter().try_for_each(|name| check_address("tls.names", name))?;
                let changed = self.set_tls_names(node, names);
                Ok(self.reply_with_version(changed))
            }
        }
    }

    /// Replaces the further names of a node's certificate. Returns whether they have changed.
    fn set_tls_names(&mut self, node: NodeId, names: Vec<String>) -> bool {
        if self.parts.tls_names.get(&node).map(Vec::as_slice).unwrap_or_default() == names {
            return false;
        }
        let all = &mut Arc::make_mut(&mut self.parts).tls_names;
        if names.is_empty() {
            all.remove(&node);
        } else {
            all.insert(node, names);
        }
        true
    }

    /// Sets or removes a node's address for Kafka clients. Returns whether the address has changed.
    fn set_kafka_address(&mut self, node: NodeId, address: Option<String>) -> bool {
        if self.details.kafka_addresses.get(&node) == address.as_ref() {
            return false;
        }
        let addresses = &mut Arc::make_mut(&mut self.details).kafka_addresses;
        match address {
            Some(address) => addresses.insert(node, address),
            None => addresses.remove(&node),
        };
        true
    }

    /// Registers a node. A node without an id gets the id already registered for its store, or a new one.
    pub(super) fn admit_node(
        &mut self,
        node: Option<NodeId>,
        info: NodeInfo,
        is_invited: bool,
    ) -> Result<MetaReply, MetaRejected> {
        let node = match node {
            Some(node) => node,
            None => {
                let before = self.nodes.known.iter().find(|(_, known)| known.store_id == info.store_id);
                before.map_or_else(|| self.nodes.unused_id(), |(node, _)| Ok(*node))?
            }
        };
        // Peers would reject a new node without a certificate.
        if self.access.certificates.required && !is_invited && !self.nodes.known.contains_key(&node) {
            return Err(AccessRejected::InvitationNeeded.into());
        }
        self.register_node(node, info)
    }

    fn register_node(&mut self, node: NodeId, info: NodeInfo) -> Result<MetaReply, MetaRejected> {
        self.nodes.check(node, &info)?;
        if self.nodes.known.get(&node) != Some(&info) {
            if self.nodes.known.insert(node, info).is_none() {
                self.unpin_all();
            }
            self.raise_level();
            self.grow_awaiting_topics();
            self.version += 1;
        }
        Ok(MetaReply::NodeRegistered { node, version: self.version })
    }

    /// Raises the cluster's feature level to the minimum over all nodes, and converts the state to it. Never lowers it.
    fn raise_level(&mut self) {
        let known_by_all = self.nodes.known.values().map(|info| info.level).min().unwrap_or_default();
        let before = self.nodes.level;
        if before < KEPT_TIME_LEVEL && known_by_all >= KEPT_TIME_LEVEL {
            self.convert_to_kept_times();
        }
        self.nodes.level = before.max(known_by_all);
        self.keep_exporting_push_secrets(before);
        self.name_leader_zone();
    }

    fn drain(&mut self, node: NodeId, successor: Option<NodeId>) -> Result<MetaReply, MetaRejected> {
        self.known_node(node)?;
        if let Some(successor) = successor {
            self.known_node(successor)?;
            if successor == node {
                return Err(ClusterRejected::OwnSuccessor { node }.into());
            }
            if self.nodes.draining.contains_key(&successor) {
                return Err(ClusterRejected::Draining { node: successor }.into());
            }
        }
        self.check_dispensable(node)?;
        let changed = self.nodes.draining.insert(node, successor) != Some(successor);
        // A draining node can't be a successor, because the replicas would have to move again.
        for other in self.nodes.draining.values_mut().filter(|other| **other == Some(node)) {
            *other = None;
        }
        Ok(self.reply_with_version(changed))
    }

    /// Checks that, without this node, enough nodes remain for every topic's replication factor.
    fn check_dispensable(&self, node: NodeId) -> Result<(), ClusterRejected> {
        let left = self.nodes.open().keys().filter(|open| **open != node).count();
        let left = u32::try_from(left).expect("the number of nodes is bounded");
        if left == 0 {
            return Err(ClusterRejected::LastNode { node });
        }
        // The broker's own topics don't prevent a removal: they may have fewer replicas than their replication factor.
        let mut topics = self.topics.values().filter(|topic| !topic.name.is_of_system());
        let Some(topic) = topics.find(|topic| topic.replication_factor > left) else { return Ok(()) };
        let replication_factor = topic.replication_factor;
        let topic = topic.name.clone();
        Err(ClusterRejected::TooFewNodes { node, topic, replication_factor, left })
    }

    fn remove_node(&mut self, node: NodeId) -> Result<MetaReply, MetaRejected> {
        if self.nodes.removed.contains(&node) {
            return Ok(self.reply_with_version(false));
        }
        self.known_node(node)?;
        let replicas = self.groups().filter(|group| group.replica_on(node).is_some()).count() as u64;
        if replicas > 0 {
            return Err(ClusterRejected::HoldsReplicas { node, replicas }.into());
        }
        self.check_dispensable(node)?;
        self.nodes.known.remove(&node);
        self.nodes.draining.remove(&node);
        self.nodes.removed.insert(node);
        self.set_kafka_address(node, None);
        self.set_tls_names(node, Vec::new());
        self.unpin_all();
        self.raise_level();
        Ok(self.reply_with_version(true))
    }

    pub(super) fn known_node(&self, node: NodeId) -> Result<&NodeInfo, ClusterRejected> {
        if self.nodes.removed.contains(&node) {
            return Err(ClusterRejected::NodeRemoved { node });
        }
        self.nodes.known.get(&node).ok_or(ClusterRejected::NodeNotFound { node })
    }

    /// Builds the reply to a successful command, and bumps the map version if `changed`.
    pub(super) fn reply_with_version(&mut self, changed: bool) -> MetaReply {
        self.version += u64::from(changed);
        MetaReply::Updated { version: self.version }
    }
}
