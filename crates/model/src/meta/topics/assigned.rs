//! The command that creates partitions on the nodes that an operator names.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::cleanup::CleanupChange;
use super::deduplication::TopicCommand;
use super::topic_options::TopicOptions;
use crate::command::MetaCommand;
use crate::ids::{NodeId, PartitionId};
use crate::meta::{MetaMachine, MetaRejected, MetaReply, PartitionState, Replica};

/// For each new partition, its nodes with the preferred leader first.
pub type Assignment = Vec<Vec<NodeId>>;

/// Creates a topic or adds partitions to it, and places the new partitions on the named nodes. The balancer then leaves
/// those partitions alone, unless they are on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedCommand {
    pub(super) topic: TopicCommand,
    options: TopicOptions,
    /// [`TopicOptions::cleanup`], which isn't encoded with the other options.
    cleanup: Option<CleanupChange>,
    assignment: Assignment,
}

impl TopicCommand {
    /// Like [`TopicCommand::with_options`]. Only an assignment that isn't empty needs feature level 5.
    pub fn with_assignment(self, mut options: TopicOptions, assignment: Assignment) -> MetaCommand {
        if assignment.is_empty() {
            return self.with_options(options);
        }
        let cleanup = options.cleanup.take();
        MetaCommand::Assigned(Box::new(AssignedCommand { topic: self, options, cleanup, assignment }))
    }
}

impl AssignedCommand {
    /// Action, name and detail for the audit log.
    pub(in crate::meta) fn described(&self) -> (&'static str, String, String) {
        let options = TopicOptions { cleanup: self.cleanup, ..self.options.clone() };
        let (action, name, detail) = self.topic.clone().described(options);
        (action, name, format!("{detail}, assigned replicas"))
    }
}

impl MetaMachine {
    /// Creates the partitions as usual, and then replaces their placement, before any node has seen it. If an
    /// assignment is too short, or names a node that is unknown or draining, nodes of the usual placement take the free
    /// places.
    pub(in crate::meta) fn apply_assigned(&mut self, command: AssignedCommand) -> Result<MetaReply, MetaRejected> {
        let AssignedCommand { topic, options, cleanup, assignment } = command;
        let first_new_group = self.next_group;
        let mut reply = self.apply_with_options(topic, TopicOptions { cleanup, ..options })?;
        let (MetaReply::TopicCreated { topic, .. } | MetaReply::TopicUpdated { topic }) = &mut reply else {
            return Ok(reply);
        };
        let open = self.nodes.open();
        let changed = Arc::make_mut(topic);
        let new = (0..).zip(&mut changed.partitions).filter(|(_, state)| state.group >= first_new_group);
        for ((index, state), asked) in new.zip(assignment) {
            // A partition that is assigned to all nodes isn't pinned, because earlier versions accepted such a list
            // too, and went on balancing the partition.
            let mut nodes = Vec::new();
            let is_pinned = asked.len() < self.nodes.known.len();
            for node in asked.into_iter().chain(state.replicas.iter().map(|replica| replica.node)) {
                nodes.extend((open.contains_key(&node) && !nodes.contains(&node)).then_some(node));
            }
            let replicas = state.replicas.iter().zip(nodes).map(|(replica, node)| Replica { id: replica.id, node });
            *state = PartitionState::new(state.group, replicas.collect());
            if is_pinned {
                Arc::make_mut(&mut self.parts).pins.insert(PartitionId::new(changed.id, index));
            }
        }
        self.topics.insert(topic.name.clone(), Arc::clone(topic));
        Ok(reply)
    }
}
