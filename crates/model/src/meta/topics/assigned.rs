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

/// Creates or grows a topic, places the new partitions, and pins those that aren't on all nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AssignedCommand {
    pub(super) topic: TopicCommand,
    options: TopicOptions,
    /// The part of the options that their encoding lacks.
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
    /// Replaces the placement before any node has seen it. The cluster's own choice fills up a list that is too short,
    /// or that names a node which is unknown or draining.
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
            // Earlier versions accept a list of all nodes, and balance its partitions.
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
