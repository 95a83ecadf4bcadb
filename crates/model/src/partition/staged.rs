//! Tracks the *staged* messages in a partition's log: the outbox entries of transactions and routes, and half messages.
//!
//! These messages stay in the partition's log entries and checkpoints after they have been sent or discarded. An
//! erasure must therefore rewrite the partition, although none of its own messages was deleted.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::PartitionMachine;
use crate::command::PartitionCommand;
use crate::ids::TopicId;

/// The most destination topics that a partition remembers. A further one replaces the topic with the lowest id.
const DESTINATIONS_MAX: usize = 256;

/// The last log index with staged messages, and their destinations, since the partition began to track them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Staged {
    /// No later log entry or checkpoint holds a staged message.
    last_index: u64,
    /// The other topics to which transactions have published while they acknowledged messages of this partition.
    destinations: BTreeSet<TopicId>,
}

fn has_staged_messages(command: &PartitionCommand) -> bool {
    match command {
        PartitionCommand::GroupCommit(commit) => !commit.elsewhere.is_empty() || !commit.held.is_empty(),
        PartitionCommand::Transact(transaction) => !transaction.batches.is_empty(),
        PartitionCommand::TransactRoute(route) => !route.transaction.batches.is_empty(),
        _ => false,
    }
}

impl PartitionMachine {
    /// Whether the partition tracks its staged messages.
    pub fn tracks_staged(&self) -> bool {
        self.parts.staged.is_some()
    }

    /// Whether the stored log may hold a message of another partition, or a discarded half message.
    pub fn may_store_staged(&self) -> bool {
        match &self.parts.staged {
            Some(staged) => Some(staged.last_index) >= self.log_segments.trimmed_index(),
            None => !self.outgoing.is_unused() || !self.commits.is_unused(),
        }
    }

    /// The topics to which transactions have moved messages of this partition.
    pub fn transaction_destinations(&self) -> impl Iterator<Item = TopicId> {
        self.parts.staged.iter().flat_map(|staged| staged.destinations.iter().copied())
    }

    pub(super) fn track_staged(&mut self, index: u64) {
        self.parts.staged.get_or_insert_with(|| Staged { last_index: index, ..Staged::default() });
    }

    /// Notes the staged messages and the destinations of a command. Call it before the command is applied. A rejected
    /// command counts too, because its log entry stays.
    pub(super) fn note_command(&mut self, index: u64, command: &PartitionCommand) {
        let Some(staged) = &mut self.parts.staged else { return };
        if has_staged_messages(command) {
            staged.last_index = index;
        }
        let batches = match command {
            PartitionCommand::GroupCommit(commit) if !commit.acknowledged.is_empty() => &commit.elsewhere,
            PartitionCommand::Transact(transaction) if transaction.acknowledged.is_some() => &transaction.batches,
            _ => return,
        };
        staged.destinations.extend(batches.iter().map(|(to, _)| to.topic).filter(|to| *to != self.partition.topic));
        while staged.destinations.len() > DESTINATIONS_MAX {
            staged.destinations.pop_first();
        }
    }

    /// Notes that a checkpoint at `index` would hold staged messages, if it would. Call it after each command is
    /// applied.
    pub(super) fn note_staged(&mut self, index: u64) {
        if let Some(staged) = &mut self.parts.staged
            && !(self.outgoing.is_empty() && self.commits.held().is_empty())
        {
            staged.last_index = index;
        }
    }
}
