//! The cluster map: the metadata that nodes and clients work from. Each version is immutable.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::{Access, Caller, KeyHash, PrivateKey};
use crate::codec::{self, CodecError};
use crate::ids::{ClusterId, GroupId, NodeId, PartitionId, ReplicaId, SubscriptionId, TopicId};
use crate::level::{self, FEATURE_LEVEL, FIRST_LEVEL};
use crate::machine::MachineKind;
use crate::meta::catalog::Catalog;
use crate::meta::deduplication::DeduplicationWindows;
use crate::meta::details::Details;
use crate::meta::formats::parts::Parts;
use crate::meta::formats::{self, Sections};
use crate::meta::import::Imports;
use crate::meta::maps::{SubscriptionTable, TopicTable};
use crate::meta::{
    AuditLog, ExportedOwners, MetaMachine, NodeInfo, Owners, PartitionState, Routes, SubscriptionInfo, Tombstones,
    TopicState,
};
use crate::names::{KeyName, TopicName};
use crate::sabotage::{Bug, is_planted};

const WHAT: &str = "cluster map";

/// An immutable snapshot of the cluster's metadata, built by the metadata state machine or [`ClusterMap::decode`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClusterMap {
    /// The map's version, which increases with every change.
    pub version: u64,
    /// The cluster's feature level.
    pub level: u32,
    /// The cluster's id; `None` until all nodes support cluster ids.
    pub id: Option<ClusterId>,
    /// Access mode, keys, grants, certificates and quotas.
    pub access: Arc<Access>,
    /// The signing CA's key, then the next CA's during rotation. Only the metadata group has them: they aren't encoded
    /// with the map.
    pub authority_keys: Vec<PrivateKey>,
    /// Audit events that aren't in the audit topic yet. Only the metadata group has them.
    pub audit: Arc<AuditLog>,
    /// The nodes.
    pub nodes: BTreeMap<NodeId, NodeInfo>,
    /// Draining nodes, each with its optional successor.
    pub draining: BTreeMap<NodeId, Option<NodeId>>,
    /// Placement of the metadata group. Has no replicas until the group's first leader records them.
    pub metadata: PartitionState,
    /// The topics.
    pub topics: TopicTable,
    /// The subscriptions.
    pub subscriptions: SubscriptionTable,
    /// The subscriptions whose messages the broker publishes to other topics.
    pub routes: Arc<Routes>,
    /// Settings, schemas and snapshots of the Pub/Sub API.
    pub catalog: Arc<Catalog>,
    /// Import state of mirrored and restored topics.
    pub imports: Arc<Imports>,
    /// The callers by whose permissions subscriptions read and publish.
    pub owners: Arc<Owners>,
    /// The owners of subscriptions in a map that was exported for a backup or a mirror, whose `owners` is empty. `None`
    /// in a node's own map, and if the source cluster exports no owners.
    pub exported_owners: Option<Arc<ExportedOwners>>,
    /// The deduplication windows that differ from the default.
    pub deduplication_windows: Arc<DeduplicationWindows>,
    /// Delivery controls and update times.
    pub details: Arc<Details>,
    pub(super) parts: Arc<Parts>,
    /// Deleted Raft groups, whose data nodes must remove.
    pub tombstones: Tombstones,
    /// The id that the next subscription will get.
    pub next_subscription: SubscriptionId,
    /// The id that the next replica will get.
    pub next_replica: ReplicaId,
    keys_by_hash: Arc<BTreeMap<KeyHash, KeyName>>,
}

/// A replica that a node should hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LocalReplica<'a> {
    /// The partition or metadata group that the replica belongs to.
    pub kind: MachineKind,
    /// The id of the node's replica.
    pub replica: ReplicaId,
    /// The replica's Raft group, with all of that group's replicas.
    pub state: &'a PartitionState,
}

/// The fields with which every format of the map begins.
#[derive(Serialize, Deserialize)]
pub(super) struct MapHead {
    pub(super) version: u64,
    pub(super) level: u32,
    pub(super) nodes: BTreeMap<NodeId, NodeInfo>,
    pub(super) draining: BTreeMap<NodeId, Option<NodeId>>,
    pub(super) metadata: PartitionState,
    pub(super) topics: TopicTable,
    pub(super) subscriptions: SubscriptionTable,
    pub(super) tombstones: Tombstones,
    pub(super) next_subscription: SubscriptionId,
    pub(super) next_replica: ReplicaId,
}

impl Default for ClusterMap {
    /// The empty map, for a node that hasn't received one yet.
    fn default() -> Self {
        MetaMachine::new().cluster_map()
    }
}

