//! Skips ids after the end of the metadata log was lost (docs/design/recovery.md). Nodes and clients may still hold
//! maps, replicas and subscriptions from that part of the log, which must not be taken for newer ones.

use super::{ClusterMap, MetaMachine, MetaReply};
use crate::ids::{GroupId, ReplicaId, SubscriptionId, TopicId};

/// How many ids of each kind, and how many map versions, are skipped. Part of the command's meaning: never change it.
const SKIPPED: u64 = 1_000_000;

impl MetaMachine {
    pub(super) fn skip_ids(&mut self) -> MetaReply {
        self.version += SKIPPED;
        self.next_group = GroupId::new(self.next_group.get() + SKIPPED);
        self.next_replica = ReplicaId::new(self.next_replica.get() + SKIPPED);
        self.subscriptions.next = SubscriptionId::new(self.subscriptions.next.get().saturating_add(SKIPPED));
        self.next_topic = TopicId::new(self.next_topic.get() + SKIPPED);
        MetaReply::Updated { version: self.version }
    }
}

impl ClusterMap {
    /// Whether a replica belongs to a topic whose creation was lost with the end of the metadata log. The replica's id
    /// was then skipped, and its Raft group is neither in the map nor among the deleted ones.
    pub fn has_lost_topic_of(&self, group: GroupId, replica: ReplicaId) -> bool {
        let is_unknown = self.group(group).is_none() && !self.tombstones.contains(&group);
        is_unknown && self.version >= SKIPPED && replica < self.next_replica
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::level::command_level;
    use crate::{MetaCommand, NodeId};

    #[test]
    fn skip_ids_matches_its_golden_bytes_and_needs_level_4() {
        let encoded = MetaCommand::SkipIds.encode();
        assert_eq!(encoded[..], [160, 22]);
        assert_eq!(MetaCommand::decode(&encoded), Ok(MetaCommand::SkipIds));
        assert_eq!(command_level(&encoded), 4);
    }

    #[test]
    fn the_replicas_of_a_lost_topic_are_recognised_and_their_ids_are_not_used_again() {
        let mut restored = MetaMachine::new();
        let lost = restored.clone().allocate_partition(vec![NodeId::new(1)]);
        assert!(!restored.cluster_map().has_lost_topic_of(lost.group, lost.replicas[0].id), "newer than the map");
        restored.apply(MetaCommand::SkipIds);
        let map = restored.cluster_map();
        assert!(map.has_lost_topic_of(lost.group, lost.replicas[0].id));
        let new = restored.allocate_partition(vec![NodeId::new(1)]);
        assert!(new.group > lost.group && !map.has_lost_topic_of(new.group, new.replicas[0].id));
    }
}
