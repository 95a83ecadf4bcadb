//! Hints: facts in the cluster map that affect only placement or efficiency. They are the partitions that an operator
//! has moved (docs/design/placement.md), the steps that the sagas of a message bus have used (docs/design/sagas.md),
//! and the use of zones (docs/design/placement.md). Backups and mirrors omit them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::{ClusterMap, MetaMachine, MetaRejected, MetaReply, ReplicaCommand};
use crate::ids::{GroupId, NodeId, Offset, PartitionId, TopicId};

/// The size of a [`StepSet`], in words of 64 bits.
const STEP_WORDS: u8 = 16;

/// A command that records a hint. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HintCommand {
    /// Like [`ReplicaCommand::Move`]. The balancer then leaves the partition alone, until a node joins or is removed.
    #[allow(missing_docs, reason = "`ReplicaCommand::Move` describes the fields")]
    PinnedMove { group: GroupId, join: Option<NodeId>, leave: Option<NodeId> },
    /// Records more of the steps that the states of sagas have named as their next one.
    SagaSteps {
        /// The topic in which a bus keeps the states of its sagas. It has one partition.
        topic: TopicId,
        /// The steps that the states have named since the previous command of this kind.
        steps: Box<StepSet>,
        /// The offset after those states.
        end: Offset,
    },
    /// Changes how the cluster uses its zones.
    Zones(super::zones::ZonesChange),
}

/// A Bloom filter of the names of steps. A saga's state names its next step in the attribute `next`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepSet(pub(super) [u64; STEP_WORDS as usize]);

/// The steps that the saga states in one topic have named, up to the offset `end`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SagaSteps {
    pub(super) steps: StepSet,
    /// The offset after those states.
    pub(super) end: Offset,
}

impl StepSet {
    /// Adds a step.
    pub fn insert(&mut self, step: &str) {
        for (word, bit) in bits_of(step) {
            self.0[usize::from(word)] |= bit;
        }
    }

    fn may_contain(&self, step: &str) -> bool {
        bits_of(step).into_iter().all(|(word, bit)| self.0[usize::from(word)] & bit != 0)
    }
}

/// The three bits that a step sets in the Bloom filter, each as a word's index and a mask. Stored filters depend on
/// this function, so it must never change.
fn bits_of(step: &str) -> [(u8, u64); 3] {
    let [a, b, c, d, e, f, ..] = xxh3_64(step.as_bytes()).to_le_bytes();
    [(a, b), (c, d), (e, f)].map(|(word, bit)| (word % STEP_WORDS, 1 << (bit % 64)))
}

impl ClusterMap {
    /// Whether the balancer must leave a partition where an operator has moved it.
    pub fn is_pinned(&self, partition: PartitionId) -> bool {
        self.parts.pins.contains(&partition)
    }

    /// The offset up to which the steps in a topic of saga states are recorded.
    pub fn saga_steps_end(&self, topic: TopicId) -> Offset {
        self.parts.saga_steps.get(&topic).map_or(Offset::ZERO, |used| used.end)
    }

    /// An offset before which no saga state in the topic names this step. A subscription for the step can start there.
    pub fn first_possible_use(&self, topic: TopicId, step: &str) -> Offset {
        let unused = self.parts.saga_steps.get(&topic).filter(|used| !used.steps.may_contain(step));
        unused.map_or(Offset::ZERO, |used| used.end)
    }
}

impl MetaMachine {
    pub(super) fn apply_hint(&mut self, command: HintCommand) -> Result<MetaReply, MetaRejected> {
        match command {
            HintCommand::PinnedMove { group, join, leave } => {
                let before = self.version;
                let reply = self.apply_to_replicas(ReplicaCommand::Move { group, join, leave })?;
                if let Some(partition) =
                    self.topics.partition_of(group).filter(|_| self.version > before && join != leave)
                {
                    Arc::make_mut(&mut self.parts).pins.insert(partition);
                }
                Ok(reply)
            }
            HintCommand::Zones(change) => self.update_zones(change),
            HintCommand::SagaSteps { topic, steps, end } => {
                let exists = self.topics.contains(&topic);
                if exists {
                    let used = Arc::make_mut(&mut self.parts).saga_steps.get_or_default(&topic);
                    used.steps.0.iter_mut().zip(steps.0).for_each(|(word, bits)| *word |= bits);
                    used.end = end;
                }
                Ok(self.reply_with_version(exists))
            }
        }
    }

    /// Lets the balancer move the partition of this Raft group again.
    pub(super) fn unpin(&mut self, group: GroupId) {
        if let Some(partition) = self.topics.partition_of(group).filter(|it| self.parts.pins.contains(it)) {
            Arc::make_mut(&mut self.parts).pins.remove(&partition);
        }
    }

    /// Lets the balancer move all partitions again.
    pub(super) fn unpin_all(&mut self) {
        Arc::make_mut(&mut self.parts).pins.clear();
    }
}
