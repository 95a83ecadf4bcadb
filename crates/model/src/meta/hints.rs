//! Facts in the map that only save work: the partitions that an operator has moved (ADR 0095), the steps that the sagas
//! of a bus have used (ADR 0093), and the use of zones (ADR 0101). Copies of a cluster omit them.

use std::sync::Arc;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::numbered::TopicSetting;
use super::{ClusterMap, MetaMachine, MetaRejected, MetaReply, ReplicaCommand};
use crate::ids::{GroupId, NodeId, Offset, PartitionId, TopicId};

const STEP_WORDS: u8 = 16;

/// A command that records a hint. A variant of a later feature level needs a new command tag.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HintCommand {
    /// Like [`ReplicaCommand::Move`]. The balancer then leaves the partition alone, until a node joins or is removed.
    #[allow(missing_docs, reason = "`ReplicaCommand::Move` describes the fields")]
    PinnedMove { group: GroupId, join: Option<NodeId>, leave: Option<NodeId> },
    /// Adds to the steps that the states of a bus have named.
    SagaSteps {
        /// The bus's topic of sagas, which has one partition.
        topic: TopicId,
        /// The steps in the states since the last such command.
        steps: Box<StepSet>,
        /// The offset after those states.
        end: Offset,
    },
    /// Changes how the cluster uses its zones.
    Zones(super::zones::ZonesChange),
}

/// A Bloom filter of the values of the attribute `next`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepSet([u64; STEP_WORDS as usize]);

impl StepSet {
    /// Adds a step.
    pub fn insert(&mut self, step: &str) {
        for (word, bit) in bits_of(step) {
            self.0[usize::from(word)] |= bit;
        }
    }
}

/// The words and bits of a step. Stored state depends on this function.
fn bits_of(step: &str) -> [(u8, u64); 3] {
    let [a, b, c, d, e, f, ..] = xxh3_64(step.as_bytes()).to_le_bytes();
    [(a, b), (c, d), (e, f)].map(|(word, bit)| (word % STEP_WORDS, 1 << (bit % 64)))
}

impl ClusterMap {
    /// Whether the balancer must leave a partition where an operator has moved it.
    pub fn is_pinned(&self, partition: PartitionId) -> bool {
        self.topic_setting(partition.topic, TopicSetting::Pinned(partition.index)).is_some()
    }

    /// The offset up to which the steps of a bus are recorded.
    pub fn saga_steps_end(&self, topic: TopicId) -> Offset {
        Offset::new(self.topic_setting(topic, TopicSetting::SagaStepsEnd).unwrap_or(0))
    }

    /// An offset before which no state of a bus names this step.
    pub fn first_possible_use(&self, topic: TopicId, step: &str) -> Offset {
        let has = |(word, bit)| self.topic_setting(topic, TopicSetting::SagaSteps(word)).unwrap_or(0) & bit != 0_u64;
        if bits_of(step).into_iter().all(has) { Offset::ZERO } else { self.saga_steps_end(topic) }
    }
}

impl MetaMachine {
    pub(super) fn apply_hint(&mut self, command: HintCommand) -> Result<MetaReply, MetaRejected> {
        match command {
            HintCommand::PinnedMove { group, join, leave } => {
                let before = self.version;
                let reply = self.apply_to_replicas(ReplicaCommand::Move { group, join, leave })?;
                let mut partitions = self.topics.values().flat_map(|topic| topic.partition_ids());
                let moved = partitions.find(|(_, state)| state.group == group).map(|(id, _)| id);
                if let Some(PartitionId { topic, index }) = moved.filter(|_| self.version > before && join != leave) {
                    Arc::make_mut(&mut self.details).set_number(topic, TopicSetting::Pinned(index), Some(1));
                }
                Ok(reply)
            }
            HintCommand::Zones(change) => self.update_zones(change),
            HintCommand::SagaSteps { topic, steps, end } => {
                let exists = self.topics.values().any(|it| it.id == topic);
                if exists {
                    let details = Arc::make_mut(&mut self.details);
                    for (word, bits) in (0..).map(TopicSetting::SagaSteps).zip(steps.0).filter(|(_, bits)| *bits != 0) {
                        details.set_number(topic, word, Some(bits | details.number(topic, word).unwrap_or(0)));
                    }
                    details.set_number(topic, TopicSetting::SagaStepsEnd, Some(end.get()));
                }
                Ok(self.reply_with_version(exists))
            }
        }
    }

    /// Lets the balancer move all partitions again.
    pub(super) fn unpin_all(&mut self) {
        Arc::make_mut(&mut self.details).topic_numbers.retain(|_, numbers| {
            numbers.retain(|setting, _| !matches!(setting, TopicSetting::Pinned(_)));
            !numbers.is_empty()
        });
    }
}