impl ClusterMap {
    pub(super) fn new(head: MapHead, sections: Sections, previous: Option<&Self>) -> Self {
        let MapHead {
            version,
            level,
            nodes,
            draining,
            metadata,
            topics,
            subscriptions,
            tombstones,
            next_subscription,
            next_replica,
        } = head;
        let Sections { id, access, routes, catalog, imports, owners, deduplication_windows, details, parts, .. } =
            sections;

        // Building the index visits all keys, so an unchanged one is reused.
        let keys_by_hash = match previous.filter(|previous| Arc::ptr_eq(&previous.access, &access)) {
            Some(previous) => Arc::clone(&previous.keys_by_hash),
            None => Arc::new(super::access::names_by_hash(&access.keys)),
        };
        Self {
            version,
            level,
            id,
            access,
            authority_keys: Vec::new(),
            audit: Arc::default(),
            nodes,
            draining,
            metadata,
            topics,
            subscriptions,
            imports,
            owners,
            exported_owners: None,
            deduplication_windows,
            details,
            parts,
            catalog,
            routes,
            tombstones,
            next_subscription,
            next_replica,
            keys_by_hash,
        }
    }

    /// The caller that owns the API key with this hash.
    pub fn caller(&self, key: &KeyHash) -> Option<Caller> {
        self.keys_by_hash.get(key).cloned().map(Caller::Key)
    }

    /// The highest feature level that may be written now. It is level 1 until all initial voters have registered,
    /// because their feature levels are unknown until then.
    pub fn writable_level(&self) -> u32 {
        if is_planted(Bug::LevelNotAsked) {
            return FEATURE_LEVEL;
        }
        if self.metadata.replicas.is_empty() { FIRST_LEVEL } else { self.level }
    }

    /// Whether an older version has left the cluster below [`OLDEST_LEVEL`](level::OLDEST_LEVEL).
    pub fn needs_raise(&self) -> bool {
        level::needs_raise(self.level)
    }

    /// The topic with this name.
    pub fn topic(&self, name: &str) -> Option<&Arc<TopicState>> {
        self.topics.get(name)
    }

    /// The topic with this id.
    pub fn topic_by_id(&self, id: TopicId) -> Option<&Arc<TopicState>> {
        self.topics.with_id(id)
    }

    /// The subscription with this name.
    pub fn subscription(&self, name: &str) -> Option<&Arc<SubscriptionInfo>> {
        self.subscriptions.get(name)
    }

    /// The subscription with this id.
    pub fn subscription_by_id(&self, id: SubscriptionId) -> Option<&Arc<SubscriptionInfo>> {
        self.subscriptions.with_id(id)
    }

    /// Whether a subscription was deleted, as opposed to being newer than this map.
    pub fn has_ended(&self, subscription: SubscriptionId) -> bool {
        subscription < self.next_subscription && !self.subscriptions.contains(&subscription)
    }

    /// The subscriptions of a topic, in the order of their names.
    pub fn subscriptions_of(&self, topic: TopicId) -> &[Arc<SubscriptionInfo>] {
        self.subscriptions.of_topic(topic)
    }

    /// The Raft group of a partition.
    pub fn group_of(&self, partition: PartitionId) -> Option<GroupId> {
        self.partition_state(partition).map(|state| state.group)
    }

    /// The Raft group and the replicas of a partition.
    pub fn partition_state(&self, partition: PartitionId) -> Option<&PartitionState> {
        self.topic_by_id(partition.topic)?.partition(partition.index)
    }

    /// The partition of a Raft group, with its replicas.
    pub fn partition(&self, group: GroupId) -> Option<(PartitionId, &PartitionState)> {
        let partition = self.topics.partition_of(group)?;
        Some((partition, self.partition_state(partition)?))
    }

    /// Every Raft group, the metadata group first.
    pub fn groups(&self) -> impl Iterator<Item = &PartitionState> {
        std::iter::once(&self.metadata).chain(self.topics.values().flat_map(|topic| &topic.partitions))
    }

    /// The number of Raft groups in which a replica is being moved.
    pub fn move_count(&self) -> usize {
        usize::from(self.metadata.moving.is_some()) + self.topics.counts().moves
    }

    /// Looks up a partition's group or the metadata group.
    pub fn group(&self, group: GroupId) -> Option<&PartitionState> {
        if group == GroupId::METADATA { Some(&self.metadata) } else { self.partition(group).map(|(_, state)| state) }
    }

