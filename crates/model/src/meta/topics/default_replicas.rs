//! Topics that chose no replication factor in a cluster of fewer than three nodes. They start with one replica, and get
//! the default of three once the cluster has enough nodes (docs/design/placement.md).

use std::sync::Arc;

use crate::ids::TopicId;
use crate::limits::REPLICATION_FACTOR_DEFAULT;
use crate::meta::{ClusterMap, MetaMachine, TopicState};

/// The feature level from which such topics are recorded. Older topics may have chosen their single replica.
const AWAITING_NODES_LEVEL: u32 = 7;

impl ClusterMap {
    /// Whether a topic gets the default replication factor once the cluster has enough nodes.
    pub fn awaits_nodes(&self, topic: TopicId) -> bool {
        self.parts.awaiting_nodes.contains(&topic)
    }
}

impl MetaMachine {
    /// Records a new topic that chose no replication factor, unless it has the default already.
    pub(super) fn await_nodes(&mut self, topic: &TopicState) {
        if self.nodes.level >= AWAITING_NODES_LEVEL && topic.replication_factor < REPLICATION_FACTOR_DEFAULT {
            Arc::make_mut(&mut self.parts).awaiting_nodes.insert(topic.id);
        }
    }

    /// Notes that a topic has chosen its replication factor. Returns whether it was waiting for nodes.
    pub(super) fn stop_awaiting_nodes(&mut self, topic: TopicId) -> bool {
        self.parts.awaiting_nodes.contains(&topic) && Arc::make_mut(&mut self.parts).awaiting_nodes.remove(&topic)
    }

    /// Gives the waiting topics the default replication factor, if enough nodes are open. The balancer then adds the
    /// replicas. The caller raises the map's version.
    pub(in crate::meta) fn grow_awaiting_topics(&mut self) {
        if self.parts.awaiting_nodes.is_empty() || self.nodes.open().len() < REPLICATION_FACTOR_DEFAULT as usize {
            return;
        }
        let etag = self.version + 1;
        for topic in std::mem::take(&mut Arc::make_mut(&mut self.parts).awaiting_nodes) {
            self.topics.update(topic, |state| {
                state.replication_factor = REPLICATION_FACTOR_DEFAULT;
                state.etag = etag;
            });
        }
    }
}
