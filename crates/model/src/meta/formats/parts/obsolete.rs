//! Decides which entries of a part of the metadata are obsolete, because their topic or subscription was deleted.
//!
//! The part's type decides. A map or a set whose keys are ids of topics, partitions or subscriptions needs no code. A
//! part of any other new type doesn't compile until that type implements [`Part`].

use std::collections::{BTreeMap, BTreeSet};

use crate::ids::{NodeId, PartitionId, SubscriptionId, TopicId};
use crate::meta::cleanup::Erasure;
use crate::meta::maps::{SharedMap, SubscriptionTable, TopicTable};
use crate::meta::schedules::{PeriodsBySchedule, Schedules};
use crate::meta::share_groups::{self, ShareGroups};
use crate::meta::zones::Zones;

/// The topics and subscriptions that exist.
#[derive(Clone, Copy)]
pub(super) struct Resources<'a> {
    pub(super) topics: &'a TopicTable,
    pub(super) subscriptions: &'a SubscriptionTable,
}

/// The type of a part of the metadata.
pub(super) trait Part: Sized {
    /// Returns a copy without the entries of deleted resources, or `None` if the part has no such entry.
    fn without_obsolete_entries(&self, _: Resources<'_>) -> Option<Self> {
        None
    }
}

// These parts describe the whole cluster, so no deletion affects them.
impl Part for bool {}
impl Part for Erasure {}
impl Part for Vec<u64> {}
impl Part for Zones {}
impl Part for BTreeMap<NodeId, Vec<String>> {}

// A schedule also ends when its topic is only retired, and its periods end with it. So `prune_schedules` and
// `prune_ended_periods` prune these parts.
impl Part for Schedules {}
impl Part for PeriodsBySchedule {}

impl<K: ResourceId, V: Clone> Part for SharedMap<K, V> {
    fn without_obsolete_entries(&self, resources: Resources<'_>) -> Option<Self> {
        if self.keys().all(|id| id.exists_in(resources)) {
            return None;
        }
        let mut kept = self.clone();
        kept.retain(|id, _| id.exists_in(resources));
        Some(kept)
    }
}

impl<K: ResourceId> Part for BTreeSet<K> {
    fn without_obsolete_entries(&self, resources: Resources<'_>) -> Option<Self> {
        if self.iter().all(|id| id.exists_in(resources)) {
            return None;
        }
        let mut kept = self.clone();
        kept.retain(|id| id.exists_in(resources));
        Some(kept)
    }
}

impl Part for ShareGroups {
    fn without_obsolete_entries(&self, resources: Resources<'_>) -> Option<Self> {
        if self.values().flat_map(|group| group.subscriptions.values()).all(|id| id.exists_in(resources)) {
            return None;
        }
        let mut kept = self.clone();
        share_groups::retain(&mut kept, resources.subscriptions);
        Some(kept)
    }
}

/// A key that names a resource. An entry with such a key is deleted together with that resource.
pub(super) trait ResourceId: Clone + Ord {
    fn exists_in(&self, resources: Resources<'_>) -> bool;
}

impl ResourceId for TopicId {
    fn exists_in(&self, resources: Resources<'_>) -> bool {
        resources.topics.contains(self)
    }
}

/// A topic never loses a partition, so a partition exists for as long as its topic does.
impl ResourceId for PartitionId {
    fn exists_in(&self, resources: Resources<'_>) -> bool {
        resources.topics.contains(&self.topic)
    }
}

impl ResourceId for SubscriptionId {
    fn exists_in(&self, resources: Resources<'_>) -> bool {
        resources.subscriptions.contains(self)
    }
}