    /// The replicas that the map currently assigns to a node.
    pub fn replicas_on(&self, node: NodeId) -> impl Iterator<Item = LocalReplica<'_>> {
        let partitions = self.topics.by_id().values().flat_map(|topic| topic.partition_ids());
        let partitions = partitions.map(|(partition, state)| (MachineKind::Partition(partition), state));
        std::iter::once((MachineKind::Meta, &self.metadata)).chain(partitions).filter_map(move |(kind, state)| {
            let replica = state.replica_on(node)?.id;
            Some(LocalReplica { kind, replica, state })
        })
    }

    /// Whether a node should delete a replica's data, because the group was deleted or the replica was removed from it.
    /// Never treats a replica that is newer than this map as removed.
    pub fn is_replica_removed(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_former = |state: &PartitionState| {
            let is_placed = !state.replicas.is_empty();
            is_placed && replica < self.next_replica && state.present().all(|present| present.id != replica)
        };
        self.tombstones.contains(&group) || self.group(group).is_some_and(is_former)
    }

    /// Encodes what a node needs to reconnect to its cluster and to authorize requests meanwhile: the nodes, the
    /// metadata group's placement, the cluster id and access control state. Compare the bytes to detect a change.
    pub fn rejoin_state(&self) -> Vec<u8> {
        codec::encode(formats::FORMAT, &(&self.nodes, &self.metadata, self.id, &*self.access)).to_vec()
    }

    /// Encodes the map for another node.
    pub fn encode(&self) -> Bytes {
        let head = MapHead {
            version: self.version,
            level: self.level,
            nodes: self.nodes.clone(),
            draining: self.draining.clone(),
            metadata: self.metadata.clone(),
            topics: self.topics.clone(),
            subscriptions: self.subscriptions.clone(),
            tombstones: self.tombstones.clone(),
            next_subscription: self.next_subscription,
            next_replica: self.next_replica,
        };
        let sections = Sections {
            id: self.id,
            access: Arc::clone(&self.access),
            private: (),
            routes: Arc::clone(&self.routes),
            catalog: Arc::clone(&self.catalog),
            imports: Arc::clone(&self.imports),
            owners: Arc::clone(&self.owners),
            deduplication_windows: Arc::clone(&self.deduplication_windows),
            details: Arc::clone(&self.details),
            parts: Arc::clone(&self.parts),
        };
        sections.encode(&head)
    }

    /// Encodes the map for a backup or a mirror, without owners, certificates, deduplication windows, details and
    /// parts. Topics with extended names get an alias, which [`ClusterMap::with_supplement`] reverts.
    /// Without `with_access`, the result has no access control state.
    pub fn encode_for_export(&self, with_access: bool) -> Bytes {
        let access = if with_access { self.access.without_certificates() } else { Access::default() };
        let (owners, deduplication_windows, details, parts) = Default::default();
        let mut map =
            ClusterMap { access: Arc::new(access), owners, deduplication_windows, details, parts, ..self.clone() };
        map.alias_extended_names();
        map.encode()
    }

    /// The map without keys, grants, quotas, audit events and signing keys. It keeps the access mode, so a permission
    /// that is looked up in it by mistake is refused.
    #[must_use]
    pub fn without_secrets(&self) -> Self {
        let access = Arc::new(Access { mode: self.access.mode, ..Access::default() });
        let (authority_keys, audit, owners, keys_by_hash) = Default::default();
        let mut map = Self { access, authority_keys, audit, owners, keys_by_hash, ..self.clone() };
        for (id, controls) in self.details.controls.iter() {
            if controls.push.as_ref().is_some_and(|push| push.key.is_some()) {
                let mut hidden = Arc::clone(controls);
                if let Some(push) = &mut Arc::make_mut(&mut hidden).push {
                    push.key = None;
                }
                Arc::make_mut(&mut map.details).controls.insert(*id, hidden);
            }
        }
        map
    }

    /// Renames topics. No other topic may have one of the new names.
    pub(super) fn rename_topics(&mut self, names: BTreeMap<TopicId, TopicName>) {
        for (id, name) in names {
            let Some(mut topic) = self.topics.with_id(id).cloned() else { continue };
            self.topics.remove(&topic.name);
            Arc::make_mut(&mut topic).name = name.clone();
            self.topics.insert(name, topic);
        }
    }

    /// Reads a map.
    pub fn decode(bytes: &Bytes) -> Result<ClusterMap, CodecError> {
        let (head, sections) = Sections::decode(WHAT, bytes)?;
        Ok(Self::new(head, sections, None))
    }
}
