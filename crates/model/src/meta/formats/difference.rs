//! The difference between two cluster maps, which a node sends instead of the whole map (docs/design/cluster-map.md).
//! It is never stored.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::access::{Access, Passwords};
use crate::codec::{self, CodecError};
use crate::ids::{ClusterId, NodeId, ReplicaId, SubscriptionId};
use crate::limits::CHECKPOINT_BYTES_MAX;
use crate::meta::catalog::Catalog;
use crate::meta::cluster_map::MapHead;
use crate::meta::deduplication::DeduplicationWindows;
use crate::meta::details::Details;
use crate::meta::formats::Sections;
use crate::meta::formats::parts::Parts;
use crate::meta::import::Imports;
use crate::meta::maps::{Changes, TopicTable, changes};
use crate::meta::schedules::{Schedule, Schedules};
use crate::meta::{ClusterMap, NodeInfo, Owners, PartitionState, Routes, SubscriptionInfo, Tombstones, TopicState};
use crate::names::{ScheduleName, SubscriptionName, TopicName};
use crate::partition::Payload;

/// The version of the encoding. A node sends a difference only to a node that has asked with the same version. Any
/// change of the map's encoding needs a new version, except for a new part of the metadata.
pub const DIFFERENCE_FORMAT: u8 = 4;

const WHAT: &str = "difference of cluster maps";

/// For each topic, the index and the new state of each partition that has changed.
type PartitionChanges = Vec<(TopicName, Vec<(u32, PartitionState)>)>;

/// The changes from the map of version `base` to the map of `version`. A field with an `Option` is `None` if it is
/// unchanged, except for `id`, which is always sent.
#[derive(Serialize, Deserialize)]
struct Difference {
    base: u64,
    version: u64,
    level: u32,
    id: Option<ClusterId>,
    next_subscription: SubscriptionId,
    next_replica: ReplicaId,
    metadata: Option<PartitionState>,
    nodes: Changes<NodeId, NodeInfo>,
    draining: Changes<NodeId, Option<NodeId>>,
    topics: Changes<TopicName, Arc<TopicState>>,
    /// The changed partitions of those topics in which nothing else has changed. So a move doesn't send the whole
    /// topic.
    partitions: PartitionChanges,
    subscriptions: Changes<SubscriptionName, Arc<SubscriptionInfo>>,
    tombstones: Option<Tombstones>,
    access: Option<(Arc<Access>, Passwords)>,
    routes: Option<Arc<Routes>>,
    catalog: Option<Arc<Catalog>>,
    imports: Option<Arc<Imports>>,
    owners: Option<Arc<Owners>>,
    deduplication_windows: Option<Arc<DeduplicationWindows>>,
    details: Option<Arc<Details>>,
    /// All parts, if one of them has changed. The passwords are sent in `access` instead, and the schedules in
    /// `schedules`.
    parts: Option<Vec<Payload>>,
    schedules: Changes<ScheduleName, Arc<Schedule>>,
}

impl ClusterMap {
    /// Encodes how this map differs from `base`.
    pub fn encode_difference(&self, base: &Self) -> Bytes {
        // A topic in which only partitions have changed goes into `partitions` instead of `topics`.
        let mut topics = self.topics.changes_since(&base.topics);
        let mut partitions = Vec::new();
        topics.retain(|(name, new)| {
            let moved = base.topics.get(name).zip(new.as_ref()).and_then(|(old, new)| changed_partitions(old, new));
            moved.map(|moved| partitions.push((name.clone(), moved))).is_none()
        });

        let difference = Difference {
            base: base.version,
            version: self.version,
            level: self.level,
            id: self.id,
            next_subscription: self.next_subscription,
            next_replica: self.next_replica,
            metadata: changed(&base.metadata, &self.metadata),
            nodes: changes(base.nodes.iter(), self.nodes.iter()),
            draining: changes(base.draining.iter(), self.draining.iter()),
            topics,
            partitions,
            subscriptions: self.subscriptions.changes_since(&base.subscriptions),
            tombstones: changed(&base.tombstones, &self.tombstones),
            access: changed(&base.access, &self.access).map(|it| (it, self.access.passwords.clone())),
            routes: changed(&base.routes, &self.routes),
            catalog: changed(&base.catalog, &self.catalog),
            imports: changed(&base.imports, &self.imports),
            owners: changed(&base.owners, &self.owners),
            deduplication_windows: changed(&base.deduplication_windows, &self.deduplication_windows),
            details: changed(&base.details, &self.details),
            parts: changed(&base.parts, &self.parts)
                .and_then(|parts| changed(&without_schedules(&base.parts), &without_schedules(&parts)))
                .map(|parts| parts.encode(&Passwords::new())),
            schedules: self.schedules_changed_since(base.schedules()),
        };
        codec::encode(DIFFERENCE_FORMAT, &difference)
    }

