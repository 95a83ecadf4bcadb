//! [`Interest`]: the topics that a client uses, and so watches in the cluster map. [`Coverage`]: the topics for which
//! the client has received a map.

use std::collections::{BTreeMap, BTreeSet};

use quorate_proto::v1 as pb;

/// The most topics that a client watches by name. Beyond this it watches all topics, because each new name makes it
/// open its `WatchCluster` streams again.
const NAMED_TOPICS_MAX: usize = 100;

/// The topics that a cluster map covers. A client's interest only grows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Interest {
    Named(BTreeSet<String>),
    All,
}

impl Interest {
    pub(super) fn includes(&self, topic: &str) -> bool {
        match self {
            Self::Named(names) => names.contains(topic),
            Self::All => true,
        }
    }

    /// Adds a topic, or with `None` all topics. Returns whether the interest has grown.
    pub(super) fn add(&mut self, topic: Option<&str>) -> bool {
        let Self::Named(names) = self else { return false };
        match topic {
            Some(topic) if names.contains(topic) => return false,
            Some(topic) if names.len() < NAMED_TOPICS_MAX => _ = names.insert(topic.to_owned()),
            _ => *self = Self::All,
        }
        true
    }

    pub(super) fn request(&self) -> pb::WatchClusterRequest {
        let (only_topics, topics) = match self {
            Self::Named(names) => (true, names.iter().cloned().collect()),
            Self::All => (false, Vec::new()),
        };
        pb::WatchClusterRequest { changes: true, only_topics, topics }
    }
}

/// For each topic, the newest version of the cluster map that has shown the topic or its absence.
#[derive(Debug, Default)]
pub(super) struct Coverage {
    named: BTreeMap<String, u64>,
    all: Option<u64>,
}

impl Coverage {
    /// Returns the version of the newest map that covered a topic, or with `None` all topics. Returns `None` if no map
    /// has covered them yet.
    pub(super) fn version(&self, topic: Option<&str>) -> Option<u64> {
        topic.and_then(|topic| self.named.get(topic).copied()).max(self.all)
    }

    /// Notes that a map of this version was merged into the view.
    pub(super) fn note(&mut self, interest: &Interest, version: u64) {
        let Interest::Named(names) = interest else { return self.all = self.all.max(Some(version)) };
        for name in names {
            let known = self.named.entry(name.clone()).or_default();
            *known = version.max(*known);
        }
    }
}

/// Applies a `WatchCluster` response to the map that its stream has sent so far.
pub(super) fn apply(map: &mut Option<pb::ClusterMap>, response: pb::WatchClusterResponse) {
    let Some(mut changes) = response.changes else { return *map = response.cluster.or(map.take()) };
    let Some(known) = map.take() else { return };
    let mut topics: BTreeMap<_, _> = known.topics.into_iter().map(|topic| (topic.name.clone(), topic)).collect();
    response.removed_topics.iter().for_each(|name| _ = topics.remove(name));
    for mut topic in std::mem::take(&mut changes.topics) {
        let mut partitions = topics.remove(&topic.name).map(|known| known.partitions).unwrap_or_default();
        for changed in std::mem::take(&mut topic.partitions) {
            match partitions.get_mut(changed.partition as usize) {
                Some(known) => *known = changed,
                None => partitions.push(changed),
            }
        }
        topics.insert(topic.name.clone(), pb::TopicPlacement { partitions, ..topic });
    }
    if changes.nodes.is_empty() {
        changes.nodes = known.nodes;
    }
    *map = Some(pb::ClusterMap { topics: topics.into_values().collect(), ..changes });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(version: u64, topics: &[(&str, &[(u32, u64)])]) -> pb::ClusterMap {
        let partition = |&(partition, leader_node_id): &(u32, u64)| pb::PartitionPlacement {
            partition,
            leader_node_id,
            ..Default::default()
        };
        let topic = |(name, partitions): &(&str, &[(u32, u64)])| pb::TopicPlacement {
            name: (*name).to_owned(),
            partitions: partitions.iter().map(partition).collect(),
            ..Default::default()
        };
        pb::ClusterMap { version, topics: topics.iter().map(topic).collect(), ..Default::default() }
    }

    #[test]
    fn a_cluster_map_delta_updates_adds_and_removes_topics_and_keeps_the_others() {
        let nodes = vec![pb::Node { node_id: 1, ..Default::default() }];
        let first = map(1, &[("a", &[(0, 1), (1, 1)]), ("b", &[(0, 1), (1, 1)]), ("c", &[(0, 1)]), ("d", &[(0, 1)])]);
        let mut known = Some(pb::ClusterMap { nodes: nodes.clone(), ..first });
        let changes = Some(map(2, &[("a", &[(1, 2), (2, 3)]), ("b", &[(0, 2)]), ("e", &[(0, 3)])]));
        let removed_topics = vec!["b".to_owned(), "c".to_owned()];
        apply(&mut known, pb::WatchClusterResponse { changes, removed_topics, ..Default::default() });
        let expected =
            map(2, &[("a", &[(0, 1), (1, 2), (2, 3)]), ("b", &[(0, 2)]), ("d", &[(0, 1)]), ("e", &[(0, 3)])]);
        assert_eq!(known, Some(pb::ClusterMap { nodes, ..expected }));
    }

    #[test]
    fn a_client_with_too_many_topics_watches_all() {
        let mut interest = Interest::Named(BTreeSet::new());
        assert!((0..NAMED_TOPICS_MAX).all(|number| interest.add(Some(&format!("t{number}")))));
        assert!(!interest.add(Some("t0")) && !interest.includes("other"));
        assert!(interest.add(Some("other")));
        assert_eq!(interest, Interest::All);
    }
}