    /// Applies the result of [`ClusterMap::encode_difference`], and returns the newer map. Fails unless this map is the
    /// difference's base.
    pub fn with_difference(&self, bytes: &[u8]) -> Result<Self, CodecError> {
        let it: Difference = codec::decode(WHAT, DIFFERENCE_FORMAT, CHECKPOINT_BYTES_MAX, bytes)?;
        if it.base != self.version {
            return Err(malformed(format!("it follows version {}, not {}", it.base, self.version)));
        }

        let mut topics = self.topics.clone();
        topics.apply(it.topics);
        replace_partitions(&mut topics, it.partitions)?;
        let mut subscriptions = self.subscriptions.clone();
        subscriptions.apply(it.subscriptions);
        let parts = self.parts_with_changes(it.parts.as_deref(), it.schedules)?;
        let access =
            it.access.map(|(access, passwords)| Arc::new(Access { passwords, ..Arc::unwrap_or_clone(access) }));

        let head = MapHead {
            version: it.version,
            level: it.level,
            next_subscription: it.next_subscription,
            next_replica: it.next_replica,
            metadata: it.metadata.unwrap_or_else(|| self.metadata.clone()),
            nodes: with_changes(&self.nodes, it.nodes),
            draining: with_changes(&self.draining, it.draining),
            topics,
            subscriptions,
            tombstones: it.tombstones.unwrap_or_else(|| self.tombstones.clone()),
        };
        let sections = Sections {
            id: it.id,
            access: access.unwrap_or_else(|| Arc::clone(&self.access)),
            private: (),
            routes: it.routes.unwrap_or_else(|| Arc::clone(&self.routes)),
            catalog: it.catalog.unwrap_or_else(|| Arc::clone(&self.catalog)),
            imports: it.imports.unwrap_or_else(|| Arc::clone(&self.imports)),
            owners: it.owners.unwrap_or_else(|| Arc::clone(&self.owners)),
            deduplication_windows: it.deduplication_windows.unwrap_or_else(|| Arc::clone(&self.deduplication_windows)),
            details: it.details.unwrap_or_else(|| Arc::clone(&self.details)),
            parts,
        };
        Ok(Self::new(head, sections, Some(self)))
    }

    /// This map's parts after a difference. `encoded` replaces all of them except the schedules, which change singly.
    fn parts_with_changes(
        &self,
        encoded: Option<&[Payload]>,
        schedules: Changes<ScheduleName, Arc<Schedule>>,
    ) -> Result<Arc<Parts>, CodecError> {
        let decoded = encoded.map(Parts::decode).transpose()?;
        let mut parts = decoded.map_or_else(
            || Arc::clone(&self.parts),
            |(parts, _)| Arc::new(Parts { schedules: self.schedules().clone(), ..parts }),
        );
        for (name, schedule) in schedules {
            Arc::make_mut(&mut parts).schedules.set(name, schedule);
        }
        Ok(parts)
    }
}

fn replace_partitions(topics: &mut TopicTable, changes: PartitionChanges) -> Result<(), CodecError> {
    for (name, partitions) in changes {
        let unknown = |index: u32| malformed(format!("partition {name}/{index} is unknown"));
        let mut topic = topics.get(&name).cloned().ok_or_else(|| unknown(0))?;
        for (index, state) in partitions {
            let old = Arc::make_mut(&mut topic).partitions.get_mut(index as usize);
            *old.ok_or_else(|| unknown(index))? = state;
        }
        topics.insert(name, topic);
    }
    Ok(())
}

fn malformed(detail: String) -> CodecError {
    CodecError::Malformed { what: WHAT, detail }
}

fn without_schedules(parts: &Parts) -> Parts {
    Parts { schedules: Schedules::default(), ..parts.clone() }
}

/// A copy of `new` if it differs from `old`. This is cheap for an unchanged `Arc`: with content that is `Eq`, two
/// pointers to one allocation are equal without a comparison of the content.
fn changed<T: Clone + Eq>(old: &T, new: &T) -> Option<T> {
    (old != new).then(|| new.clone())
}

fn with_changes<K: Clone + Ord, V: Clone>(old: &BTreeMap<K, V>, changes: Changes<K, V>) -> BTreeMap<K, V> {
    let mut new = old.clone();
    for (key, value) in changes {
        match value {
            Some(value) => new.insert(key, value),
            None => new.remove(&key),
        };
    }
    new
}

/// The partitions of a topic that have changed, with their indexes. `None` if anything else in the topic has changed.
fn changed_partitions(old: &TopicState, new: &TopicState) -> Option<Vec<(u32, PartitionState)>> {
    let is_rest_equal = old.partitions.len() == new.partitions.len()
        && *new == TopicState { partitions: new.partitions.clone(), ..old.clone() };
    let pairs = (0..).zip(old.partitions.iter().zip(&new.partitions));
    is_rest_equal.then(|| pairs.filter_map(|(index, (old, new))| Some((index, changed(old, new)?))).collect())
}
